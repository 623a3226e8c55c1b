//! The directives of redis-server that are no settings of Kvorum: they are translated, ignored with a warning, or refused.
//!
//! Contract: a directive is refused when a server without it would be less protected, or would hold other data than its operator believes.

use super::{ConfigError, Directive, Place};
use crate::settings::name::{Setting, unknown};
use crate::settings::redis::RedisSetting;
use crate::values::UserLine;
use crate::values::spelling::flag;
use kvorum_keyspace::DATABASES;

/// The port of a Redis that has no `port`.
pub(super) const DEFAULT_PORT: u16 = 6379;

/// The setting of which each line or flag changes only the classes of clients that it names.
pub(super) const PER_CLASS: &str = "client-output-buffer-limit";

/// Directives that [`translate`] turns into settings.
const TRANSLATED: [&str; 6] = ["availability-zone", "cluster-enabled", "include", "port", "tls-port", "user"];

/// Directives without a meaning here, in addition to those that CONFIG knows.
const IGNORED: [&str; 10] = [
    "dual-channel-replication-enabled",
    "extended-redis-compatibility",
    "hash-seed",
    "log-timestamp-format",
    "lua-replicate-commands",
    "mptcp",
    "primaryauth",
    "primaryuser",
    "tls-auto-reload-interval",
    "unixsocketgroup",
];

/// Beginnings of such directives. Each version of Redis and Valkey adds some.
const IGNORED_FAMILIES: [&str; 21] = [
    "active-defrag-",
    "aof-",
    "array-",
    "bf-",
    "cf-",
    "cluster-",
    "commandlog-",
    "io-threads",
    "lazyfree-",
    "rdb-",
    "rdma-",
    "repl-",
    "replica-",
    "search-",
    "slave-",
    "slot-migration-",
    "slowlog-entry-",
    "stream-idmp-",
    "syslog-",
    "ts-",
    "vset-",
];

/// Why a directive with this value is refused.
fn refusal(name: &str, value: &str) -> Option<&'static str> {
    Some(match name {
        "replicaof" | "slaveof" if !value.eq_ignore_ascii_case("no one") => {
            "Kvorum does not replicate from Redis, and this server would accept writes; use `seeds` to form \
             a cluster"
        }
        "rename-command" => {
            "commands cannot be renamed, and this one would stay available; deny it with an ACL rule in \
             `aclfile`"
        }
        "sentinel" => {
            "a sentinel.conf is not needed, because each server serves Sentinel clients on its \
             `sentinel-port`"
        }
        "loadmodule" if bundled_module(value).is_none() => {
            "Kvorum cannot load modules, so their commands or options would be missing"
        }
        "tls-auth-clients-user" if !value.eq_ignore_ascii_case("off") => {
            "a client certificate does not select an ACL user; clients must send AUTH"
        }
        "tls-key-file-pass" if !value.is_empty() => "encrypted private keys are not supported",
        "tls-cluster" | "tls-replication" if flag(value) != Some(false) => {
            "set `cluster-secret-file` instead to enable TLS between servers"
        }
        "databases" if value.parse::<u64>().is_ok_and(|count| count > DATABASES.into()) => {
            "Kvorum has 16 databases, so clients could not select the others; remove this directive, and move their \
             keys to lower numbers, as with `kvorum import --db 20:4`"
        }
        "min-replicas-to-write" | "min-slaves-to-write" if value != "0" => {
            "a write always needs a majority of the replicas; remove this directive, and form a cluster \
             with `seeds`"
        }
        _ => return None,
    })
}

/// Whether Kvorum 0.2 ignored this directive, which is now a setting. It must not prevent a start.
pub(super) fn was_ignored(name: &str, value: &[u8]) -> bool {
    match name {
        "cluster-slot-stats-enabled"
        | "stream-idmp-duration"
        | "stream-idmp-maxsize"
        | "ts-chunk-size-bytes"
        | "ts-encoding" => true,
        "ts-compaction-policy"
        | "ts-duplicate-policy"
        | "ts-ignore-max-time-diff"
        | "ts-ignore-max-val-diff"
        | "ts-retention-policy" => {
            matches!(value.to_ascii_lowercase().as_slice(), b"" | b"0" | b"0.0" | b"block")
        }
        _ => name.starts_with("bf-") || name.starts_with("cf-"),
    }
}

/// What becomes of a module that the packages of Redis 8 load by default, without arguments.
fn bundled_module(path: &str) -> Option<&'static str> {
    Some(match path.rsplit('/').next()? {
        "redistimeseries.so" => "time series are built in",
        "rejson.so" => "JSON is built in",
        "redisbloom.so" => "Bloom filters and the other probabilistic types are built in",
        "redisearch.so" => "search commands are not available",
        _ => return None,
    })
}

/// The remark for an operator about an ignored directive.
fn consequence(name: &str, value: &str) -> Option<&'static str> {
    Some(match name {
        "loadmodule" => bundled_module(value)?,
        "acl-pubsub-default" if value.eq_ignore_ascii_case("allchannels") => {
            "add `allchannels` to each user that needs Pub/Sub"
        }
        "availability-zone" => "a zone has up to 63 letters, digits, '-', '_' and '.'",
        "daemonize" if flag(value) == Some(true) => "the server stays in the foreground",
        "logfile" if !value.is_empty() => "the log goes to standard error",
        "appendonly" | "appendfsync" | "save" => "persistence is controlled by `bootstrap-durability`",
        "databases" if value != "16" => "the number of databases is fixed at 16",
        _ => return None,
    })
}

