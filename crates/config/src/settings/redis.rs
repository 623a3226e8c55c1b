//! Redis settings that Kvorum does not have. Each is either derived from the cluster, or stored without
//! effect.
//!
//! A derived setting shows the true value and accepts no other. Every setting that concerns durability,
//! consistency or access is derived, so that no application believes it has changed one.

use super::{SettingChange, Settings};
use crate::units::parse_bytes;
use crate::values::live::{one_of, out_of_range, parse_flag, parse_number};
use kvorum_cluster::{Durability, Mode};

/// A setting of Redis.
pub struct RedisSetting {
    name: &'static str,
    kind: Kind,
}

/// The properties of a client port and its cluster, from which the values of some settings are derived.
#[derive(Clone, Copy)]
pub struct PortProperties<'a> {
    /// The settings of the server.
    pub settings: &'a Settings,
    /// The TCP port.
    pub number: u16,
    /// The mode that clients see.
    pub mode: Mode,
    /// The number of databases.
    pub databases: u16,
    /// `None` while the server belongs to no cluster.
    pub durability: Option<Durability>,
    /// The number of replicas of the port's shard.
    pub replicas: usize,
    /// The host and port of the master, if clients see this port as a replica.
    pub master: Option<(&'a str, u16)>,
    /// The port that clients see as the cluster bus.
    pub peer_port: u16,
    /// The length of the queue of new connections.
    pub backlog: u32,
}

/// Redis's error text for a setting that CONFIG SET cannot change.
pub const IMMUTABLE: &str = "can't set immutable config";

