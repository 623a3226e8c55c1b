//! The plan of `kvorum dev`: how many servers and shards it runs, on which ports. The plan follows from the flags and from the
//! directory's record, and is written into the directory before anything starts.
//!
//! A playground never changes its shape. `DIR/dev.toml` records the shape, so the next start needs no flags, and a flag that
//! contradicts the record is an error.

use std::fmt::Display;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use kvorum_cluster::{Durability, Mode};
use serde::{Deserialize, Serialize};

use kvorum::{Config, HTTP_PORT_OFFSET, PEER_PORT_OFFSET, SentinelPort, Source};

use crate::cli::output::quoted;

/// Distance between the base ports of two servers.
const PORTS_PER_SERVER: u16 = 100;
pub(super) const RECORD: &str = "dev.toml";
const DRAFT: &str = "dev.toml.new";
const RECORD_HEADER: &str = "# Written by `kvorum dev`: the shape of this playground. It cannot be changed here;\n\
                             # use another directory for another shape.\n";

/// The flags of the user; `None` where a flag is missing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Wishes {
    /// Number of servers.
    pub(crate) servers: Option<u16>,
    /// Number of shards.
    pub(crate) shards: Option<u16>,
    /// Base port of server 1.
    pub(crate) base_port: Option<u16>,
    /// Sentinel port of server 1; 0 for none.
    pub(crate) sentinel_port: Option<u16>,
    /// When a write is acknowledged.
    pub(crate) durability: Option<Durability>,
    /// Redis Cluster or plain Redis.
    pub(crate) mode: Option<Mode>,
}

/// The shape of a playground.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct Plan {
    /// Number of servers, at least 1.
    pub(crate) servers: u16,
    /// Number of shards, 1 in standalone mode.
    pub(crate) shards: u16,
    /// Base port of server 1.
    pub(crate) base_port: u16,
    /// Sentinel port of server 1; the ports of the other servers follow it; 0 for none. `None` in playgrounds of older versions,
    /// where only the servers' configurations set it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) sentinel_port: Option<u16>,
    /// When a write is acknowledged.
    pub(crate) durability: Durability,
    /// Redis Cluster or plain Redis.
    pub(crate) mode: Mode,
    /// Id of the cluster, once it was created. From then on the cluster works without a server that does not start.
    pub(crate) cluster_id: Option<String>,
}

impl Plan {
    /// The plan for `dir`: its record if there is one, otherwise the user's flags with defaults for the rest.
    pub(crate) fn settle(dir: &Path, wishes: &Wishes) -> Result<Plan> {
        let record = dir.join(RECORD);
        match std::fs::read_to_string(&record) {
            Ok(text) => {
                let plan: Plan =
                    toml::from_str(&text).with_context(|| format!("{} is damaged", record.display()))?;
                plan.agrees_with(wishes, dir)?;
                plan.checked()
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                ensure!(
                    is_vacant(dir).with_context(|| format!("{}", dir.display()))?,
                    "{} is not empty and was not made by `kvorum dev`; name another directory with --data. (What an interrupted --restore left can be removed.)",
                    dir.display()
                );
                Plan::new(wishes)?.checked()
            }
            Err(e) => Err(e).with_context(|| format!("{}", record.display())),
        }
    }

    fn new(wishes: &Wishes) -> Result<Plan> {
        let mode = wishes.mode.unwrap_or(Mode::Cluster);
        let shards = match mode {
            Mode::Cluster => wishes.shards.unwrap_or(3),
            Mode::Standalone => wishes.shards.unwrap_or(1),
        };
        Ok(Plan {
            servers: wishes.servers.unwrap_or(3),
            shards,
            base_port: wishes.base_port.unwrap_or(7100),
            sentinel_port: Some(wishes.sentinel_port.unwrap_or(SentinelPort::USUAL)),
            durability: wishes.durability.unwrap_or(Durability::QuorumFsync),
            mode,
            cluster_id: None,
        })
    }

    fn checked(self) -> Result<Plan> {
        ensure!(self.servers >= 1, "--servers must be at least 1");
        crate::cli::cluster::check_shards(self.mode, self.shards, self.servers.min(3), self.servers.into())?;
        ensure!(
            self.durability != Durability::None || self.servers == 1,
            "--durability none works with --servers 1 only: without a log on disk a restarted server would forget \
             what it voted for"
        );
        ensure!(self.base_port >= 1, "--base-port must be at least 1");
        let last = u32::from(self.base_port)
            + u32::from(self.servers - 1) * u32::from(PORTS_PER_SERVER)
            + u32::from(HTTP_PORT_OFFSET);
        ensure!(
            last <= u32::from(u16::MAX),
            "{} servers from --base-port {} need ports up to {last}, beyond 65535",
            self.servers,
            self.base_port
        );
        if let Some(first) = self.sentinel_port.filter(|port| *port > 0) {
            let last = u32::from(first) + u32::from(self.servers - 1);
            ensure!(
                last <= u32::from(u16::MAX),
                "{} servers from --sentinel-port {first} need ports up to {last}, beyond 65535",
                self.servers
            );
        }
        Ok(self)
    }

