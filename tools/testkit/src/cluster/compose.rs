//! The containers of `deploy/docker/docker-compose.yml`, started as a user starts them, and the faults that they support.
//!
//! For tests with random faults, a file of `tests/chaos` adds what only such tests need: see [`Compose::chaos`].
//!
//! The test is a client outside the containers: it uses the published ports and the addresses that the servers announce. Faults need
//! root, because packets are dropped in the network namespaces of the containers. The names of the project and the image contain the
//! process id. Dropping this removes containers, volumes, network and image.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use anyhow::{Context, Result, bail, ensure};

use crate::client::addresses::Map;
use crate::cluster::image;
use crate::cluster::succeed;
use crate::fault::namespaces::{feed, rules};
use crate::fault::{Fault, Nemesis};
use crate::os::binary::workspace;

const SHARDS: u16 = 3;
const BASE_PORT: u16 = 7100;
/// The file for users.
const FILE: &str = "deploy/docker/docker-compose.yml";

/// A cluster in containers.
#[derive(Debug)]
pub struct Compose {
    map: Map,
    /// The compose files, relative to the workspace. Later ones add to the first.
    files: Vec<&'static str>,
    /// The variables that the user has set for compose.
    variables: &'static [(&'static str, &'static str)],
    project: String,
    image: String,
    cut: Vec<(u16, u16)>,
    loss_percent: u8,
    /// How far the wall clocks of servers are ahead, in milliseconds.
    clocks: BTreeMap<u16, i64>,
    harmed: Vec<Fault>,
}

impl Compose {
    /// Creates an image of a static program and starts the cluster with these variables. With docker-compose 1.29, it may return
    /// before the cluster serves.
    ///
    /// # Errors
    /// When this machine lacks something, or a step fails.
    pub fn up(program: &Path, variables: &'static [(&str, &str)]) -> Result<Compose> {
        let compose = Compose::new(program, 3, vec![FILE], variables)?;
        compose.up_and_wait()?;
        Ok(compose)
    }

    /// Runs `up`, with `--wait` if this machine's compose has that option.
    ///
    /// # Errors
    /// When the command fails, with its output.
    pub fn up_and_wait(&self) -> Result<()> {
        let can_wait = succeed(program()?.args(["up", "--help"]))?.contains("--wait");
        self.compose(&["up", "--remove-orphans", if can_wait { "--wait" } else { "--detach" }]).map(drop)
    }

    /// Like [`up`](Self::up), with the three or five servers of `tests/chaos`: a server that crashes stays down, so that the test sees it,
    /// and wall clocks can be wrong.
    ///
    /// # Errors
    /// Like [`up`](Self::up), and for another number of servers.
    pub fn chaos(program: &Path, servers: u16) -> Result<Compose> {
        let more = match servers {
            3 => "tests/chaos/three.yml",
            5 => "tests/chaos/five.yml",
            _ => bail!("there are compose files for 3 and for 5 servers, not for {servers}"),
        };
        let compose = Compose::new(program, servers, vec![FILE, more], &[])?;
        compose.up_and_wait()?;
        Ok(compose)
    }

    /// Makes the image, and starts nothing.
    fn new(
        program: &Path,
        servers: u16,
        files: Vec<&'static str>,
        variables: &'static [(&str, &str)],
    ) -> Result<Compose> {
        ensure!(
            rustix::process::geteuid().is_root(),
            "faults in containers need root: run this as root, for example `sudo -E cargo xtask test compose`"
        );
        succeed(Command::new("docker").args(["info", "--format", "{{.ServerVersion}}"]))
            .context("no container engine answers")?;
        let own = std::process::id();
        let compose = Compose {
            map: Map::new(vec!["127.0.0.1".to_owned(); servers.into()], SHARDS, false, BASE_PORT),
            files,
            variables,
            project: format!("kvorum-test-{own}"),
            image: format!("kvorum:test-{own}"),
            cut: Vec::new(),
            loss_percent: 0,
            clocks: BTreeMap::new(),
            harmed: Vec::new(),
        };
        image::make(program, &compose.image, "scratch")?;
        Ok(compose)
    }

