//! The methods that scenarios use. Each does one thing to the cluster and prints a message.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use kvorum_testkit::check::ledger::Ledger;
use kvorum_testkit::client::Timeouts;
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::random::Random;
use kvorum_testkit::wait;
use kvorum_testkit::workload::{Writers, Written, read_back};
use kvorum_testkit::{Client, Cluster, Connection, Fault, Nemesis, Outcome, Shape, Value, os::binary};

use crate::ScenarioOptions;
use crate::verdict::Verdict;

/// The limit of a wait for which no promise states one.
pub(crate) const TIMEOUT: Duration = wait::TIMEOUT;
/// Time-out for one request.
const ANSWER: Duration = Duration::from_secs(10);

/// A cluster, the faults caused in it, and the observations.
#[derive(Debug)]
pub struct ScenarioContext {
    began: Instant,
    steps: usize,
    options: ScenarioOptions,
    cluster: Option<Cluster>,
    ledger: Ledger,
    /// Number of rows of keys so far: each writer has a row of its own.
    rows: u64,
    broken: Vec<String>,
    held: usize,
}

impl ScenarioContext {
    pub(crate) fn new(options: ScenarioOptions) -> ScenarioContext {
        ScenarioContext {
            began: Instant::now(),
            steps: 0,
            options,
            cluster: None,
            ledger: Ledger::default(),
            rows: 0,
            broken: Vec::new(),
            held: 0,
        }
    }

    /// Prints an action as a numbered step.
    pub fn say(&mut self, what: impl Display) {
        self.steps += 1;
        println!("{:>6.1} s {:>3}. {what}", self.began.elapsed().as_secs_f64(), self.steps);
    }

    /// Prints the result of a step.
    pub fn note(&self, what: impl Display) {
        println!("              {what}");
    }

    /// Prints the output of an operator's command.
    pub fn notify(&self, said: &Result<String>) {
        match said {
            Ok(said) => self.note(said.trim()),
            Err(why) => self.note(format_args!("It fails: {why:#}")),
        }
    }

    /// Records whether a part of the promise was kept. The evidence becomes part of the verdict.
    pub fn check(&mut self, promise: &str, held: bool, evidence: impl Display) {
        println!("{:>13} {promise}: {evidence}", if held { "held" } else { "BROKEN" });
        if held {
            self.held += 1;
        } else {
            self.broken.push(format!("{promise}: {evidence}"));
        }
    }

    /// Whether a latency is within its limit, or latencies are not checked.
    pub(crate) fn is_in_time<T: PartialOrd>(&self, took: T, limit: T) -> bool {
        !self.options.checks_latency || took <= limit
    }

    /// Stops everything and returns the verdict.
    pub(crate) fn close(mut self, ended: Result<()>) -> Verdict {
        let verdict = match ended {
            // After a broken promise a scenario often cannot finish.
            _ if !self.broken.is_empty() => Verdict::Broken(std::mem::take(&mut self.broken)),
            Err(why) => Verdict::None(format!("{why:#}")),
            Ok(()) if self.held == 0 => Verdict::None("nothing was judged".to_owned()),
            Ok(()) => Verdict::Held,
        };
        if let Some(cluster) = &self.cluster
            && self.options.keep
        {
            println!("\nLogs and data stay in {}.", cluster.dir().display());
        }
        verdict
    }

    // The cluster

    /// Prepares servers and starts them as a cluster.
    ///
    /// # Errors
    /// When that fails.
    pub async fn start(&mut self, shape: Shape) -> Result<()> {
        let shards =
            if shape.shards == 1 { "one shard".to_owned() } else { format!("{} shards", shape.shards) };
        self.say(format_args!("{} servers start, with {shards} ({}).", shape.servers, shape.durability));
        self.lay_out(shape)?;
        self.cluster().spawn_founders().await?;
        if self.create(false).await.is_err() {
            // The command gives up after some seconds, but this machine may be busy.
            let missing = self.wait(TIMEOUT, async |stage| stage.create(true).await.map(drop)).await;
            ensure!(missing.is_none(), "the cluster is not made: {}", missing.unwrap_or_default());
        }
        match self.wait(TIMEOUT, async |stage| stage.serves().await).await {
            None => Ok(()),
            Some(why) => bail!("the cluster does not start: {why}"),
        }
    }