    fn agrees_with(&self, wishes: &Wishes, dir: &Path) -> Result<()> {
        fn agree<T: PartialEq + Display>(flag: &str, wished: Option<T>, made: T, dir: &Path) -> Result<()> {
            match wished {
                Some(wished) if wished != made => bail!(
                    "{} was made with {flag} {made} and cannot continue with {flag} {wished}; leave the flag out, or \
                     name another directory with --data",
                    dir.display()
                ),
                _ => Ok(()),
            }
        }
        agree("--servers", wishes.servers, self.servers, dir)?;
        agree("--mode", wishes.mode, self.mode, dir)?;
        agree("--shards", wishes.shards, self.shards, dir)?;
        agree("--base-port", wishes.base_port, self.base_port, dir)?;
        if let Some(made) = self.sentinel_port {
            agree("--sentinel-port", wishes.sentinel_port, made, dir)?;
        }
        agree("--durability", wishes.durability, self.durability, dir)
    }

    /// Writes the record and the configuration of each server. Keeps existing files, because the user may have tuned
    /// them. A configuration whose base port does not fit the plan is an error.
    pub(crate) fn write(&self, dir: &Path) -> Result<()> {
        std::fs::create_dir_all(dir).with_context(|| format!("{}", dir.display()))?;
        if !dir.join(RECORD).exists() {
            self.record(dir)?;
        }
        for server in self.servers_in(dir) {
            let folder = server.dir();
            std::fs::create_dir_all(folder).with_context(|| format!("{}", folder.display()))?;
            if !server.config.exists() {
                std::fs::write(&server.config, server.template())
                    .with_context(|| format!("{}", server.config.display()))?;
            }
            let config = Config::load(Some(&server.config), &|_| None, Source::default())?;
            ensure!(
                config.base_port == server.base_port,
                "{}: base-port: {} does not fit this playground, where server {} has {}",
                server.config.display(),
                config.base_port,
                server.number,
                server.base_port
            );
        }
        Ok(())
    }

    /// Records in `dir` that the cluster exists.
    pub(crate) fn record_cluster(&self, dir: &Path, cluster_id: String) -> Result<()> {
        Plan { cluster_id: Some(cluster_id), ..self.clone() }.record(dir)
    }

    fn record(&self, dir: &Path) -> Result<()> {
        let text = toml::to_string(self).context("writing the playground's record")?;
        let (record, draft) = (dir.join(RECORD), dir.join(DRAFT));
        std::fs::write(&draft, format!("{RECORD_HEADER}{text}"))
            .and_then(|()| std::fs::rename(&draft, &record))
            .with_context(|| format!("{}", record.display()))
    }

    /// The servers, numbered from 1, with their configuration files in `dir`.
    pub(crate) fn servers_in(&self, dir: &Path) -> Vec<PlannedServer> {
        (1..=self.servers)
            .map(|number| PlannedServer {
                number,
                base_port: self.base_port + PORTS_PER_SERVER * (number - 1),
                shards: self.shards,
                sentinel_port: self.sentinel_port.filter(|port| *port > 0).map(|port| port + number - 1),
                leader_port: None,
                settings: Vec::new(),
                config: dir.join(format!("server-{number}")).join("kvorum.toml"),
            })
            .collect()
    }
}

/// One server of a playground.
#[derive(Clone, Debug)]
pub(crate) struct PlannedServer {
    /// Number of the server, from 1.
    pub(crate) number: u16,
    /// Its first client port.
    pub(crate) base_port: u16,
    shards: u16,
    /// Its port for clients of Redis Sentinel, unless its configuration was changed.
    pub(crate) sentinel_port: Option<u16>,
    /// The leader port of this start, if its configuration names none.
    pub(crate) leader_port: Option<u16>,
    /// Further flags of this start.
    pub(crate) settings: Vec<String>,
    /// Its configuration file.
    pub(crate) config: PathBuf,
}

impl PlannedServer {
    /// The file that the server's log goes to.
    pub(crate) fn log(&self) -> PathBuf {
        self.config.with_file_name("log")
    }

    /// The address that all its ports listen on.
    pub(crate) const HOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    /// The folder with its configuration, its pid and its data.
    pub(crate) fn dir(&self) -> &Path {
        self.config.parent().expect("the configuration stands in the server's folder")
    }

