//! One client of the Sentinel port, without IO: bytes of requests in, replies and events out.
//!
//! The data port's [`crate::command::session::Session`] handles commands about the connection (AUTH, HELLO, CLIENT …), and keeps
//! the protocol and the name. This module handles subscriptions, and leaves SENTINEL to the [`Masters`].

use super::replies::{self, Summary};
use super::table::table;
use crate::client::Client;
use crate::command::role::Role;
use crate::command::session::{self, Action};
use crate::command::{Next, not_for_subscribers};
use crate::port::{Port, PortContext};
use crate::stats::notices::Notice;
use kvorum_cluster::ShardId;
use kvorum_keyspace::command::{help, introspect};
use kvorum_keyspace::{Args, Command, Error, Flags, Outcome, Sink, glob};
use kvorum_replica::LeaderTransferError;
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

pub const NO_SUCH_MASTER: Error = Error::new("ERR No such master with that name");

/// What a port without a password has beside SENTINEL and COMMAND. None of these shows or disturbs another client.
const PUBLIC_COMMANDS: &str = "auth hello info ping quit reset role subscribe psubscribe unsubscribe punsubscribe \
    client|caching client|getname client|id client|no-evict client|no-touch client|setinfo client|setname client|tracking";

/// What a Sentinel port monitors: the shards of a server, or a proxy itself.
pub trait Masters {
    fn port(&self) -> &Port;
    fn summaries(&self) -> Vec<Summary>;
    /// The sections of INFO that `args` asks for, without the one of the name `sentinel`.
    fn info(&self, args: Args<'_>) -> String;
    /// Whether there are masters, and none has this name.
    fn is_misnamed(&self, name: &[u8]) -> bool;
    /// Runs a subcommand of SENTINEL.
    fn run(&self, command: &Command, args: Args<'_>, out: &mut RespSink) -> Result<Step, Error>;
}

/// How a connection continues.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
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
pub struct Session {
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
    pub fn new(client: Arc<Client>, port: &Port, role: Arc<dyn Role>) -> Session {
        client.uses_sentinel_port.set(true);
        Session {
            decoder: RequestDecoder::default(),
            inner: session::Session::new(Arc::clone(&client), port, role),
            client,
            channels: BTreeSet::new(),
            patterns: BTreeSet::new(),
            finished: false,
            commands: 0,
        }
    }

    /// The decoder, which takes the bytes from the client.
    pub fn decoder(&mut self) -> &mut RequestDecoder {
        &mut self.decoder
    }

    /// Whether the undecoded bytes are more than a request may have.
    pub fn is_flooded(&self) -> bool {
        self.decoder.cost() > REQUEST_BYTES
    }

    /// Whether the client has subscriptions.
    pub fn is_subscriber(&self) -> bool {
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
    pub fn turn(&mut self, around: &dyn Masters, out: &mut RespSink) -> Step {
        if self.finished {
            return Step::Close;
        }
        let mut decoder = std::mem::take(&mut self.decoder);
        let mut step = Step::Again;
        for _ in 0..TURN_REQUESTS {
            let limits = RequestLimits {
                bulk_bytes: REQUEST_BYTES as u64,
                unauthenticated: self.inner.lacks_password(around.port()),
            };
            step = match decoder.next(limits) {
                Ok(Some(args)) => {
                    let mark = out.bytes().len();
                    self.inner.begin();
                    let step = self.on_request(&args, around, out);
                    if let Some(error) = out.bytes().get(mark..).and_then(|reply| reply.strip_prefix(b"-")) {
                        self.report_failed_login(&args, error, around.port());
                    }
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

    fn on_request(&mut self, args: Args<'_>, around: &dyn Masters, out: &mut RespSink) -> Step {
        out.set_protocol(self.client.protocol());
        let command = match self.inner.admit(table(), args, around.port()) {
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

    /// Libraries only say that no Sentinel is reachable. Health checks and probes get such errors too, but not for these commands.
    fn report_failed_login(&self, args: Args<'_>, error: &[u8], port: &Port) {
        const COMMANDS: [&[u8]; 5] = [b"auth", b"hello", b"sentinel", b"subscribe", b"psubscribe"];
        const CODES: [&[u8]; 4] = [b"NOAUTH", b"WRONGPASS", b"NOPERM", b"ERR AUTH"];
        if COMMANDS.iter().any(|name| name.eq_ignore_ascii_case(args[0]))
            && let Some(code) = CODES.into_iter().find(|code| error.starts_with(code))
        {
            self.inner.report_with(Notice::SentinelLogin, &[b" error=", code].concat(), port);
        }
    }

    fn report_unknown_master(&self, command: &Command, args: Args<'_>, around: &dyn Masters) {
        let discovers = matches!(
            command.subname(),
            "get-master-addr-by-name" | "master" | "replicas" | "sentinels" | "slaves"
        );
        if discovers && around.is_misnamed(args[2]) {
            self.inner.report_with(Notice::SentinelName, &[b" master=", args[2]].concat(), around.port());
        }
    }

    fn run(
        &mut self,
        command: &'static Command,
        args: Args<'_>,
        around: &dyn Masters,
        out: &mut RespSink,
    ) -> Result<Step, Error> {
        self.client.update(|profile| profile.command = command.name);
        let silenced = self.is_subscriber() && self.client.protocol() == Protocol::Resp2;
        if silenced && !command.flags.has(Flags::FOR_SUBSCRIBERS) {
            return Err(not_for_subscribers(command));
        }
        let is_public = around.port().role.is_public();
        if is_public
            && !matches!(command.container(), "sentinel" | "command")
            && !PUBLIC_COMMANDS.split(' ').any(|name| name == command.name)
        {
            return Err(Error::new("ERR The Sentinel port of a proxy does not have this command"));
        }
        self.commands += 1;
        match command.name {
            "auth" if is_public => out.ok(),
            "ping" if silenced => {
                if args.len() > 2 {
                    return Err(Error::wrong_arity("ping"));
                }
                out.array(2);
                out.bulk(b"pong");
                out.bulk(args.get(1).copied().unwrap_or_default());
            }
            "hello" => {
                let args = if is_public { without_login(args) } else { args.to_vec() };
                self.inner.greet(&args, around.port(), ("sentinel", None), out)?;
            }
            "info" => {
                let own = replies::info(&around.summaries());
                out.bulk(with_sentinel_section(around.info(args), args, &own).as_bytes());
            }
            "role" => role(&around.summaries(), out),
            "reset" => {
                self.channels.clear();
                self.patterns.clear();
                self.record_subscriptions();
                self.inner.reset(around.port());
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
                let users = around.port().server.users.all();
                out.array(users.len());
                users.keys().for_each(|name| out.bulk(name));
            }
            _ if command.container() == "acl" => return Err(Error::SYNTAX),
            _ if command.container() == "command" => introspect::command(table(), args, out)?,
            "sentinel|help" => {
                table().lookup(args[0]).into_iter().for_each(|container| help::write(container, out))
            }
            _ if command.container() == "sentinel" => {
                if !is_public {
                    crate::executor::audit(&self.client, command, args);
                }
                self.report_unknown_master(command, args, around);
                return around.run(command, args, out);
            }
            // There are no keys to track, but see `adaptations::TRACKING_ON_SENTINEL`.
            "client|tracking" | "client|caching" => out.ok(),
            // This port has no commands that could be held or unblocked.
            "client|pause" | "client|unpause" | "client|unblock" => {
                let name = command.subname().to_ascii_uppercase();
                return Err(Error::owned(format!("ERR CLIENT {name} is not supported by a Sentinel")));
            }
            _ => {
                let context = PortContext { port: around.port(), replica: None };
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

    /// Writes an event if the client subscribed to it.
    pub fn on_event(&self, channel: &str, payload: &str, out: &mut RespSink) {
        out.set_protocol(self.client.protocol());
        let (channel, payload) = (channel.as_bytes(), payload.as_bytes());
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
    pub fn shutdown_withdrawn(&self, out: &mut RespSink) {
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
    pub fn failed_over<R>(&self, outcome: Result<R, LeaderTransferError>, out: &mut RespSink) {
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

/// The arguments of HELLO without its option AUTH.
fn without_login<'a>(args: Args<'a>) -> Vec<&'a [u8]> {
    let (head, mut options) = args.split_at(args.len().min(2));
    let mut kept = head.to_vec();
    loop {
        match options {
            [option, _, _, rest @ ..] if option.eq_ignore_ascii_case(b"auth") => options = rest,
            [option, value, rest @ ..] => {
                kept.extend([option, value]);
                options = rest;
            }
            rest => return [&kept, rest].concat(),
        }
    }
}

fn role(masters: &[Summary], out: &mut RespSink) {
    out.array(2);
    out.bulk(b"sentinel");
    out.array(masters.len());
    for master in masters {
        out.bulk(master.name.as_bytes());
    }
}

/// Appends the section `sentinel` with these fields, if INFO asks for it.
fn with_sentinel_section(mut text: String, args: Args<'_>, fields: &str) -> String {
    if asks_for_section(args, "sentinel") {
        if !text.is_empty() {
            text.push_str("\r\n");
        }
        text.push_str("# Sentinel\r\n");
        text.push_str(fields);
    }
    text
}

/// Whether INFO with these arguments shows a section that it shows by default.
pub fn asks_for_section(args: Args<'_>, section: &str) -> bool {
    let names = [section, "all", "everything", "default"];
    args.len() == 1
        || args[1..].iter().any(|arg| names.iter().any(|name| arg.eq_ignore_ascii_case(name.as_bytes())))
}