    /// Prepares servers without starting them.
    ///
    /// # Errors
    /// When that fails.
    pub fn lay_out(&mut self, mut shape: Shape) -> Result<()> {
        // Enables DEBUG, because the replicas are compared by their digests, also from another network namespace.
        shape.settings.push("enable-debug-command = \"yes\"".to_owned());
        let mut cluster = Cluster::prepare(binary::kvorum(), shape)?;
        if self.options.keep {
            cluster.keep();
        }
        self.cluster = Some(cluster);
        Ok(())
    }

    /// Runs `kvorum cluster create` for the servers, with or without `--if-needed`.
    ///
    /// # Errors
    /// When that fails.
    pub async fn create(&mut self, if_needed: bool) -> Result<String> {
        let mut command = self.cluster().create();
        command.args(if_needed.then_some("--if-needed"));
        run(command).await
    }

    /// The test kit's cluster, for actions without a method here.
    ///
    /// # Panics
    /// When the scenario has not prepared a cluster yet.
    pub fn cluster(&mut self) -> &mut Cluster {
        self.cluster.as_mut().expect("a scenario lays out its cluster first")
    }

    /// Runs `kvorum` as an operator does, with the peer address of a server as `--server`.
    ///
    /// # Errors
    /// When the command fails, with its output.
    pub async fn operate(&mut self, server: u16, args: &[&str]) -> Result<String> {
        self.say(format_args!("An operator runs `kvorum {}` on server {server}.", args.join(" ")));
        self.ask(server, args).await
    }

    /// Creates a new cluster from the data directory of a remaining server.
    ///
    /// # Errors
    /// When the command fails, with its output.
    pub async fn recover(&mut self, config: &Path, data: &Path) -> Result<String> {
        self.say("An operator runs `kvorum cluster recover --accept-data-loss`.");
        let mut command = self.cluster().kvorum(&["cluster", "recover", "--accept-data-loss"]);
        command.arg("--config").arg(config).arg("--data").arg(data);
        run(command).await
    }

    /// The output of `kvorum cluster status` for a server.
    ///
    /// # Errors
    /// When the server does not answer.
    pub async fn status(&mut self, server: u16) -> Result<serde_json::Value> {
        let said = self.ask(server, &["cluster", "status", "--json"]).await?;
        serde_json::from_str(&said).context("cluster status printed no JSON")
    }

    async fn ask(&mut self, server: u16, args: &[&str]) -> Result<String> {
        let peer = self.cluster().peer_addr(server);
        let mut command = self.cluster().kvorum(args);
        command.args(["--server", &peer]);
        run(command).await
    }

    // Faults of servers

    /// Kills servers at the same moment, as `kill -9` does.
    ///
    /// # Errors
    /// When one of them does not run.
    pub fn kill(&mut self, servers: &[u16]) -> Result<()> {
        self.say(format_args!("{} killed.", are(servers)));
        self.cluster().kill_together(servers)
    }

    /// Shuts a server down in order.
    ///
    /// # Errors
    /// When its process does not end.
    pub async fn stop(&mut self, server: u16) -> Result<()> {
        self.say(format_args!("Server {server} is stopped in order."));
        self.cluster().stop(server).await.map(drop)
    }

    /// Kills a server like a power failure: at its next start it finds that its machine was booted again.
    ///
    /// # Errors
    /// When the server does not run.
    pub fn lose_power(&mut self, server: u16) -> Result<()> {
        self.say(format_args!("The machine of server {server} loses power."));
        self.cluster().lose_power(server)
    }

    /// Starts stopped servers.
    ///
    /// # Errors
    /// When one of them runs already.
    pub fn run(&mut self, servers: &[u16]) -> Result<()> {
        self.say(format_args!("{} started.", are(servers)));
        servers.iter().try_for_each(|&server| self.cluster().spawn(server))
    }

    /// Suspends a server: it keeps its connections and does nothing.
    ///
    /// # Errors
    /// When the server does not run.
    pub fn freeze(&mut self, server: u16) -> Result<()> {
        self.say(format_args!("Server {server} is suspended (SIGSTOP)."));
        self.cluster().freeze(server)
    }

    /// Continues a suspended server.
    ///
    /// # Errors
    /// When the server does not run.
    pub fn thaw(&mut self, server: u16) -> Result<()> {
        self.say(format_args!("Server {server} goes on."));
        self.cluster().thaw(server)
    }

    /// Causes a fault between servers.
    ///
    /// # Errors
    /// When the network does not support this fault.
    pub fn inflict(&mut self, what: &str, fault: &Fault) -> Result<()> {
        self.say(what);
        self.cluster().inflict(fault)
    }

