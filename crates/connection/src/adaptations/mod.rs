//! The table of adaptations: everything that Kvorum does because of a particular client library.
//!
//! `docs/reference/libraries.md` is generated from it. Code that implements a row names that row, and tests for a
//! library only through `Adaptation::applies_to`. Behaviour that Redis has too is compatibility, and needs no row.

mod probe;
#[cfg(test)]
mod tests;

pub(crate) use probe::{is_cluster_probe, is_tie_breaker_read};

/// A row of the table.
#[derive(Debug)]
pub struct Adaptation {
    /// The libraries that need it.
    pub libraries: &'static str,
    /// What Kvorum does.
    pub behaviour: &'static str,
    /// What would go wrong without it.
    pub reason: &'static str,
    /// The setting that controls it.
    pub setting: Option<&'static str>,
    scope: Scope,
}

/// The connections that get an adaptation, by the `LIB-NAME` of CLIENT SETINFO.
#[derive(Debug)]
enum Scope {
    All,
    /// Those whose name has one of these prefixes. The empty one stands for a connection without a name.
    Named(&'static [&'static str]),
}

impl Adaptation {
    /// Whether a connection with this `LIB-NAME` gets the adaptation.
    pub(crate) fn applies_to(&self, lib_name: &[u8]) -> bool {
        let Scope::Named(prefixes) = self.scope else { return true };
        prefixes.iter().any(|prefix| match prefix.as_bytes() {
            [] => lib_name.is_empty(),
            prefix => lib_name.starts_with(prefix),
        })
    }
}

/// Defines a constant for each row, and the list of them, so that no row can be missing from the manual.
macro_rules! adaptations {
    ($($name:ident { $($fields:tt)* })*) => {
        $(pub(crate) const $name: Adaptation = Adaptation { $($fields)* };)*

        /// All rows of the table.
        pub const ADAPTATIONS: &[Adaptation] = &[$($name),*];
    };
}