    /// Its data directory, which the user may have changed in its configuration file.
    pub(crate) fn data_dir(&self) -> PathBuf {
        let config = Config::load(Some(&self.config), &|_| None, Source::default());
        config.map_or_else(|_| self.dir().to_owned(), |config| config.dir.components().collect())
    }

    /// Address of its peer port, which `kvorum cluster` uses.
    pub(crate) fn peer_addr(&self) -> String {
        format!("{}:{}", Self::HOST, self.base_port + PEER_PORT_OFFSET)
    }

    /// Address of its HTTP port, unless its configuration was changed.
    pub(crate) fn http_addr(&self) -> String {
        format!("{}:{}", Self::HOST, self.base_port + HTTP_PORT_OFFSET)
    }

    /// The flags of `kvorum server` beside its configuration. Another program may take the leader port before the server does.
    pub(crate) fn flags(&self) -> Vec<String> {
        let flags = |port| [format!("--leader-port={port}"), "--leader-port-optional=true".to_owned()];
        self.leader_port.into_iter().flat_map(flags).chain(self.settings.iter().cloned()).collect()
    }

    /// The arguments that start it, for a shell.
    pub(crate) fn arguments(&self) -> String {
        let config = quoted(&self.config.display().to_string());
        [vec![format!("server --config {config}")], self.flags().iter().map(|flag| quoted(flag)).collect()]
            .concat()
            .join(" ")
    }

    /// The client ports that its replicas may have.
    pub(crate) fn client_ports(&self) -> impl Iterator<Item = u16> + use<> {
        self.base_port..self.base_port + self.shards.min(kvorum_cluster::REPLICAS_PER_SERVER)
    }

    /// All ports that it uses.
    pub(crate) fn ports(&self) -> impl Iterator<Item = u16> + use<> {
        let others = [self.base_port + PEER_PORT_OFFSET, self.base_port + HTTP_PORT_OFFSET];
        self.client_ports().chain(others).chain(self.sentinel_port).chain(self.leader_port)
    }

    fn template(&self) -> String {
        let PlannedServer { number, base_port, .. } = self;
        format!(
            "# Server {number} of a playground made by `kvorum dev`. All settings: `kvorum server --help`.\n\
             announce-host = \"{host}\"\n\
             bind = \"{host}\"\n\
             # Clients on {base_port} + shard, servers among themselves on {peer}, HTTP on {http}.\n\
             base-port = {base_port}\n\
             # Clients of Redis Sentinel; 0 for none.\n\
             sentinel-port = {sentinel}\n\
             # Relative to this file.\n\
             dir = \".\"\n\
             # Allocated for what goes on when the disk is full: half of the default.\n\
             disk-reserve-bytes = 134217728\n",
            host = Self::HOST,
            peer = base_port + PEER_PORT_OFFSET,
            http = base_port + HTTP_PORT_OFFSET,
            sentinel = self.sentinel_port.unwrap_or(0),
        )
    }
}

