//! One client of the Sentinel port, without IO: bytes of requests in, replies and events out.
//!
//! The data port's [`crate::command::session::Session`] handles commands about the connection (AUTH, HELLO, CLIENT …), and keeps
//! the protocol and the name. This module handles subscriptions and SENTINEL.

use super::replies;
use super::scene::{Master, SentinelView, Tunables};
use super::table::table;
use crate::client::Client;
use crate::command::diagnostics::info;
use crate::command::session::{self, Action};
use crate::command::{Next, integer, not_for_subscribers};
use crate::port::{Port, PortContext};
use kvorum_cluster::ShardId;
use kvorum_keyspace::command::{help, introspect};
use kvorum_keyspace::{Args, Command, Error, Flags, Outcome, Sink, glob};
use kvorum_node::{LeaderTransferError, TimelineEvent};
use kvorum_resp::{Protocol, RequestDecoder, RequestLimits, RespSink};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The largest request. Clients of a Sentinel need only small ones.
pub(super) const REQUEST_BYTES: usize = 1 << 20;

/// Most subscriptions of a client, channels and patterns together.
const SUBSCRIPTIONS: usize = 1024;

/// Most bytes in the names of a client's subscriptions.
const SUBSCRIPTION_BYTES: usize = 256 * 1024;

/// The only channel that clients may publish to. Redis Sentinels announce themselves there.
const HELLO_CHANNEL: &[u8] = b"__sentinel__:hello";

const NO_SUCH_MASTER: Error = Error::new("ERR No such master with that name");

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

impl Surroundings<'_> {
    fn level(&self) -> u16 {
        (self.scene)().map_or(kvorum_cluster::BASE_LEVEL, |scene| scene.view.topology.level)
    }
}

/// How a connection continues.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// Read more bytes.
    Read,
    /// Call [`Session::turn`] again, because the buffer may hold further requests. Other tasks run first.
    Again,
    /// Transfer the leadership of this shard, and pass the result to [`Session::failed_over`], which writes the reply.
    Failover(ShardId),
    /// Wait until the port closes, or until a client cancels the shutdown.
    Shutdown,
    /// Close the connection when the client has read all replies.
    Close,
}

/// Most requests answered in one turn.
const TURN_REQUESTS: usize = 256;

/// The state of one client.
pub(super) struct Session {
    decoder: RequestDecoder,
    inner: session::Session,
    client: Arc<Client>,
    channels: BTreeSet<Vec<u8>>,
    patterns: BTreeSet<Vec<u8>>,
    finished: bool,
    /// Commands run since the last [`Session::take_commands`].
    commands: u64,
}

impl Session {
    /// The session of a newly accepted connection.
    pub(super) fn new(client: Arc<Client>, port: &Port) -> Session {
        client.uses_sentinel_port.set(true);
        Session {
            decoder: RequestDecoder::default(),
            inner: session::Session::new(Arc::clone(&client), port),
            client,
            channels: BTreeSet::new(),
            patterns: BTreeSet::new(),
            finished: false,
            commands: 0,
        }
    }

    /// The decoder, which takes the bytes from the client.
    pub(super) fn decoder(&mut self) -> &mut RequestDecoder {
        &mut self.decoder
    }

    /// Whether the undecoded bytes are more than a request may have.
    pub(super) fn is_flooded(&self) -> bool {
        self.decoder.cost() > REQUEST_BYTES
    }

    /// Whether the client has subscriptions.
    pub(super) fn is_subscriber(&self) -> bool {
        self.subscriptions() > 0
    }

    /// Takes the time for which the replies have to wait because of failed logins.
    pub(super) fn take_penalty(&mut self) -> std::time::Duration {
        std::mem::take(&mut self.inner.penalty)
    }

    /// The number of commands run since the last call.
    pub(super) fn take_commands(&mut self) -> u64 {
        std::mem::take(&mut self.commands)
    }