adaptations! {
    CLOSE_ON_PROMOTION {
        libraries: "StackExchange.Redis, NRedisStack",
        behaviour: "When a replica becomes leader, its data port closes the connections that know it as a \
                    follower. In standalone mode, this applies to all libraries.",
        reason: "They cache each node's role, and send no write to a follower until they reconnect or a minute \
                 has passed. Older versions send no library name. Other cluster clients follow `MOVED`, and \
                 some fail a command when their connection is closed.",
        setting: Some("close-on-promotion"),
        scope: Scope::Named(&["SE.Redis", "NRedisStack", ""]),
    }
    TIE_BREAKER {
        libraries: "StackExchange.Redis",
        behaviour: "While the key `__Booksleeve_TieBreak` does not exist, an endpoint answers its GET with the \
                    address of one available endpoint. When that changes, and while it drains, it repeats a \
                    message on `__Booksleeve_MasterChanged`. A RESP3 connection that has read the key gets the \
                    message without a subscription.",
        reason: "With a list of endpoints, it sends all commands to the one that this key names. So it can leave \
                 a stopping endpoint before the connection closes, which would fail the pending commands.",
        setting: Some("tiebreaker-address"),
        scope: Scope::All,
    }
    TIE_BREAKER_DATABASE {
        libraries: "StackExchange.Redis, NRedisStack",
        behaviour: "A user without database 0 may still select it. Of its keys, such a user can read only \
                    `__Booksleeve_TieBreak`, with any library.",
        reason: "They read that key whenever they check their endpoints. After a rejected SELECT, the commands that \
                 follow it would fail.",
        setting: None,
        scope: Scope::Named(&["SE.Redis", "NRedisStack"]),
    }
    ONE_DATABASE {
        libraries: "StackExchange.Redis, NRedisStack",
        behaviour: "With `full` in cluster mode, an endpoint or proxy answers `CONFIG GET databases` with 1.",
        reason: "From version 2.7.20, they take a server with more databases for a standalone one. Foundatio would \
                 then use other key names, and miss the jobs that a cluster client has queued.",
        setting: Some("endpoint-topology"),
        scope: Scope::Named(&["SE.Redis", "NRedisStack"]),
    }
    OWN_FULL_TOPOLOGY {
        libraries: "StackExchange.Redis, NRedisStack, rueidis",
        behaviour: "A proxy shows them `full` only if that is its own setting, and not that of its servers.",
        reason: "With `full`, they act as cluster clients, and reject commands across slots by themselves.",
        setting: Some("endpoint-topology"),
        scope: Scope::Named(&["SE.Redis", "NRedisStack", "rueidis"]),
    }
    SLOTS_BEFORE_PERMISSIONS {
        libraries: "Redisson",
        behaviour: "At an endpoint or proxy, a restricted user gets `CROSSSLOT` instead of `NOPERM` if both apply.",
        reason: "It probes with two keys of its own, and groups its keys by slot only after `CROSSSLOT`.",
        setting: None,
        scope: Scope::All,
    }
    CLUSTER_PROBE {
        libraries: "Redisson",
        behaviour: "In database 0, its probe script for the keys `test1` and `test2` gets `CROSSSLOT`, even with \
                    `cross-slot` on. The error is neither counted nor logged.",
        reason: "After this error it renews its locks slot by slot. Otherwise one script renews 100 locks across \
                 shards, and they expire if that script reaches its time limit.",
        setting: None,
        scope: Scope::All,
    }
    NAMED_INVALIDATIONS {
        libraries: "Lettuce, Redisson",
        behaviour: "When changes may have been missed, as in a failover, each tracked key is invalidated in a \
                    message of its own, ahead of the null invalidation.",
        reason: "Their client-side caches ignore the null, and Redisson takes only one key from a message.",
        setting: None,
        scope: Scope::All,
    }
    NO_PIPELINE_RETRY {
        libraries: "go-redis",
        behaviour: "At an endpoint or proxy, the first reply to a pipeline has `NORETRY` in front of each error that it \
                    retries, such as `CLUSTERDOWN` and `READONLY`. So has the reply to a command of 1 KiB or more, \
                    which may begin one.",
        reason: "After these errors it resends the whole pipeline, although the later writes may have run.",
        setting: None,
        scope: Scope::Named(&["go-redis"]),
    }
    SHORTER_HOLD {
        libraries: "go-redis",
        behaviour: "At an endpoint or proxy, a command waits for a leader until 2.5 s after its arrival, or 4 s from \
                    version 9.22. Blocking commands keep the usual hold, and a healthy leader gets all the time \
                    it needs.",
        reason: "By default, it resends a command after 3 s, or 5 s from version 9.22, and both copies would run.",
        setting: Some("adaptive-failover-hold"),
        scope: Scope::Named(&["go-redis"]),
    }
    SHORTER_PYTHON_HOLD {
        libraries: "redis-py",
        behaviour: "From version 8.0, it gets the same hold of 4 s as go-redis, also for a blocking command with a \
                    shorter timeout.",
        reason: "By default, these versions resend a command after 5 s, and both copies would run.",
        setting: Some("adaptive-failover-hold"),
        scope: Scope::Named(&["redis-py"]),
    }
    NO_ZONE_IN_SHARDS {
        libraries: "go-redis",
        behaviour: "CLUSTER SHARDS omits Valkey's field `availability-zone`.",
        reason: "It rejects a reply with unknown fields.",
        setting: None,
        scope: Scope::All,
    }
    TRACKING_ON_SENTINEL {
        libraries: "rueidis",
        behaviour: "The Sentinel port accepts CLIENT TRACKING and CLIENT CACHING, which have no effect there.",
        reason: "It enables tracking on every connection, and fails on an error.",
        setting: None,
        scope: Scope::All,
    }
    EXPECTED_PROBE {
        libraries: "redis-py",
        behaviour: "CLIENT MAINT_NOTIFICATIONS is rejected, but the console does not count that as an error.",
        reason: "It sends the command on every new connection to detect a feature.",
        setting: None,
        scope: Scope::All,
    }
    WHOLE_SLOT_MIGRATION {
        libraries: "redis-cli",
        behaviour: "After CLUSTER SETSLOT MIGRATING, GETKEYSINSLOT returns no keys. SETSLOT NODE migrates the \
                    whole slot.",
        reason: "With `--cluster`, it would migrate the slot key by key, which Kvorum does not support.",
        setting: None,
        scope: Scope::All,
    }
    REJECTED_DEBUG_MODE {
        libraries: "redis-cli",
        behaviour: "SCRIPT DEBUG SYNC is rejected, and the connection's scripts fail until SCRIPT DEBUG NO.",
        reason: "With `--ldb-sync-mode`, it ignores that error, and the script would change the real data.",
        setting: None,
        scope: Scope::All,
    }
}