enum Kind {
    /// Redis cannot change it at run time either.
    Fixed(fn(PortProperties<'_>) -> String),
    /// Redis changes it only with `enable-protected-configs`. It has this value.
    Protected(&'static str),
    /// Another value is refused for this reason.
    Kept(Form, fn(PortProperties<'_>) -> String, &'static str),
    /// It is `log-level`, in the words of Redis.
    LogLevel,
    /// It has no effect, and this default.
    Stored(Form, &'static str),
}

/// The format of a value.
#[derive(Clone, Copy)]
enum Form {
    /// From the first number to the second.
    Number(i64, i64),
    Bytes,
    Flag,
    OneOf(&'static [&'static str]),
    /// Pairs of numbers.
    Pairs,
    Text,
}

const COUNT: Form = Form::Number(0, i32::MAX as i64);
const LARGE: Form = Form::Number(0, i64::MAX);
const PORT: Form = Form::Number(0, 65535);

/// Most bytes of a stored value.
const TEXT_BYTES: usize = 4096;

const fn fixed(name: &'static str, value: fn(PortProperties<'_>) -> String) -> RedisSetting {
    RedisSetting { name, kind: Kind::Fixed(value) }
}

const fn kept(
    name: &'static str,
    form: Form,
    why: &'static str,
    value: fn(PortProperties<'_>) -> String,
) -> RedisSetting {
    RedisSetting { name, kind: Kind::Kept(form, value, why) }
}

const fn store(name: &'static str, form: Form, default: &'static str) -> RedisSetting {
    RedisSetting { name, kind: Kind::Stored(form, default) }
}

const fn flag(name: &'static str, default: bool) -> RedisSetting {
    store(name, Form::Flag, if default { "yes" } else { "no" })
}

const DURABILITY: &str = "the durability is chosen when the cluster is created";
const MAJORITY: &str = "a write needs a majority of the replicas";
const PEERS: &str = "cluster-secret-file enables TLS between servers";
const ADDRESS: &str = "announced addresses are set in the server configuration";
const ENCRYPTED_KEY: &str = "encrypted private keys are not supported";
const STALE: &str = "set follower-reads in the server configuration";

static ROWS: &[RedisSetting] = &[
    fixed("port", |port| port.number.to_string()),
    fixed("databases", |port| port.databases.to_string()),
    fixed("daemonize", |_| no()),
    fixed("supervised", |_| no()),
    fixed("enable-module-command", |_| no()),
    fixed("durability", |port| port.durability.map_or_else(String::new, |durability| durability.to_string())),
    fixed("cluster-enabled", |port| if port.mode == Mode::Cluster { yes() } else { no() }),
    fixed("cluster-port", |port| port.peer_port.to_string()),
    fixed("replicaof", |port| port.master.map(|(host, port)| format!("{host} {port}")).unwrap_or_default()),
    fixed("tcp-backlog", |port| port.backlog.to_string()),
    fixed("always-show-logo", |_| no()),
    fixed("aof-rewrite-cpulist", |_| String::new()),
    fixed("appenddirname", |_| "appendonlydir".to_owned()),
    fixed("appendfilename", |_| "appendonly.aof".to_owned()),
    fixed("bgsave-cpulist", |_| String::new()),
    fixed("bio-cpulist", |_| String::new()),
    fixed("cluster-config-file", |_| "nodes.conf".to_owned()),
    fixed("enable-protected-configs", |_| no()),
    fixed("io-threads", |_| "1".to_owned()),
    fixed("logfile", |_| String::new()),
    fixed("pidfile", |_| String::new()),
    fixed("rdbchecksum", |_| yes()),
    fixed("server-cpulist", |_| String::new()),
    fixed("set-proc-title", |_| no()),
    fixed("socket-mark-id", |_| "0".to_owned()),
    fixed("syslog-enabled", |_| no()),
    fixed("syslog-facility", |_| "local0".to_owned()),
    fixed("syslog-ident", |_| "redis".to_owned()),
    fixed("ts-num-threads", |_| "3".to_owned()),
    RedisSetting { name: "dbfilename", kind: Kind::Protected("dump.rdb") },
    kept("bind-source-addr", Form::Text, "the operating system chooses the source address", |_| {
        String::new()
    }),
    kept("cluster-announce-bus-port", PORT, ADDRESS, |_| "0".to_owned()),
    kept("cluster-announce-hostname", Form::Text, ADDRESS, |_| String::new()),
    kept("cluster-announce-ip", Form::Text, ADDRESS, |port| port.settings.start.announce_host.clone()),
    kept("cluster-announce-port", PORT, ADDRESS, |port| port.settings.start.announce_port.to_string()),
    kept("cluster-announce-tls-port", PORT, ADDRESS, |_| "0".to_owned()),
    kept(
        "cluster-preferred-endpoint-type",
        Form::OneOf(&["ip", "hostname", "unknown-endpoint"]),
        ADDRESS,
        |_| "ip".to_owned(),
    ),
    kept("hide-user-data-from-log", Form::Flag, "the log may contain key names", |_| no()),
    kept("key-memory-histograms", Form::Flag, "INFO has no histograms of keys", |_| no()),
    kept("locale-collate", Form::Text, "all replicas compare strings by their bytes", |_| String::new()),
    kept("tls-auth-clients-user", Form::OneOf(&["CN", "off"]), "clients must send AUTH", |_| {
        "off".to_owned()
    }),
    kept("tls-client-key-file-pass", Form::Text, ENCRYPTED_KEY, |_| String::new()),
    kept("tls-port", COUNT, "TLS uses the same ports; see the tls setting", |port| {
        if port.settings.tls.get() == crate::values::TlsMode::Off { 0 } else { port.number }.to_string()
    }),
    kept("tls-cluster", Form::Flag, PEERS, has_peer_tls),
    kept("tls-replication", Form::Flag, PEERS, has_peer_tls),
    kept("tls-client-cert-file", Form::Text, PEERS, |_| String::new()),
    kept("tls-client-key-file", Form::Text, PEERS, |_| String::new()),
    kept("tls-key-file-pass", Form::Text, ENCRYPTED_KEY, |_| String::new()),
    kept(
        "acl-pubsub-default",
        Form::OneOf(&["allchannels", "resetchannels"]),
        "grant allchannels to each user instead",
        |_| "resetchannels".to_owned(),
    ),
    kept("appendonly", Form::Flag, DURABILITY, |_| yes()),
    kept("appendfsync", Form::OneOf(&["everysec", "always", "no"]), DURABILITY, |port| {
        match port.durability {
            Some(Durability::QuorumMemory) => "everysec",
            Some(Durability::None) => "no",
            Some(Durability::QuorumFsync) | None => "always",
        }
        .to_owned()
    }),
    kept("no-appendfsync-on-rewrite", Form::Flag, DURABILITY, |_| no()),
    kept("replica-read-only", Form::Flag, MAJORITY, |_| yes()),
    kept("min-replicas-to-write", COUNT, MAJORITY, |port| (port.replicas / 2).to_string()),
    kept("replica-serve-stale-data", Form::Flag, STALE, serves_stale_data),
    kept("cluster-allow-reads-when-down", Form::Flag, STALE, serves_stale_data),
    kept("cluster-node-timeout", LARGE, "use election-timeout-max-ms instead", |port| {
        port.settings.start.election_timeout_max_ms.to_string()
    }),
    RedisSetting { name: "loglevel", kind: Kind::LogLevel },
    store("active-defrag-cycle-max", Form::Number(1, 99), "25"),
    store("active-defrag-cycle-min", Form::Number(1, 99), "1"),
    store("active-defrag-ignore-bytes", Form::Bytes, "104857600"),
    store("active-defrag-max-scan-fields", LARGE, "1000"),
    store("active-defrag-threshold-lower", Form::Number(0, 1000), "10"),
    store("active-defrag-threshold-upper", Form::Number(0, 1000), "100"),
    store("active-expire-effort", Form::Number(1, 10), "1"),
    flag("activedefrag", false),
    flag("activerehashing", true),
    store("aof-load-corrupt-tail-max-size", LARGE, "0"),
    flag("aof-load-truncated", true),
    flag("aof-rewrite-incremental-fsync", true),
    flag("aof-timestamp-enabled", false),
    flag("aof-use-rdb-preamble", true),
    store("auto-aof-rewrite-min-size", Form::Bytes, "67108864"),
    store("auto-aof-rewrite-percentage", COUNT, "100"),
    flag("cluster-allow-pubsubshard-when-down", true),
    flag("cluster-allow-replica-migration", false),
    store("cluster-announce-human-nodename", Form::Text, ""),
    store("cluster-compatibility-sample-ratio", Form::Number(0, 100), "0"),
    store("cluster-link-sendbuf-limit", Form::Bytes, "0"),
    store("cluster-migration-barrier", COUNT, "1"),
    flag("cluster-replica-no-failover", false),
    store("cluster-replica-validity-factor", COUNT, "10"),
    flag("cluster-require-full-coverage", false),
    store("cluster-slot-migration-handoff-max-lag-bytes", Form::Bytes, "1048576"),
    store("cluster-slot-migration-write-pause-timeout", LARGE, "10000"),
    flag("crash-log-enabled", true),
    flag("crash-memcheck-enabled", true),
    flag("dynamic-hz", true),
    store("hz", COUNT, "10"),
    store("ignore-warnings", Form::Text, ""),
    flag("jemalloc-bg-thread", true),
    flag("lazyexpire-nested-arbitrary-keys", true),
    flag("lazyfree-lazy-eviction", true),
    flag("lazyfree-lazy-expire", true),
    flag("lazyfree-lazy-server-del", true),
    flag("lazyfree-lazy-user-del", true),
    flag("lazyfree-lazy-user-flush", true),
    store("lookahead", Form::Number(1, i32::MAX as i64), "16"),
    store("masterauth", Form::Text, ""),
    store("masteruser", Form::Text, ""),
    store("max-new-connections-per-cycle", Form::Number(1, 1000), "10"),
    store("max-new-tls-connections-per-cycle", Form::Number(1, 1000), "1"),
    store("maxmemory-eviction-tenacity", Form::Number(0, 100), "10"),
    store("min-replicas-max-lag", COUNT, "10"),
    store("oom-score-adj", Form::OneOf(&["no", "yes", "relative", "absolute"]), "no"),
    store("oom-score-adj-values", Form::Text, "0 200 800"),
    store("prefetch-batch-max-size", Form::Number(0, 128), "16"),
    store("proc-title-template", Form::Text, "{title} {listen-addr} {server-mode}"),
    store("propagation-error-behavior", Form::OneOf(&["ignore", "panic", "panic-on-replicas"]), "ignore"),
    flag("rdb-del-sync-files", false),
    store("rdb-key-save-delay", COUNT, "0"),
    flag("rdb-save-incremental-fsync", true),
    flag("rdbcompression", true),
    store("repl-backlog-size", Form::Bytes, "1048576"),
    store("repl-backlog-ttl", LARGE, "3600"),
    flag("repl-disable-tcp-nodelay", false),
    store("repl-diskless-load", Form::OneOf(&["disabled", "on-empty-db", "swapdb", "flushdb"]), "disabled"),
    flag("repl-diskless-sync", true),
    store("repl-diskless-sync-delay", COUNT, "5"),
    store("repl-diskless-sync-max-replicas", COUNT, "0"),
    store("repl-ping-replica-period", Form::Number(1, i32::MAX as i64), "10"),
    flag("repl-rdb-channel", true),
    store("repl-timeout", Form::Number(1, i32::MAX as i64), "60"),
    store("replica-announce-ip", Form::Text, ""),
    store("replica-announce-port", PORT, "0"),
    flag("replica-announced", true),
    store("replica-full-sync-buffer-limit", Form::Bytes, "0"),
    flag("replica-ignore-disk-write-errors", false),
    flag("replica-ignore-maxmemory", true),
    flag("replica-lazy-flush", false),
    store("replica-priority", COUNT, "100"),
    store("sanitize-dump-payload", Form::OneOf(&["no", "yes", "clients"]), "yes"),
    store("save", Form::Pairs, ""),
    store("shutdown-on-sigint", Form::Text, "default"),
    store("shutdown-on-sigterm", Form::Text, "default"),
    store("shutdown-timeout", COUNT, "10"),
    flag("stop-writes-on-bgsave-error", false),
    store("tls-dh-params-file", Form::Text, ""),
    store("tls-session-cache-timeout", COUNT, "300"),
];

/// The settings with `replica` in their names that never had `slave` there.
const ONE_NAME: [&str; 5] = [
    "cluster-allow-replica-migration",
    "repl-diskless-sync-max-replicas",
    "replica-announced",
    "replica-full-sync-buffer-limit",
    "replica-ignore-disk-write-errors",
];

/// The names of the settings without an effect.
#[cfg(test)]
pub(crate) fn stored() -> impl Iterator<Item = &'static str> {
    ROWS.iter().filter(|row| matches!(row.kind, Kind::Stored(..))).map(|row| row.name)
}

fn yes() -> String {
    "yes".to_owned()
}

fn no() -> String {
    "no".to_owned()
}

fn serves_stale_data(port: PortProperties<'_>) -> String {
    if port.settings.start.follower_reads == crate::values::FollowerReads::Linearizable {
        no()
    } else {
        yes()
    }
}

fn has_peer_tls(port: PortProperties<'_>) -> String {
    let config = &port.settings.start;
    if config.cluster_secret_file.is_empty() && config.tls_peer_cert_file.is_empty() { no() } else { yes() }
}

impl RedisSetting {
    /// All of these settings.
    pub fn all() -> &'static [RedisSetting] {
        ROWS
    }

    /// Its name, and the one that it had in earlier versions of Redis.
    pub fn names(&self) -> impl Iterator<Item = String> {
        let old_name = match self.name {
            name if name.ends_with("-cpulist") => Some(name.replace('-', "_")),
            name if name.contains("replica") && !ONE_NAME.contains(&name) => {
                Some(name.replace("replica", "slave"))
            }
            _ => None,
        };
        old_name.into_iter().chain([self.name.to_owned()])
    }

    /// Whether CONFIG SET refuses every value.
    pub fn is_fixed(&self) -> bool {
        matches!(self.kind, Kind::Fixed(_))
    }

    /// The current value, as CONFIG GET shows it.
    pub fn value(&self, port: PortProperties<'_>) -> String {
        match self.kind {
            Kind::Fixed(value) | Kind::Kept(_, value, _) => value(port),
            Kind::Protected(value) => value.to_owned(),
            Kind::LogLevel => port.settings.log_level.get().in_redis().to_owned(),
            Kind::Stored(_, default) => {
                port.settings.stored.lock().get(self.name).map_or(default, String::as_str).to_owned()
            }
        }
    }

    /// The change for a new value, if there is any, or Redis's error text.
    pub fn change(&self, text: &[u8], port: PortProperties<'_>) -> Result<Option<SettingChange>, String> {
        match self.kind {
            Kind::Fixed(_) => Err(IMMUTABLE.to_owned()),
            Kind::Protected(_) => Err("can't set protected config".to_owned()),
            Kind::Kept(form, value, _) if form.parse(text)? == value(port) => Ok(None),
            Kind::Kept(.., why) => Err(format!("{IMMUTABLE}: {why}")),
            Kind::LogLevel => {
                let level = Form::OneOf(&["debug", "verbose", "notice", "warning", "nothing"])
                    .parse(text)?
                    .parse()?;
                Ok(Some(Box::new(move |settings| settings.log_level.set(level))))
            }
            Kind::Stored(form, _) => {
                let (name, value) = (self.name, form.parse(text)?);
                Ok(Some(Box::new(move |settings| _ = settings.stored.lock().insert(name, value))))
            }
        }
    }
}

impl Form {
    /// The value as CONFIG GET shows it, or Redis's error text.
    fn parse(self, text: &[u8]) -> Result<String, String> {
        if text.len() > TEXT_BYTES {
            return Err(format!("argument must not be longer than {TEXT_BYTES} bytes"));
        }
        let words = String::from_utf8_lossy(text);
        match self {
            Form::Number(least, most) => match parse_number(text)? {
                number if (least..=most).contains(&number) => Ok(number.to_string()),
                _ => Err(out_of_range(least, most)),
            },
            Form::Bytes => Ok(parse_bytes(&words)?.to_string()),
            Form::Flag => Ok(if parse_flag(text)? { yes() } else { no() }),
            Form::OneOf(options) => Ok(options[one_of(options, &words)?].to_owned()),
            Form::Pairs => {
                let numbers: Vec<&str> = words.split_ascii_whitespace().collect();
                let are_pairs =
                    numbers.len().is_multiple_of(2) && numbers.iter().all(|word| word.parse::<u64>().is_ok());
                if are_pairs { Ok(numbers.join(" ")) } else { Err("Invalid save parameters".to_owned()) }
            }
            Form::Text => Ok(words.into_owned()),
        }
    }
}
