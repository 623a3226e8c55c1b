//! SENTINEL on a server, where each shard is a master.

use super::replies;
use super::scene::{Master, SentinelView, Tunables};
use kvorum_connection::command::integer;
use kvorum_connection::port::Port;
use kvorum_connection::sentinel::replies::Summary;
use kvorum_connection::sentinel::session::{Masters, NO_SUCH_MASTER, Step};
use kvorum_keyspace::{Args, Command, Error, Outcome, Sink, glob};
use kvorum_resp::RespSink;

/// The state that a session reads to answer requests.
pub(super) struct Surroundings<'a> {
    pub(super) port: &'a Port,
    /// The 40 hex digits that identify this server.
    pub(super) id: &'a str,
    /// The port number that clients know, if it is a different one.
    pub(super) announced_port: Option<u16>,
    pub(super) tunables: &'a Tunables,
    /// This server's current view of the cluster; `None` while it belongs to no cluster.
    pub(super) scene: &'a dyn Fn() -> Option<SentinelView>,
    /// Sends an event about a client's change to the subscribers of this server: the master, the event's name, and its payload.
    pub(super) publish: &'a dyn Fn(Master<'_>, &str, String),
}

impl Masters for Surroundings<'_> {
    fn port(&self) -> &Port {
        self.port
    }

    fn info(&self, args: Args<'_>) -> String {
        crate::command::diagnostics::info::of_sentinel(args, self.port)
    }

    fn summaries(&self) -> Vec<Summary> {
        (self.scene)().iter().flat_map(SentinelView::masters).map(replies::summary).collect()
    }

    fn is_misnamed(&self, name: &[u8]) -> bool {
        (self.scene)().is_some_and(|scene| scene.master(name).is_none())
    }

    fn run(&self, command: &Command, args: Args<'_>, out: &mut RespSink) -> Result<Step, Error> {
        let scene = (self.scene)();
        let scene = scene.as_ref();
        let master = |name: &[u8]| scene.and_then(|scene| scene.master(name)).ok_or(NO_SUCH_MASTER);
        let tunables = self.tunables;
        match command.subname() {
            "masters" => {
                let masters: Vec<Master<'_>> =
                    scene.map(|scene| scene.masters().collect()).unwrap_or_default();
                out.array(masters.len());
                masters.into_iter().for_each(|master| replies::master(master, tunables, out));
            }
            "master" => replies::master(master(args[2])?, tunables, out),
            "replicas" | "slaves" => {
                let master = master(args[2])?;
                out.array(master.slaves().count());
                master.slaves().for_each(|replica| replies::replica(master, replica, tunables, out));
            }
            "sentinels" => {
                let master = master(args[2])?;
                let others: Vec<_> = master.scene.other_sentinels().collect();
                out.array(others.len());
                for (server, peer) in others {
                    replies::sentinel(master, server, peer, tunables, out);
                }
            }
            "get-master-addr-by-name" => {
                kvorum_connection::sentinel::replies::address(
                    master(args[2]).ok().and_then(|master| master.reliable_address()),
                    out,
                );
            }
            "is-master-down-by-addr" => is_master_down(args, scene, out)?,
            "ckquorum" => check_quorum(master(args[2])?, out)?,
            "failover" => {
                let master = master(args[2])?;
                if master.scene.transferred.contains(&master.shard.id) {
                    return Err(Error::new("INPROG Failover already in progress"));
                }
                return Ok(Step::Failover(master.shard.id));
            }
            "monitor" => return monitor(args, scene),
            "remove" => {
                let name = master(args[2])?.name();
                return Err(Error::owned(format!(
                    "ERR SENTINEL REMOVE is not supported: {name} is a shard of this cluster and always monitored"
                )));
            }
            "set" => {
                let master = master(args[2])?;
                let mut changes = Changes::default();
                let outcome = set(args, master, tunables, &mut changes);
                // If an option is refused, the ones before it still take effect.
                for (option, value) in changes.0 {
                    let (host, port) = master.address();
                    let payload = format!("master {} {host} {port} {option} {value}", master.name());
                    (self.publish)(master, "+set", payload);
                }
                outcome?;
                out.ok();
            }
            "reset" => {
                let masters = scene.into_iter().flat_map(SentinelView::masters);
                let matching =
                    masters.filter(|master| glob::matches(args[2], master.name().as_bytes(), true));
                out.count(matching.count());
            }
            "config" => crate::sentinel::config::run(args, self, out)?,
            // There is no separate configuration file for Sentinel.
            "flushconfig" => out.ok(),
            "info-cache" => info_cache(args, scene, out),
            "myid" => out.bulk(self.id.as_bytes()),
            "pending-scripts" => out.array(0),
            "simulate-failure" => simulate_failure(args, out)?,
            "debug" => debug(args, scene, out)?,
            _ => return Err(Error::unknown_subcommand("sentinel", args[1])),
        }
        Ok(Step::Again)
    }
}