/// Whether a name that is no setting is a directive of Redis.
pub(super) fn is_of_redis(name: &str) -> bool {
    // A mistyped `cluster-secret-file` must not be ignored.
    let is_of_family = || {
        IGNORED_FAMILIES.iter().any(|start| name.starts_with(start)) && Setting::similar_to(name).is_none()
    };
    TRANSLATED.contains(&name)
        || IGNORED.contains(&name)
        || name.ends_with("-cpulist")
        || refusal(name, "yes").is_some()
        || name != "durability"
            && RedisSetting::all().iter().flat_map(RedisSetting::names).any(|other| other == name)
        || is_of_family()
}

/// The directives of all sources, in the terms of Kvorum.
#[derive(Default)]
pub(super) struct Translation {
    /// The settings, in their order.
    pub(super) settings: Vec<(Setting, Directive)>,
    /// The last `port`, or the `tls-port` that stands for it.
    pub(super) port: Option<Directive>,
    /// Whether `cluster-enabled` is on.
    pub(super) is_cluster: bool,
    pub(super) users: Vec<UserLine>,
    /// The names that Redis was given for its data files.
    pub(super) data_files: Vec<String>,
    pub(super) warnings: Vec<String>,
}

pub(super) fn translate(directives: Vec<Directive>) -> Result<Translation, ConfigError> {
    let (mut done, mut tls_port, mut ignored) = (Translation::default(), None, Vec::new());
    let mut zone = None;
    let mut follower_reads = None;
    for mut directive in directives {
        if let Some(setting) = Setting::named(&directive.name) {
            if was_ignored(&directive.name, &directive.value)
                && let Err(why) = setting.set(&mut crate::settings::Config::default(), &directive.value)
            {
                done.warnings.push(directive.remark(format!("ignored: {why}")));
                continue;
            }
            // Redis has a line or a flag for each class of clients.
            if let Some((_, earlier)) =
                done.settings.iter().rfind(|(_, earlier)| earlier.name == directive.name)
                && directive.name == PER_CLASS
                && (directive.place.is_redis_conf() || matches!(directive.place, Place::Flag))
            {
                // Three classes of four words are all that counts.
                let mut limits = crate::settings::Config::default();
                setting.set(&mut limits, &earlier.value).map_err(|why| earlier.refused(why))?;
                directive.value.splice(..0, format!("{} ", limits.client_output_buffer_limit).into_bytes());
            }
            done.settings.push((setting, directive));
            continue;
        }
        let (name, value) = (directive.name.clone(), String::from_utf8_lossy(&directive.value).into_owned());
        if let Some(why) = refusal(&name, &value) {
            return Err(directive.refused(why));
        }
        match name.as_str() {
            "user" => done.users.push(user_line(&directive)?),
            "availability-zone" if value.is_empty() || kvorum_cluster::is_zone(&value) => {
                zone = Some(directive)
            }
            "replica-serve-stale-data" | "slave-serve-stale-data" => {
                let is_stale = flag(&value).ok_or_else(|| directive.refused("expected yes or no"))?;
                let mode = if is_stale { "fresh" } else { "linearizable" };
                follower_reads = Some(Directive { value: mode.into(), ..directive });
            }
            "port" => done.port = Some(directive),
            "tls-port" => tls_port = (value != "0").then_some(directive),
            "cluster-enabled" => {
                done.is_cluster = flag(&value).ok_or_else(|| directive.refused("expected yes or no"))?
            }
            _ if !is_of_redis(&name) => {
                return Err(ConfigError(format!("{}: {}", directive.place, unknown(&name))));
            }
            _ if ignored.contains(&name) && name != "loadmodule" => {}
            _ => {
                if ["dbfilename", "appendfilename", "appenddirname"].contains(&name.as_str())
                    && !value.is_empty()
                {
                    done.data_files.push(value.clone());
                }
                let warning =
                    consequence(&name, &value).map(|what| directive.remark(format!("ignored: {what}")));
                done.warnings.extend(warning);
                if !ignored.contains(&name) {
                    ignored.push(name);
                }
            }
        }
    }
    // These come first, so that Kvorum's own settings override them.
    done.settings.splice(..0, Setting::named("follower-reads").zip(follower_reads));
    done.settings.splice(..0, Setting::named("zone").zip(zone));
    match (done.port.as_ref().filter(|port| port.value == b"0"), tls_port) {
        (Some(_), Some(tls_port)) => {
            let tls = Directive { name: "tls".to_owned(), value: b"required".to_vec(), place: Place::Flag };
            done.settings.splice(..0, Setting::named("tls").map(|setting| (setting, tls)));
            done.port = Some(tls_port);
        }
        (Some(port), None) => {
            return Err(
                port.refused("TCP cannot be disabled; set a port, and restrict access with `bind 127.0.0.1`")
            );
        }
        (None, Some(tls_port)) => {
            let why = "a separate TLS port is not supported; add `port 0` for TLS only, or use `tls \
                       optional` to accept both on `port`";
            return Err(tls_port.refused(why));
        }
        (None, None) => {}
    }
    if !ignored.is_empty() {
        done.warnings
            .push(format!("these Redis settings do not apply and are ignored: {}", ignored.join(", ")));
    }
    Ok(done)
}

fn user_line(directive: &Directive) -> Result<UserLine, ConfigError> {
    if !directive.place.is_redis_conf() {
        return Err(directive.refused("define users in a redis.conf or in `aclfile`"));
    }
    let mut words =
        kvorum_resp::split_words(&directive.value).map_err(|_| directive.refused("unclosed quote"))?;
    words.insert(0, b"user".to_vec());
    Ok(UserLine { place: directive.place.to_string(), words })
}