    fn subscriptions(&self) -> usize {
        self.channels.len() + self.patterns.len()
    }

    /// Answers the complete requests in the buffer.
    pub(super) fn turn(&mut self, around: &Surroundings<'_>, out: &mut RespSink) -> Step {
        if self.finished {
            return Step::Close;
        }
        let mut decoder = std::mem::take(&mut self.decoder);
        let mut step = Step::Again;
        for _ in 0..TURN_REQUESTS {
            let limits = RequestLimits {
                bulk_bytes: REQUEST_BYTES as u64,
                unauthenticated: self.inner.lacks_password(around.port),
            };
            step = match decoder.next(limits) {
                Ok(Some(args)) => {
                    let mark = out.bytes().len();
                    self.inner.begin();
                    let step = self.on_request(&args, around, out);
                    if self.inner.is_muted() {
                        out.mute_since(mark);
                    }
                    step
                }
                Ok(None) => Step::Read,
                Err(error) => {
                    out.error(error.text());
                    Step::Close
                }
            };
            if step != Step::Again || !self.inner.penalty.is_zero() {
                break;
            }
        }
        self.decoder = decoder;
        self.finished |= step == Step::Close;
        step
    }

    fn on_request(&mut self, args: Args<'_>, around: &Surroundings<'_>, out: &mut RespSink) -> Step {
        out.set_protocol(self.client.protocol());
        let command = match self.inner.admit(table(), args, around.port) {
            Ok(command) => Ok(command),
            Err(Action::Refuse { error, .. }) => Err(error),
            Err(_) => return Step::Close,
        };
        match command.and_then(|command| self.run(command, args, around, out)) {
            Ok(step) => step,
            Err(error) => {
                out.error(error.text());
                Step::Again
            }
        }
    }

    fn run(
        &mut self,
        command: &'static Command,
        args: Args<'_>,
        around: &Surroundings<'_>,
        out: &mut RespSink,
    ) -> Result<Step, Error> {
        self.client.update(|profile| profile.command = command.name);
        let silenced = self.is_subscriber() && self.client.protocol() == Protocol::Resp2;
        if silenced && !command.flags.has(Flags::FOR_SUBSCRIBERS) {
            return Err(not_for_subscribers(command));
        }
        self.commands += 1;
        match command.name {
            "ping" if silenced => {
                if args.len() > 2 {
                    return Err(Error::wrong_arity("ping"));
                }
                out.array(2);
                out.bulk(b"pong");
                out.bulk(args.get(1).copied().unwrap_or_default());
            }
            "hello" => self.inner.greet(args, around.port, around.level(), ("sentinel", None), out)?,
            "info" => {
                let own = replies::info((around.scene)().as_ref());
                out.bulk(info::of_sentinel(args, around.port, around.level(), &own).as_bytes());
            }
            "role" => role((around.scene)().as_ref(), out),
            "reset" => {
                self.channels.clear();
                self.patterns.clear();
                self.record_subscriptions();
                self.inner.reset(around.port);
                out.set_protocol(Protocol::Resp2);
                out.simple("RESET");
            }
            "subscribe" => self.subscribe(&args[1..], Kind::Channel, out)?,
            "psubscribe" => self.subscribe(&args[1..], Kind::Pattern, out)?,
            "unsubscribe" => self.unsubscribe(&args[1..], Kind::Channel, out),
            "punsubscribe" => self.unsubscribe(&args[1..], Kind::Pattern, out),
            "publish" => {
                if args[1] != HELLO_CHANNEL {
                    return Err(Error::new("ERR Only HELLO messages are accepted by Sentinel instances."));
                }
                // Servers know each other without these messages.
                out.int(1);
            }
            "acl|whoami" => out.bulk(self.client.login().name()),
            "acl|users" => {
                let users = around.port.server.users.all();
                out.array(users.len());
                users.keys().for_each(|name| out.bulk(name));
            }
            _ if command.container() == "acl" => return Err(Error::SYNTAX),
            _ if command.container() == "command" => introspect::command(table(), args, out)?,
            _ if command.container() == "sentinel" => {
                crate::executor::audit(&self.client, command, args);
                return self.sentinel(command, args, around, out);
            }
            // There are no keys to track, but see `adaptations::TRACKING_ON_SENTINEL`.
            "client|tracking" | "client|caching" => out.ok(),
            // This port has no commands that could be held or unblocked.
            "client|pause" | "client|unpause" | "client|unblock" => {
                let name = command.subname().to_ascii_uppercase();
                return Err(Error::owned(format!("ERR CLIENT {name} is not supported by a Sentinel")));
            }
            _ => {
                let context = PortContext { port: around.port, replica: None, node: None };
                return Ok(match self.inner.serve(command, args, context, out) {
                    Next::Close => Step::Close,
                    Next::Later(_) => Step::Shutdown,
                    Next::Continue | Next::Run(_) => Step::Again,
                });
            }
        }
        Ok(Step::Again)
    }