/// SENTINEL IS-MASTER-DOWN-BY-ADDR ip port epoch runid. Raft elects the leaders, so this never returns a vote.
fn is_master_down(args: Args<'_>, scene: Option<&SentinelView>, out: &mut RespSink) -> Outcome {
    let (port, _epoch) = (integer(args[3])?, integer(args[4])?);
    let is_there = |master: &Master<'_>| {
        let (host, its_port) = master.address();
        host.as_bytes() == args[2] && i64::from(its_port) == port
    };
    let found = scene.into_iter().flat_map(SentinelView::masters).find(is_there);
    out.array(3);
    out.int(i64::from(found.is_some_and(|master| master.is_subjectively_down())));
    out.bulk(b"*");
    out.int(0);
    Ok(())
}

fn check_quorum(master: Master<'_>, out: &mut RespSink) -> Outcome {
    let (usable, quorum) = (master.scene.usable(), master.scene.quorum());
    if usable < quorum {
        // The quorum is the majority, so it is not reached either.
        return Err(Error::owned(format!(
            "NOQUORUM {usable} usable Sentinels. Not enough available Sentinels to reach the specified quorum for this master. \
             Not enough available Sentinels to reach the majority and authorize a failover"
        )));
    }
    kvorum_connection::sentinel::replies::quorum_reached(usable, out);
    Ok(())
}

/// SENTINEL MONITOR name ip port quorum: makes Redis's checks, then refuses.
fn monitor(args: Args<'_>, scene: Option<&SentinelView>) -> Result<Step, Error> {
    let number = |text: &[u8]| integer(text).ok();
    let quorum = number(args[5]).ok_or(Error::new("ERR Invalid quorum"))?;
    let port = number(args[4]).ok_or(Error::new("ERR Invalid port"))?;
    if quorum <= 0 {
        return Err(Error::new("ERR Quorum must be 1 or greater."));
    }
    if !(0..=65535).contains(&port) {
        return Err(Error::new("ERR Invalid port number"));
    }
    if scene.is_some_and(|scene| scene.master(args[2]).is_some()) {
        return Err(Error::new("ERR Duplicate master name."));
    }
    Err(Error::new(
        "ERR SENTINEL MONITOR is not supported: the masters are the shards of this cluster and always monitored",
    ))
}

/// The options that a SENTINEL SET changed, as the client wrote them, with their values. Each option is kept once, with
/// its last value. Otherwise a long request could create so many events that the subscribers' feed overflows.
#[derive(Default)]
struct Changes(Vec<(String, String)>);

impl Changes {
    fn note(&mut self, option: &[u8], value: &[u8]) {
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        self.0.retain(|(known, _)| !known.as_bytes().eq_ignore_ascii_case(option));
        let value = if option.eq_ignore_ascii_case(b"auth-pass") { "******".to_owned() } else { text(value) };
        self.0.push((text(option), value));
    }
}