    /// Ends all faults of the network.
    ///
    /// # Errors
    /// When a fault cannot be ended.
    pub fn heal(&mut self) -> Result<()> {
        self.say("The network works again.");
        self.cluster().heal()
    }

    // Faults of files

    /// Deletes a folder of a server's data, or all files whose path has this prefix.
    ///
    /// # Errors
    /// When there is none.
    pub fn delete(&mut self, server: u16, path: &str) -> Result<()> {
        self.say(format_args!("Of server {server}'s data, {path} is deleted."));
        let path = self.cluster().server_dir(server).join(path);
        if path.is_dir() {
            return Ok(std::fs::remove_dir_all(path)?);
        }
        let name = path.file_name().context("a path to delete")?.to_string_lossy().into_owned();
        let mut deleted = 0;
        for entry in std::fs::read_dir(path.parent().context("a path to delete")?)? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(&name) {
                std::fs::remove_file(entry.path())?;
                deleted += 1;
            }
        }
        ensure!(deleted > 0, "there is no {}", path.display());
        Ok(())
    }

    /// Copies all data of a stopped server, like a backup or an image of its machine.
    ///
    /// # Errors
    /// When the data cannot be copied.
    pub fn copy(&mut self, server: u16) -> Result<PathBuf> {
        self.say(format_args!("The data of server {server} are copied."));
        let from = self.cluster().server_dir(server);
        let to = from.with_extension(format!("copy-{}", self.steps));
        succeed(std::process::Command::new("cp").arg("-a").args([&from, &to]))?;
        Ok(to)
    }

    /// Replaces a part of a server's data by that of a copy, or all data when `part` is empty.
    ///
    /// # Errors
    /// When the data cannot be copied.
    pub fn restore(&mut self, server: u16, copy: &Path, part: &str) -> Result<()> {
        let what = if part.is_empty() { "all data" } else { part };
        self.say(format_args!("Server {server} gets {what} of that copy."));
        let to = self.cluster().server_dir(server).join(part);
        if to.is_dir() {
            std::fs::remove_dir_all(&to)?
        } else {
            std::fs::remove_file(&to)?
        }
        succeed(std::process::Command::new("cp").arg("-aT").args([copy.join(part), to])).map(drop)
    }

    /// Fills the disk of a server with other files, so that only this many MiB are free.
    ///
    /// # Errors
    /// When the server has no disk of its own.
    pub fn fill_disk(&mut self, server: u16, left_mib: u64) -> Result<()> {
        self.say(format_args!(
            "The disk of server {server} fills up with other files: {left_mib} MiB are free."
        ));
        self.cluster().disk(server)?.leave(left_mib << 20)
    }

    /// Removes the other files from the disk of a server.
    ///
    /// # Errors
    /// When the server has no disk of its own.
    pub fn clear_disk(&mut self, server: u16) -> Result<()> {
        self.say(format_args!("The other files on the disk of server {server} are removed."));
        self.cluster().disk(server)?.clear()
    }

    // Clients

    /// A client of the whole cluster.
    pub fn client(&mut self) -> Client {
        let timeout = Timeouts { reply: ANSWER, command: Duration::from_secs(20) };
        self.cluster().client().with_timeouts(timeout)
    }

    /// A connection to a server's port for a shard.
    ///
    /// # Errors
    /// When it is refused.
    pub async fn connect(&mut self, server: u16, shard: u16) -> Result<Connection> {
        self.cluster().connect(server, shard).await
    }

    /// Sends one command to a server's port for a shard.
    ///
    /// # Errors
    /// When no reply arrives.
    pub async fn call(&mut self, server: u16, shard: u16, argv: &[&str]) -> Result<Value> {
        let reply = self.connect(server, shard).await?.call_within(ANSWER, argv).await;
        reply.with_context(|| format!("{} on server {server}", argv[0]))
    }

    /// Writes this many new keys and records them. Each write must be acknowledged.
    ///
    /// # Errors
    /// When a write is not acknowledged.
    pub async fn write(&mut self, keys: u64) -> Result<()> {
        let mut client = self.client();
        self.rows += 1;
        for n in 0..keys {
            let key = format!("row{}:{n}", self.rows);
            let outcome = client.call(&["SET", &key, "1"]).await;
            self.ledger.note(&key, 1, &outcome);
            ensure!(outcome == Outcome::Ok(Value::ok()), "SET {key}: {outcome}");
        }
        self.say(format_args!("{keys} values are written, and all are acknowledged."));
        Ok(())
    }

    /// Writes this many values of a megabyte.
    ///
    /// # Errors
    /// When a write is not acknowledged.
    pub async fn fill(&mut self, megabytes: u64) -> Result<()> {
        let (mut client, value) = (self.client(), "x".repeat(1_000_000));
        for n in 0..megabytes {
            let outcome = client.call(&["SET", &format!("large:{n}"), &value]).await;
            ensure!(outcome == Outcome::Ok(Value::ok()), "SET large:{n}: {outcome}");
        }
        self.say(format_args!("{megabytes} MB are written."));
        Ok(())
    }

    /// Starts clients that write continuously and send each command once.
    pub fn writers(&mut self, count: usize) -> Writers {
        self.say(format_args!("{count} clients write all the time."));
        self.rows += 1;
        let (name, client) = (format!("row{}", self.rows), self.client());
        let addrs = self.cluster().addrs();
        let timeout = client.timeout();
        Writers::start(
            &name,
            count,
            || Client::new(addrs.clone()).with_timeouts(timeout),
            &mut Random::new(self.rows),
        )
    }

    /// Stops these clients and records the outcomes of their writes. Returns the times of the acknowledgements.
    pub async fn settle(&mut self, writers: Writers) -> Written {
        let mut written = writers.stop().await;
        let ledger = std::mem::take(&mut written.ledger);
        let (yes, no, unknown) = (ledger.acknowledged(), ledger.refused(), ledger.unknown());
        self.say(format_args!(
            "The clients stop: {yes} writes acknowledged, {no} refused, {unknown} of unknown outcome."
        ));
        self.ledger.absorb(ledger);
        written
    }

    /// Waits until these clients have had `more` further writes acknowledged.
    ///
    /// # Errors
    /// When that takes too long.
    pub async fn progress(&mut self, writers: &Writers, more: usize) -> Result<()> {
        let goal = writers.acknowledged() + more;
        let stuck = self
            .wait(TIMEOUT, async |_| {
                let done = writers.acknowledged();
                ensure!(done >= goal, "{done} writes are acknowledged, and {goal} should be");
                Ok(())
            })
            .await;
        stuck.map_or(Ok(()), |why| bail!("clients do not go on: {why}"))
    }

    // Conditions that must hold

    /// Waits until `condition` holds. When it still does not hold after `limit`, returns the reason.
    pub async fn wait(
        &mut self,
        limit: Duration,
        mut condition: impl AsyncFnMut(&mut ScenarioContext) -> Result<()>,
    ) -> Option<String> {
        let deadline = Instant::now() + limit;
        let ended = wait::within(limit.max(TIMEOUT), "the condition holds", async || {
            let checked = tokio::time::timeout(limit, condition(self)).await.context("no answer").flatten();
            match checked {
                Ok(()) => Ok(None),
                Err(why) if Instant::now() >= deadline => Ok(Some(why)),
                Err(why) => Err(why),
            }
        });
        ended.await.unwrap_or_else(Some).map(|why| format!("{why:#}"))
    }

    /// Checks that every shard has a leader that serves, and that all running servers agree on each leader.
    ///
    /// # Errors
    /// With the missing condition.
    pub async fn serves(&mut self) -> Result<()> {
        let running = self.cluster().running();
        self.cluster().map().serves(&running).await
    }

    /// Waits up to ten seconds until these servers alone elect one of them as the leader of shard 0; returns it.
    pub async fn elects(&mut self, servers: &[u16]) -> Option<u16> {
        let mut found = None;
        let among = servers.to_vec();
        self.wait(Duration::from_secs(10), async |stage| {
            let leader = stage.cluster().map().leader(&among, 0).await?;
            found = Some(stage.cluster().map().server_of(&leader));
            Ok(())
        })
        .await;
        self.note(match found {
            Some(leader) => format!("Server {leader} leads now."),
            None => "None of them leads.".to_owned(),
        });
        found
    }

    /// The number of the server that leads a shard.
    ///
    /// # Errors
    /// When there is no leader for a long time.
    pub async fn leader(&mut self, shard: u16) -> Result<u16> {
        let mut found = None;
        let missing = self
            .wait(TIMEOUT, async |stage| {
                let leader = stage.cluster().leader(shard).await?;
                found = Some(stage.cluster().map().server_of(&leader));
                Ok(())
            })
            .await;
        found.with_context(|| format!("shard {shard} has no leader: {}", missing.unwrap_or_default()))
    }

    /// Makes a server the leader of a shard.
    ///
    /// # Errors
    /// When the server does not become the leader.
    pub async fn lead(&mut self, shard: u16, server: u16) -> Result<()> {
        let to = self.cluster().addr(server, shard);
        if self.leader(shard).await? != server {
            self.ask(server, &["cluster", "handover", "--shard", &shard.to_string(), "--to", &to]).await?;
        }
        let missing = self
            .wait(TIMEOUT, async |stage| {
                let leader = stage.leader(shard).await?;
                ensure!(leader == server, "server {leader} leads shard {shard}, not server {server}");
                Ok(())
            })
            .await;
        missing.map_or(Ok(()), |why| bail!(why))
    }

    /// Checks that the cluster recovers by itself: every replica runs, votes and has all data.
    pub async fn heals(&mut self) {
        let began = Instant::now();
        let missing = self
            .wait(TIMEOUT, async |stage| {
                stage.serves().await?;
                let server = *stage.cluster().running().first().context("no server runs")?;
                let status = stage.status(server).await?;
                let open = status["to_do"].to_string();
                ensure!(open == "[]", "to do: {open}");
                stage.cluster().map().level(&status)
            })
            .await;
        let took = began.elapsed().as_secs_f64();
        let evidence = match &missing {
            None => format!("every replica has all data, after {took:.1} s"),
            Some(why) => format!("not in {took:.0} s: {why}"),
        };
        self.check("the cluster heals by itself", missing.is_none(), evidence);
    }

    /// Checks that all acknowledged writes are there, and no refused ones.
    ///
    /// # Errors
    /// When no write was acknowledged before.
    pub async fn keeps_writes(&mut self) -> Result<()> {
        ensure!(self.ledger.acknowledged() > 0, "nothing was written");
        let found = read_back(&mut self.client(), &self.ledger).await;
        let audit = self.ledger.audit(&found);
        let wrong = [&audit.lost[..], &audit.invented, &audit.unread].concat();
        let example = wrong.first().map_or_else(String::new, |example| format!(" ({example})"));
        let evidence = format!(
            "{} writes of {} keys were acknowledged; {} keys lost theirs, {} hold what was refused, {} cannot be read{example}",
            self.ledger.acknowledged(),
            audit.keys,
            audit.lost.len(),
            audit.invented.len(),
            audit.unread.len(),
        );
        self.check("every acknowledged write is there", audit.is_clean(), evidence);
        Ok(())
    }

    /// Checks that all replicas of each shard on running servers hold the same data.
    pub async fn agree(&mut self) {
        let mut sizes = String::new();
        // One attempt computes the digests of all replicas in turn.
        let differ = self
            .wait(3 * TIMEOUT, async |stage| {
                let running = stage.cluster().running();
                for shard in 0..stage.cluster().map().shards() {
                    let (mut digests, mut keys) = (Vec::new(), Vec::new());
                    for &server in &running {
                        // Not within ANSWER, because the digest of a million keys takes seconds of processor time.
                        let digest = ["DEBUG", "DIGEST"];
                        let mut connection = stage.connect(server, shard).await?;
                        digests.push(connection.call_within(TIMEOUT, &digest).await.context("DEBUG DIGEST")?);
                        keys.push(stage.call(server, shard, &["DBSIZE"]).await?.integer().unwrap_or(-1));
                    }
                    sizes = format!("{} replicas with {keys:?} keys", digests.len());
                    let equal =
                        digests.iter().all(|digest| *digest == digests[0] && digest.error().is_none());
                    ensure!(equal, "shard {shard}: {sizes}, of which some differ");
                }
                Ok(())
            })
            .await;
        let evidence = differ.clone().unwrap_or(sizes);
        self.check("all replicas hold the same data", differ.is_none(), evidence);
    }
}

/// Runs a command to its end. It is killed when the scenario ends first.
async fn run(command: std::process::Command) -> Result<String> {
    let shown = format!("{command:?}");
    let mut command = tokio::process::Command::from(command);
    let output = command.stdin(std::process::Stdio::null()).kill_on_drop(true).output();
    let output =
        tokio::time::timeout(TIMEOUT, output).await.with_context(|| format!("{shown} does not end"))??;
    if !output.status.success() {
        bail!("{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Formats `Server 2 is`, `Servers 2 and 3 are`.
fn are(servers: &[u16]) -> String {
    match servers {
        [only] => format!("Server {only} is"),
        many => {
            let names: Vec<String> = many.iter().map(u16::to_string).collect();
            format!("Servers {} are", names.join(" and "))
        }
    }
}