    /// Runs `docker-compose`, or `docker compose`, on this project.
    ///
    /// # Errors
    /// When the command fails, with its output.
    pub fn compose(&self, arguments: &[&str]) -> Result<String> {
        let mut command = program()?;
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("KVORUM_"))
        {
            command.env_remove(name);
        }
        command.arg("--project-name").arg(&self.project);
        for file in &self.files {
            command.arg("--file").arg(workspace().join(file));
        }
        command.args(arguments).env("KVORUM_IMAGE", &self.image).envs(self.variables.iter().copied());
        for (number, ahead_ms) in &self.clocks {
            command.env(format!("CLOCK_{number}"), ahead_ms.to_string());
        }
        succeed(&mut command)
    }

    /// The prefix of the names of all parts of this cluster.
    pub fn project(&self) -> &str {
        &self.project
    }

    /// The container of a service.
    ///
    /// # Errors
    /// When the service has none.
    pub fn container(&self, service: &str) -> Result<String> {
        // The two forms of compose name containers differently, but label them the same.
        let project = format!("label=com.docker.compose.project={}", self.project);
        let service = format!("label=com.docker.compose.service={service}");
        let listed = ["ps", "--all", "--quiet", "--filter", &project, "--filter", &service];
        let ids = succeed(Command::new("docker").args(listed))?;
        ids.lines().next().map(str::to_owned).with_context(|| format!("no container with {service}"))
    }

    /// Properties of a service's container, selected by a template in the engine's format.
    ///
    /// # Errors
    /// When the service has no container.
    pub fn inspect(&self, service: &str, template: &str) -> Result<String> {
        let container = self.container(service)?;
        let said = succeed(Command::new("docker").args(["inspect", "--format", template, &container]))?;
        Ok(said.trim().to_owned())
    }

    /// The name of a server's service.
    pub fn service(number: u16) -> String {
        format!("kvorum-{number}")
    }

    fn engine(&self, command: &str, number: u16) -> Result<()> {
        let container = self.container(&Compose::service(number))?;
        succeed(Command::new("docker").args([command, &container])).map(drop)
    }

    /// Creates the container of a server again where its settings have changed, and starts it.
    fn renew(&self, number: u16) -> Result<()> {
        self.compose(&["up", "--detach", "--no-deps", &Compose::service(number)]).map(drop)
    }

    /// The folder of a server's data on this machine.
    ///
    /// # Errors
    /// When its container does not exist.
    pub fn volume(&self, number: u16) -> Result<PathBuf> {
        const VOLUME: &str = "{{range .Mounts}}{{if eq .Destination \"/data\"}}{{.Source}}{{end}}{{end}}";
        let data = PathBuf::from(self.inspect(&Compose::service(number), VOLUME)?);
        ensure!(data.is_absolute(), "server {number} has no volume");
        Ok(data)
    }

    /// Deletes the data of a server that does not run.
    ///
    /// # Errors
    /// Those of the disk.
    pub fn wipe(&self, number: u16) -> Result<()> {
        let data = self.volume(number)?;
        for entry in std::fs::read_dir(&data).with_context(|| format!("{}", data.display()))? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                std::fs::remove_dir_all(entry.path())?;
            } else {
                std::fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    /// The servers whose containers have ended though no fault has ended them.
    ///
    /// # Errors
    /// When the container engine does not answer.
    pub fn ended_by_themselves(&self) -> Result<Vec<u16>> {
        let project = format!("label=com.docker.compose.project={}", self.project);
        let service = "{{.Label \"com.docker.compose.service\"}}";
        let list = ["ps", "--all", "--filter", &project, "--filter", "status=exited", "--format", service];
        let ended = succeed(Command::new("docker").args(list))?;
        let is_harmed = |number: &u16| {
            self.harmed.iter().any(|fault| {
                matches!(fault, Fault::Kill(n) | Fault::Stop(n) | Fault::Wipe(n) | Fault::Skew(n, _) if n == number)
            })
        };
        let has_ended = |number: &u16| ended.lines().any(|service| service == Compose::service(*number));
        Ok(self.map.numbers().filter(|number| has_ended(number) && !is_harmed(number)).collect())
    }

    /// The process id and the address of each server's container, in the order of their numbers. Without a running process, 0 and no address.
    fn hosts(&self) -> Result<Vec<(u32, String)>> {
        const HOST: &str = "{{index .Config.Labels \"com.docker.compose.service\"}},{{.State.Pid}},\
            {{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
        // Each call of the engine takes a while, so there is one for all containers.
        let project = format!("label=com.docker.compose.project={}", self.project);
        let ids = succeed(Command::new("docker").args(["ps", "--all", "--quiet", "--filter", &project]))?;
        let told = succeed(Command::new("docker").args(["inspect", "--format", HOST]).args(ids.lines()))?;
        let host = |number: u16| {
            let service = Compose::service(number) + ",";
            let line = told.lines().find_map(|line| line.strip_prefix(&service));
            let (pid, address) =
                line.and_then(|line| line.split_once(',')).context("a server has a container")?;
            Ok((pid.parse()?, address.to_owned()))
        };
        self.map.numbers().map(host).collect()
    }

    fn filter(&self) -> Result<()> {
        let hosts = self.hosts()?;
        let address = |number: u16| hosts[usize::from(number) - 1].1.clone();
        // A container without an address does not run, so it sends no packets.
        let known: Vec<(u16, u16)> =
            self.cut.iter().filter(|(from, _)| !address(*from).is_empty()).copied().collect();
        let loss_percent =
            if hosts.iter().any(|(_, address)| address.is_empty()) { 0 } else { self.loss_percent };
        for (number, (pid, _)) in (1..).zip(&hosts) {
            if *pid == 0 {
                // This container does not run; it will start without firewall rules.
                continue;
            }
            let rules = rules(number, hosts.len() as u16, &known, loss_percent, address);
            let pid = pid.to_string();
            feed(Command::new("nsenter").args(["-t", &pid, "-n", "iptables-restore"]), &rules)?;
        }
        Ok(())
    }

    /// The output of `kvorum cluster status --json` in the first container that answers.
    fn status(&self) -> Result<serde_json::Value> {
        let mut failure = None;
        for number in self.map.numbers() {
            let container = self.container(&Compose::service(number))?;
            let ask = ["exec", &container, "kvorum", "cluster", "status", "--json"];
            match succeed(Command::new("docker").args(ask)) {
                Ok(json) => return serde_json::from_str(&json).context("cluster status printed no JSON"),
                Err(error) => failure = Some(error),
            }
        }
        Err(failure.context("a cluster has servers")?)
    }

    /// Prints the end of each server's log to standard error.
    pub fn print_logs(&self) {
        if let Ok(logs) = self.compose(&["logs", "--no-color", "--tail", "40"]) {
            eprintln!("--- logs of the containers\n{logs}");
        }
    }
}