/// SENTINEL SET name option value …
fn set(args: Args<'_>, master: Master<'_>, tunables: &Tunables, changes: &mut Changes) -> Outcome {
    let shard = master.shard.id;
    let mut options = &args[3..];
    while let [option, rest @ ..] = options {
        let name = option.to_ascii_lowercase();
        let unknown =
            || Error::quoting("ERR Unknown option or number of arguments for SENTINEL SET '", option, "'");
        let [value, more @ ..] = rest else { return Err(unknown()) };
        let invalid = || {
            let after = format!("' for SENTINEL SET '{}'", String::from_utf8_lossy(option));
            Error::quoting("ERR Invalid argument '", value, &after)
        };
        let number = || {
            let number = integer(value).ok().and_then(|number| u64::try_from(number).ok());
            number.filter(|number| *number > 0).ok_or_else(invalid)
        };
        match name.as_slice() {
            b"down-after-milliseconds" => {
                let number = number()?;
                tunables.set(shard, |tuned| tuned.down_after_ms = Some(number));
            }
            b"failover-timeout" => {
                let number = number()?;
                tunables.set(shard, |tuned| tuned.failover_timeout_ms = Some(number));
            }
            b"parallel-syncs" => {
                let number = number()?;
                tunables.set(shard, |tuned| tuned.parallel_syncs = Some(number));
            }
            b"quorum" => {
                let quorum = master.scene.quorum();
                if number()? != quorum as u64 {
                    return Err(Error::owned(format!(
                        "ERR the quorum is the majority of the servers, {quorum}, and cannot be changed"
                    )));
                }
            }
            b"notification-script" | b"client-reconfig-script" => {
                return Err(Error::new(
                    "ERR Reconfiguration of scripts path is denied for security reasons. Check the deny-scripts-reconfig \
                     configuration directive in your Sentinel configuration",
                ));
            }
            // Servers watch each other over their peer ports, which need no client password.
            b"auth-pass" | b"auth-user" => {}
            _ => return Err(unknown()),
        }
        changes.note(option, value);
        options = more;
    }
    Ok(())
}

/// SENTINEL INFO-CACHE name …: the cache is empty, because servers do not ask each other for INFO.
fn info_cache(args: Args<'_>, scene: Option<&SentinelView>, out: &mut RespSink) {
    let masters: Vec<Master<'_>> =
        args[2..].iter().filter_map(|name| scene.and_then(|scene| scene.master(name))).collect();
    out.map(masters.len());
    for master in masters {
        out.bulk(master.name().as_bytes());
        out.array(1 + master.slaves().count());
        for replica in std::iter::once(master.replica).chain(master.slaves()) {
            out.array(2);
            out.int(i64::try_from(master.scene.heard_ms(replica.server)).unwrap_or(i64::MAX));
            out.null();
        }
    }
}

/// SENTINEL SIMULATE-FAILURE flag …
fn simulate_failure(args: Args<'_>, out: &mut RespSink) -> Outcome {
    // Only the first flag is read: each possible value ends the command.
    match args[2].to_ascii_lowercase().as_slice() {
        b"help" => {
            out.array(2);
            out.bulk(b"crash-after-election");
            out.bulk(b"crash-after-promotion");
            Ok(())
        }
        b"crash-after-election" | b"crash-after-promotion" => Err(Error::new(
            "ERR SENTINEL SIMULATE-FAILURE is not supported: kill the process to test a failure",
        )),
        _ => Err(Error::new("ERR Unknown failure simulation specified")),
    }
}

/// SENTINEL DEBUG: Redis Sentinel's timers, with values where this server has something similar.
fn debug(args: Args<'_>, scene: Option<&SentinelView>, out: &mut RespSink) -> Outcome {
    if let Some(option) = args.get(2) {
        return Err(Error::quoting(
            "ERR Unknown option or number of arguments for SENTINEL DEBUG '",
            option,
            "'",
        ));
    }
    const SIGN_OF_LIFE_MS: u64 = 200;
    let silent_after_ms = scene.map_or(0, |scene| crate::sentinel::scene::millis(scene.silent_after));
    let rows = [
        ("INFO-PERIOD", SIGN_OF_LIFE_MS),
        ("PING-PERIOD", SIGN_OF_LIFE_MS),
        ("ASK-PERIOD", SIGN_OF_LIFE_MS),
        ("PUBLISH-PERIOD", SIGN_OF_LIFE_MS),
        ("DEFAULT-DOWN-AFTER", silent_after_ms),
        ("DEFAULT-FAILOVER-TIMEOUT", 180_000),
        ("TILT-TRIGGER", 0),
        ("TILT-PERIOD", 0),
        ("SLAVE-RECONF-TIMEOUT", 0),
        ("MIN-LINK-RECONNECT-PERIOD", 0),
        ("ELECTION-TIMEOUT", silent_after_ms),
        ("SCRIPT-MAX-RUNTIME", 0),
        ("SCRIPT-RETRY-DELAY", 0),
    ];
    out.map(rows.len());
    for (name, value) in rows {
        out.bulk(name.as_bytes());
        out.bulk(value.to_string().as_bytes());
    }
    Ok(())
}
