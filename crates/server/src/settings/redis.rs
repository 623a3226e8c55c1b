//! Settings of Redis that this server shows and that nobody can change: they follow from the cluster, or Kvorum has only one way.
//!
//! Every value is true of this server. Settings of Redis that have no meaning here are not shown.

use super::live::{parse_flag, parse_number};
use crate::port::PortContext;
use kvorum_cluster::{Durability, Mode};

/// A setting of Redis.
pub(super) struct Row {
    pub(super) name: &'static str,
    /// The format of a new value, if Redis can change the setting at run time. CONFIG SET then accepts the current value.
    pub(super) form: Option<Form>,
    pub(super) value: fn(PortContext<'_>) -> String,
}

/// The format of a value.
pub(super) enum Form {
    Number,
    Flag,
    OneOf(&'static [&'static str]),
    Text,
}

const fn only(name: &'static str, form: Form, value: fn(PortContext<'_>) -> String) -> Row {
    Row { name, form: Some(form), value }
}

const fn fixed(name: &'static str, value: fn(PortContext<'_>) -> String) -> Row {
    Row { name, form: None, value }
}

const EVICTION: &[&str] = &[
    "volatile-lru",
    "volatile-lfu",
    "volatile-random",
    "volatile-ttl",
    "allkeys-lru",
    "allkeys-lfu",
    "allkeys-random",
    "noeviction",
];

pub(super) static ROWS: &[Row] = &[
    fixed("port", |place| place.port.number.to_string()),
    fixed("databases", |place| place.databases().to_string()),
    fixed("daemonize", |_| no()),
    fixed("supervised", |_| no()),
    fixed("enable-module-command", |_| no()),
    only("protected-mode", Form::Flag, |_| no()),
    only("tls-port", Form::Number, |_| "0".to_owned()),
    only("hz", Form::Number, |_| "10".to_owned()),
    only("maxmemory-policy", Form::OneOf(EVICTION), |_| "noeviction".to_owned()),
    only("lazyfree-lazy-user-del", Form::Flag, |_| yes()),
    only("lazyfree-lazy-user-flush", Form::Flag, |_| yes()),
    only("lazyfree-lazy-expire", Form::Flag, |_| yes()),
    only("lazyfree-lazy-server-del", Form::Flag, |_| yes()),
    only("sanitize-dump-payload", Form::OneOf(&["no", "yes", "clients"]), |_| yes()),
    only("save", Form::Text, |_| String::new()),
    only("appendonly", Form::Flag, |_| yes()),
    only("appendfsync", Form::OneOf(&["everysec", "always", "no"]), |place| {
        match durability(place) {
            Some(Durability::QuorumMemory) => "everysec",
            Some(Durability::None) => "no",
            Some(Durability::QuorumFsync) | None => "always",
        }
        .to_owned()
    }),
    only("no-appendfsync-on-rewrite", Form::Flag, |_| no()),
    only("stop-writes-on-bgsave-error", Form::Flag, |_| no()),
    fixed("durability", |place| {
        durability(place).map_or_else(String::new, |durability| durability.to_string())
    }),
    only("masterauth", Form::Text, |_| String::new()),
    only("slave-read-only", Form::Flag, |_| yes()),
    only("replica-read-only", Form::Flag, |_| yes()),
    only("slave-serve-stale-data", Form::Flag, |_| no()),
    only("replica-serve-stale-data", Form::Flag, |_| no()),
    only("slave-priority", Form::Number, |_| "100".to_owned()),
    only("replica-priority", Form::Number, |_| "100".to_owned()),
    only("min-slaves-to-write", Form::Number, |place| (replicas(place) / 2).to_string()),
    only("min-replicas-to-write", Form::Number, |place| (replicas(place) / 2).to_string()),
    fixed("cluster-enabled", |place| if place.mode() == Mode::Cluster { yes() } else { no() }),
    only("cluster-node-timeout", Form::Number, |place| {
        place.port.settings.start.election_timeout_max_ms.to_string()
    }),
    only("cluster-require-full-coverage", Form::Flag, |_| no()),
    only("cluster-allow-replica-migration", Form::Flag, |_| no()),
    only("cluster-allow-reads-when-down", Form::Flag, |_| no()),
];

fn yes() -> String {
    "yes".to_owned()
}

fn no() -> String {
    "no".to_owned()
}

fn durability(place: PortContext<'_>) -> Option<Durability> {
    place.replica.map(|replica| replica.view().topology.durability)
}

/// Replicas of the shard behind the port.
fn replicas(place: PortContext<'_>) -> usize {
    place.replica.map_or(0, |replica| {
        replica.view().topology.replica(replica.id()).map_or(0, |(shard, _)| shard.replicas.len())
    })
}

impl Form {
    /// Whether `text` means the current value. Otherwise returns Redis's error text.
    pub(super) fn is_same(&self, text: &[u8], current: &str) -> Result<bool, String> {
        let words = String::from_utf8_lossy(text);
        Ok(match self {
            Form::Number => parse_number(text)? == parse_number(current.as_bytes())?,
            Form::Flag => parse_flag(text)? == parse_flag(current.as_bytes())?,
            Form::OneOf(options) if !options.iter().any(|option| option.eq_ignore_ascii_case(&words)) => {
                return Err(format!("argument(s) must be one of the following: {}", options.join(", ")));
            }
            Form::OneOf(_) => words.eq_ignore_ascii_case(current),
            Form::Text => words == current,
        })
    }
}