impl Nemesis for Compose {
    fn map(&self) -> &Map {
        &self.map
    }

    fn inflict(&mut self, fault: &Fault) -> Result<()> {
        match fault {
            Fault::Kill(number) => self.engine("kill", *number)?,
            Fault::Stop(number) => self.engine("stop", *number)?,
            Fault::Wipe(number) => {
                self.engine("kill", *number)?;
                self.wipe(*number)?;
            }
            Fault::Skew(number, ahead_ms) => {
                self.engine("kill", *number)?;
                self.clocks.insert(*number, *ahead_ms);
                self.renew(*number)?;
            }
            Fault::Freeze(number) => self.engine("pause", *number)?,
            Fault::Cut(pairs) => {
                self.cut.extend(pairs);
                return self.filter();
            }
            Fault::Lose(percent) => {
                self.loss_percent = *percent;
                return self.filter();
            }
            other => bail!("containers cannot do {other:?}"),
        }
        self.harmed.push(fault.clone());
        Ok(())
    }

    fn heal(&mut self) -> Result<()> {
        for fault in std::mem::take(&mut self.harmed) {
            match fault {
                Fault::Kill(number) | Fault::Stop(number) | Fault::Wipe(number) => {
                    self.engine("start", number)?
                }
                Fault::Skew(number, _) => {
                    self.clocks.remove(&number);
                    self.renew(number)?;
                }
                Fault::Freeze(number) => self.engine("unpause", number)?,
                _ => {}
            }
        }
        if self.cut.is_empty() && self.loss_percent == 0 {
            return Ok(());
        }
        (self.cut, self.loss_percent) = (Vec::new(), 0);
        self.filter()
    }

    fn settled(&self) -> Result<()> {
        let status = self.status()?;
        self.map.keeps_members(&status)?;
        // Clients may go on writing.
        self.map.has_applied(&self.status()?, &self.map.applied(&status)?)
    }
}

impl Drop for Compose {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_logs();
        }
        if let Err(error) = self.compose(&["down", "--volumes", "--remove-orphans", "--timeout", "1"]) {
            eprintln!("cannot remove the containers: {error:#}");
        }
        let remove = ["image", "rm", "--force", &self.image];
        let _ = Command::new("docker").args(remove).stdout(Stdio::null()).stderr(Stdio::null()).status();
    }
}

/// The form of compose that this machine has.
///
/// # Errors
/// When it has none.
pub fn program() -> Result<Command> {
    // Probed once, because docker-compose takes a second of CPU time to start.
    static FOUND: OnceLock<Option<&[&str]>> = OnceLock::new();
    const FORMS: [&[&str]; 2] = [&["docker", "compose"], &["docker-compose"]];
    let command = |words: &[&str]| {
        let mut command = Command::new(words[0]);
        command.args(&words[1..]);
        command
    };
    let found =
        FOUND.get_or_init(|| FORMS.into_iter().find(|words| succeed(command(words).arg("version")).is_ok()));
    found.map(command).context("neither `docker compose` nor `docker-compose` is here")
}