    fn subscribe(&mut self, names: Args<'_>, kind: Kind, out: &mut RespSink) -> Outcome {
        let bytes = |names: &BTreeSet<Vec<u8>>| names.iter().map(Vec::len).sum::<usize>();
        let asked: usize = names.iter().map(|name| name.len()).sum();
        let taken = bytes(&self.channels) + bytes(&self.patterns);
        if self.subscriptions() + names.len() > SUBSCRIPTIONS || taken + asked > SUBSCRIPTION_BYTES {
            return Err(Error::new("ERR too many subscriptions for one client"));
        }
        for name in names {
            self.names(kind).insert(name.to_vec());
            out.push(3);
            out.bulk(kind.subscribe());
            out.bulk(name);
            out.count(self.subscriptions());
        }
        self.record_subscriptions();
        Ok(())
    }

    fn unsubscribe(&mut self, names: Args<'_>, kind: Kind, out: &mut RespSink) {
        let all: Vec<Vec<u8>> = match names {
            [] => self.names(kind).iter().cloned().collect(),
            names => names.iter().map(|name| name.to_vec()).collect(),
        };
        if all.is_empty() {
            out.push(3);
            out.bulk(kind.unsubscribe());
            out.null();
            out.count(self.subscriptions());
        }
        for name in all {
            self.names(kind).remove(&name);
            out.push(3);
            out.bulk(kind.unsubscribe());
            out.bulk(&name);
            out.count(self.subscriptions());
        }
        self.record_subscriptions();
    }

    fn names(&mut self, kind: Kind) -> &mut BTreeSet<Vec<u8>> {
        match kind {
            Kind::Channel => &mut self.channels,
            Kind::Pattern => &mut self.patterns,
        }
    }

    /// Updates what CLIENT LIST shows.
    fn record_subscriptions(&self) {
        self.client.record_subscriptions(self.channels.len(), self.patterns.len());
    }

    pub(super) fn is_subscribed_to(&self, channel: &[u8]) -> bool {
        self.channels.contains(channel)
            || self.patterns.iter().any(|pattern| glob::matches(pattern, channel, false))
    }

    /// Writes an event if the client subscribed to it.
    pub(super) fn on_event(&self, event: &TimelineEvent, out: &mut RespSink) {
        out.set_protocol(self.client.protocol());
        let (channel, payload) = (event.event.as_bytes(), event.payload.as_bytes());
        if self.channels.contains(channel) {
            out.push(3);
            out.bulk(b"message");
            out.bulk(channel);
            out.bulk(payload);
        }
        for pattern in self.patterns.iter().filter(|pattern| glob::matches(pattern, channel, false)) {
            out.push(4);
            out.bulk(b"pmessage");
            out.bulk(pattern);
            out.bulk(channel);
            out.bulk(payload);
        }
    }

