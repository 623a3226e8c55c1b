//! The directives of redis-server that are no settings of Kvorum: they are translated, ignored with a warning, or refused.
//!
//! Contract: a directive is refused when a server without it would be less protected, or would hold other data than its operator believes.

use super::{ConfigError, Directive, Place};
use crate::settings::name::{Setting, unknown};
use crate::settings::redis::RedisSetting;
use crate::values::spelling::flag;

/// The port of a Redis that has no `port`.
pub(super) const DEFAULT_PORT: u16 = 6379;

/// Directives that [`translate`] turns into settings.
const TRANSLATED: [&str; 4] = ["cluster-enabled", "include", "port", "tls-port"];

/// Directives without a meaning here, in addition to those that CONFIG knows.
const IGNORED: [&str; 24] = [
    "always-show-logo",
    "appenddirname",
    "appendfilename",
    "availability-zone",
    "bind-source-addr",
    "dbfilename",
    "disable-thp",
    "dual-channel-replication-enabled",
    "enable-protected-configs",
    "extended-redis-compatibility",
    "hide-user-data-from-log",
    "ignore-warnings",
    "locale-collate",
    "logfile",
    "lua-replicate-commands",
    "max-new-tls-connections-per-cycle",
    "pidfile",
    "primaryauth",
    "primaryuser",
    "rdbchecksum",
    "set-proc-title",
    "socket-mark-id",
    "tcp-backlog",
    "unixsocketgroup",
];

/// Beginnings of such directives. Each version of Redis and Valkey adds some.
const IGNORED_FAMILIES: [&str; 10] = [
    "active-defrag-",
    "aof-",
    "cluster-",
    "io-threads",
    "lazyfree-",
    "rdb-",
    "repl-",
    "replica-",
    "slave-",
    "syslog-",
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
        "user" => "inline users are not supported; move these lines to a file, and set `aclfile` to its path",
        "sentinel" => {
            "a sentinel.conf is not needed, because each server serves Sentinel clients on its \
             `sentinel-port`"
        }
        "loadmodule" => "Kvorum cannot load modules, so their commands would be missing",
        "tls-key-file-pass" if !value.is_empty() => "encrypted private keys are not supported",
        "tls-cluster" | "tls-replication" if flag(value) != Some(false) => {
            "set `cluster-secret-file` instead to enable TLS between servers"
        }
        "min-replicas-to-write" | "min-slaves-to-write" if value != "0" => {
            "a write always needs a majority of the replicas; remove this directive, and form a cluster \
             with `seeds`"
        }
        _ => return None,
    })
}

/// The remark for an operator about an ignored directive.
fn consequence(name: &str, value: &str) -> Option<&'static str> {
    Some(match name {
        "daemonize" if flag(value) == Some(true) => "the server stays in the foreground",
        "logfile" if !value.is_empty() => "the log goes to standard error",
        "appendonly" | "appendfsync" | "save" => "persistence is controlled by `bootstrap-durability`",
        "databases" if value != "16" => "standalone mode has 16 databases, and cluster mode has one",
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
    pub(super) warnings: Vec<String>,
}

pub(super) fn translate(directives: Vec<Directive>) -> Result<Translation, ConfigError> {
    let (mut done, mut tls_port, mut ignored) = (Translation::default(), None, Vec::new());
    for mut directive in directives {
        if let Some(setting) = Setting::named(&directive.name) {
            // Redis has a line for each class of clients.
            if let Some((_, earlier)) =
                done.settings.iter().rfind(|(_, earlier)| earlier.name == directive.name)
                && directive.name == "client-output-buffer-limit"
                && directive.place.is_redis_conf()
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
            "port" => done.port = Some(directive),
            "tls-port" => tls_port = (value != "0").then_some(directive),
            "cluster-enabled" => {
                done.is_cluster = flag(&value).ok_or_else(|| directive.refused("expected yes or no"))?
            }
            _ if !is_of_redis(&name) => {
                return Err(ConfigError(format!("{}: {}", directive.place, unknown(&name))));
            }
            _ if ignored.contains(&name) => {}
            _ => {
                let warning =
                    consequence(&name, &value).map(|what| directive.remark(format!("ignored: {what}")));
                done.warnings.extend(warning);
                ignored.push(name);
            }
        }
    }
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