/// Whether a directory does not exist, or contains only the files that an interrupted start leaves behind.
fn is_vacant(dir: &Path) -> io::Result<bool> {
    match std::fs::read_dir(dir) {
        Ok(entries) => {
            for entry in entries {
                if !["lock", "pid", DRAFT]
                    .iter()
                    .any(|ours| entry.as_ref().is_ok_and(|e| e.file_name() == *ours))
                {
                    return Ok(false);
                }
            }
            Ok(true)
        }
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(e) => Err(e),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settle(dir: &Path, wishes: Wishes) -> Result<Plan, String> {
        Plan::settle(dir, &wishes).map_err(|e| format!("{e:#}").replace(&dir.display().to_string(), "DIR"))
    }

    #[test]
    fn without_flags_three_servers_with_three_shards() {
        let dir = tempfile::tempdir().unwrap();
        let plan = settle(dir.path(), Wishes::default()).unwrap();
        assert_eq!((plan.servers, plan.shards, plan.base_port), (3, 3, 7100));
        let ports: Vec<Vec<u16>> = plan.servers_in(dir.path()).iter().map(|s| s.ports().collect()).collect();
        assert_eq!(ports[0], [7100, 7101, 7102, 7198, 7199, 26379]);
        assert_eq!(ports[2], [7300, 7301, 7302, 7398, 7399, 26381]);
    }

    #[test]
    fn standalone_means_one_shard() {
        let dir = tempfile::tempdir().unwrap();
        let standalone = Wishes { mode: Some(Mode::Standalone), ..Wishes::default() };
        assert_eq!(settle(dir.path(), standalone.clone()).unwrap().shards, 1);
        settle(dir.path(), Wishes { shards: Some(1), ..standalone.clone() }).unwrap();
        let error = settle(dir.path(), Wishes { shards: Some(2), ..standalone }).unwrap_err();
        assert!(error.starts_with("--mode standalone has exactly one shard"), "{error}");
    }

    #[test]
    fn shapes_that_cannot_work_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let none = Wishes { durability: Some(Durability::None), ..Wishes::default() };
        settle(dir.path(), Wishes { servers: Some(1), ..none.clone() }).unwrap();
        Plan::new(&Wishes { servers: Some(4), shards: Some(130), ..Wishes::default() })
            .unwrap()
            .checked()
            .unwrap();
        for (wishes, start) in [
            (none, "--durability none works with --servers 1 only"),
            (Wishes { servers: Some(0), ..Wishes::default() }, "--servers must be at least 1"),
            (Wishes { shards: Some(0), ..Wishes::default() }, "--shards 0 is not in 1..=4096"),
            (
                Wishes { shards: Some(99), ..Wishes::default() },
                "--shards 99 with 3 replicas each needs 4 servers",
            ),
            (Wishes { base_port: Some(0), ..Wishes::default() }, "--base-port must be at least 1"),
            (
                Wishes { base_port: Some(65_400), ..Wishes::default() },
                "3 servers from --base-port 65400 need ports up to 65699",
            ),
        ] {
            let error = settle(dir.path(), wishes).unwrap_err();
            assert!(error.starts_with(start), "{error}");
        }
    }

    #[test]
    fn a_directory_keeps_its_shape() {
        let dir = tempfile::tempdir().unwrap();
        let five = Wishes { servers: Some(5), base_port: Some(9000), ..Wishes::default() };
        let made = settle(dir.path(), five.clone()).unwrap();
        made.write(dir.path()).unwrap();
        assert_eq!(settle(dir.path(), Wishes::default()).unwrap(), made);
        assert_eq!(settle(dir.path(), five).unwrap(), made);
        for (wishes, start) in [
            (Wishes { servers: Some(3), ..Wishes::default() }, "DIR was made with --servers 5 and cannot"),
            (Wishes { shards: Some(4), ..Wishes::default() }, "DIR was made with --shards 3 and cannot"),
            (Wishes { base_port: Some(7100), ..Wishes::default() }, "DIR was made with --base-port 9000"),
            (
                Wishes { durability: Some(Durability::QuorumMemory), ..Wishes::default() },
                "DIR was made with --durability quorum-fsync and cannot continue with --durability quorum-memory;",
            ),
            (
                Wishes { mode: Some(Mode::Standalone), ..Wishes::default() },
                "DIR was made with --mode cluster and cannot continue with --mode standalone;",
            ),
        ] {
            let error = settle(dir.path(), wishes).unwrap_err();
            assert!(error.starts_with(start), "{error}");
        }
    }

    #[test]
    fn the_cluster_is_remembered() {
        let dir = tempfile::tempdir().unwrap();
        let plan = settle(dir.path(), Wishes::default()).unwrap();
        plan.write(dir.path()).unwrap();
        assert_eq!(settle(dir.path(), Wishes::default()).unwrap().cluster_id, None);
        plan.record_cluster(dir.path(), "c0ffee".to_owned()).unwrap();
        plan.write(dir.path()).unwrap();
        let again = settle(dir.path(), Wishes::default()).unwrap();
        assert_eq!(again, Plan { cluster_id: Some("c0ffee".to_owned()), ..plan });
    }

    #[test]
    fn a_tuned_configuration_is_kept_and_one_that_no_longer_fits_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let plan = settle(dir.path(), Wishes::default()).unwrap();
        plan.write(dir.path()).unwrap();
        let second = dir.path().join("server-2/kvorum.toml");
        let tuned = "base-port = 7200\nmaxclients = 5\n";
        std::fs::write(&second, tuned).unwrap();
        plan.write(dir.path()).unwrap();
        assert_eq!(std::fs::read_to_string(&second).unwrap(), tuned);
        std::fs::write(&second, "base-port = 7201\n").unwrap();
        let error = plan.write(dir.path()).unwrap_err().to_string();
        assert!(
            error.ends_with("base-port: 7201 does not fit this playground, where server 2 has 7200"),
            "{error}"
        );
    }

    #[test]
    fn a_directory_with_other_things_in_it_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("thesis.tex"), "").unwrap();
        let error = settle(dir.path(), Wishes::default()).unwrap_err();
        assert!(error.starts_with("DIR is not empty and was not made by `kvorum dev`"), "{error}");
    }
}