    /// Writes the reply to SHUTDOWN after a client cancelled the shutdown.
    pub(super) fn shutdown_withdrawn(&self, out: &mut RespSink) {
        out.set_protocol(self.client.protocol());
        out.error(b"ERR Errors trying to SHUTDOWN. Check logs.");
    }

    /// Writes the reply to a SENTINEL FAILOVER that was not started.
    pub(super) fn denied(&self, error: &Error, out: &mut RespSink) {
        if !self.inner.is_muted() {
            out.error(error.text());
        }
    }

    /// Writes the reply to SENTINEL FAILOVER.
    pub(super) fn failed_over<R>(&self, outcome: Result<R, LeaderTransferError>, out: &mut RespSink) {
        out.set_protocol(self.client.protocol());
        if self.inner.is_muted() {
            return;
        }
        match outcome {
            Ok(_) => out.ok(),
            Err(LeaderTransferError::InProgress) => out.error(b"INPROG Failover already in progress"),
            // An election is a failover in progress, too.
            Err(LeaderTransferError::NoLeader) => out.error(b"INPROG Failover already in progress"),
            Err(LeaderTransferError::NoTarget | LeaderTransferError::NotReady) => {
                out.error(b"NOGOODSLAVE No suitable replica to promote");
            }
            Err(LeaderTransferError::NoSuchShard) => out.error(NO_SUCH_MASTER.text()),
            Err(LeaderTransferError::Failed(why)) => {
                out.error(format!("ERR leadership transfer failed: {why}").as_bytes());
            }
        }
    }

    fn sentinel(
        &mut self,
        command: &Command,
        args: Args<'_>,
        around: &Surroundings<'_>,
        out: &mut RespSink,
    ) -> Result<Step, Error> {
        let scene = (around.scene)();
        let scene = scene.as_ref();
        let master = |name: &[u8]| scene.and_then(|scene| scene.master(name)).ok_or(NO_SUCH_MASTER);
        let tunables = around.tunables;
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
                match master(args[2]).ok().and_then(|master| master.reliable_address()) {
                    Some((host, port)) => {
                        out.array(2);
                        out.bulk(host.as_bytes());
                        out.bulk(port.to_string().as_bytes());
                    }
                    None => out.null_array(),
                }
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
                    (around.publish)(master, "+set", payload);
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
            "config" => super::config::run(args, around, out)?,
            // There is no separate configuration file for Sentinel.
            "flushconfig" => out.ok(),
            "info-cache" => info_cache(args, scene, out),
            "myid" => out.bulk(around.id.as_bytes()),
            "pending-scripts" => out.array(0),
            "simulate-failure" => simulate_failure(args, out)?,
            "debug" => debug(args, scene, out)?,
            "help" => table().lookup(args[0]).into_iter().for_each(|container| help::write(container, out)),
            _ => return Err(Error::unknown_subcommand("sentinel", args[1])),
        }
        Ok(Step::Again)
    }
}

#[derive(Clone, Copy)]
enum Kind {
    Channel,
    Pattern,
}

impl Kind {
    fn subscribe(self) -> &'static [u8] {
        match self {
            Kind::Channel => b"subscribe",
            Kind::Pattern => b"psubscribe",
        }
    }

    fn unsubscribe(self) -> &'static [u8] {
        match self {
            Kind::Channel => b"unsubscribe",
            Kind::Pattern => b"punsubscribe",
        }
    }
}

fn role(scene: Option<&SentinelView>, out: &mut RespSink) {
    let names: Vec<String> =
        scene.into_iter().flat_map(SentinelView::masters).map(|master| master.name()).collect();
    out.array(2);
    out.bulk(b"sentinel");
    out.array(names.len());
    names.iter().for_each(|name| out.bulk(name.as_bytes()));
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
    out.simple(&format!("OK {usable} usable Sentinels. Quorum and failover authorization can be reached"));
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
    let silent_after_ms = scene.map_or(0, |scene| super::scene::millis(scene.silent_after));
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
