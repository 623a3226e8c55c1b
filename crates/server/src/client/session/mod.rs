//! One client's session, without IO: what the client has set on its connection, and what may run there.
//!
//! Contract: [`Session::on_request`] decides what to do with a request. If it is a command of this crate, [`Session::serve`] runs it. Commands
//! that show the data or the cluster must run after everything before them has been answered ([`Action::Serve`]'s `in_order`).
//!
//! Left out: users (there is one, `default`).

#[cfg(test)]
mod tests;

use crate::client::Client;
use crate::client::watches::Watches;
use crate::command::{
    self, Call, DEBUG_NOT_ALLOWED, Next, is_in_order, not_for_subscribers, refused_in_multi,
};
use crate::port::{Port, PortContext};
use crate::resp::{Protocol, RespSink};
use kvorum_keyspace::command::Table;
use kvorum_keyspace::{Args, Command, Error, Flags, Outcome, Run, Sink, unknown_command};
use std::sync::Arc;

const NO_AUTH: Error = Error::new("NOAUTH Authentication required.");
/// Such an EXEC ends the transaction, like any other that is refused.
const EXEC_ARITY: Error =
    Error::new("EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command");
const WRONG_PASSWORD: Error = Error::new("WRONGPASS invalid username-password pair or user is disabled.");
/// Redis treats monitors as a kind of replica.
const MONITOR_ON_KEYSPACE: Error = Error::new("ERR Replica can't interact with the keyspace");

/// The state of one client.
#[derive(Debug)]
pub(crate) struct Session {
    /// Whether the client gave the password, or connected while none was required.
    pub(crate) authenticated: bool,
    pub(crate) replies: Replies,
    /// Whether the client has to be disconnected, because too many others have the name that it chose.
    refused: bool,
    /// Whether the client wants no reply to the current request.
    pub(crate) muted: bool,
    /// The commands since MULTI.
    pub(crate) multi: Option<Multi>,
    /// The keys that the next EXEC depends on.
    pub(crate) watches: Watches,
    pub(crate) client: Arc<Client>,
}

/// The commands that wait for EXEC.
#[derive(Debug, Default)]
pub(crate) struct Multi {
    pub(crate) commands: Vec<(&'static Command, Vec<Vec<u8>>)>,
    /// Their memory.
    pub(crate) bytes: usize,
    /// One of them was refused, so that EXEC runs none.
    pub(crate) failed: bool,
}

/// CLIENT REPLY.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Replies {
    On,
    Off,
    /// Off for the next request only.
    SkipNext,
}

/// How to handle a request.
#[derive(Debug)]
pub(crate) enum Action {
    /// Run it as a keyspace command.
    Run(&'static Command),
    /// Let [`Session::serve`] answer it.
    Serve {
        /// The command, or its subcommand.
        command: &'static Command,
        /// Whether everything before it must have been answered.
        in_order: bool,
    },
    /// Keep it for EXEC.
    Queue(&'static Command),
    /// Answer it with an error.
    Refuse {
        /// The command, if the command table has it.
        command: Option<&'static Command>,
        /// The error.
        error: Error,
    },
    /// Close the connection without a reply, because it does not come from a Redis client.
    Close,
}

impl Session {
    /// The session of a newly accepted connection.
    pub(crate) fn new(client: Arc<Client>, port: &Port) -> Session {
        Session {
            authenticated: !port.settings.requirepass.is_set(),
            replies: Replies::On,
            refused: false,
            muted: false,
            multi: None,
            watches: Watches::default(),
            client,
        }
    }

    /// Whether the client wants no reply to the current request.
    pub(crate) fn is_muted(&self) -> bool {
        self.muted
    }

    /// Whether the client wants an error reply to a malformed request.
    pub(crate) fn wants_replies(&self) -> bool {
        self.replies == Replies::On
    }

    /// Begins a request, and determines whether the client wants its reply.
    pub(crate) fn begin(&mut self) {
        self.muted = match self.replies {
            Replies::On => false,
            Replies::Off => true,
            Replies::SkipNext => {
                self.replies = Replies::On;
                true
            }
        };
    }

    /// Continues a request that was held. `muted` is what [`begin`](Session::begin) determined before.
    pub(crate) fn resume(&mut self, muted: bool) {
        self.muted = muted;
    }

    /// Whether the client has to give the password before any other command. A client that connected while no password
    /// was required need not give one later, and no client needs one while none is required.
    pub(crate) fn lacks_password(&self, port: &Port) -> bool {
        !self.authenticated && port.settings.requirepass.is_set()
    }

    /// The first step of every request, on every kind of port: finds its command in the port's table, and checks its arguments and the
    /// client's password. `args` is not empty. Fails with [`Action::Refuse`] or [`Action::Close`].
    #[inline]
    pub(crate) fn admit(
        &self,
        table: &Table,
        args: Args<'_>,
        port: &Port,
    ) -> Result<&'static Command, Action> {
        // A browser that was tricked into connecting sends these words. Redis looks for the same ones.
        if args[0].eq_ignore_ascii_case(b"post") || args[0].eq_ignore_ascii_case(b"host:") {
            return Err(Action::Close);
        }
        let found = table.lookup(args[0]).ok_or_else(|| unknown_command(args));
        let (top, command) = found
            .and_then(|top| Ok((top, top.resolve(args)?)))
            .map_err(|error| Action::Refuse { command: None, error })?;
        let error = match command.check_arity(args) {
            Err(_) if command.flags.has(Flags::RUNS_TRANSACTION) => EXEC_ARITY,
            Err(error) => error,
            Ok(()) if self.lacks_password(port) && !command.flags.has(Flags::NO_AUTH) => NO_AUTH,
            Ok(())
                if top.flags.has(Flags::PROTECTED)
                    && !port.settings.start.enable_debug_command.allows(self.client.is_local()) =>
            {
                DEBUG_NOT_ALLOWED
            }
            Ok(()) => return Ok(command),
        };
        Err(Action::Refuse { command: Some(command), error })
    }

    /// Decides what to do with a request on a data port. `args` is not empty.
    pub(crate) fn on_request(&self, args: Args<'_>, port: &Port) -> Action {
        let command = match self.admit(command::table(), args, port) {
            Ok(command) => command,
            Err(refusal) => return refusal,
        };
        if self.client.monitors.is_on() && matches!(command.run, Run::Read(_) | Run::Write(_)) {
            return Action::Refuse { command: Some(command), error: MONITOR_ON_KEYSPACE };
        }
        if self.client.is_subscriber()
            && self.client.protocol() == Protocol::Resp2
            && !command.flags.has(Flags::FOR_SUBSCRIBERS)
        {
            return Action::Refuse { command: Some(command), error: not_for_subscribers(command) };
        }
        if self.multi.is_some() && !command.flags.has(Flags::RUNS_IN_MULTI) {
            return match refused_in_multi(command) {
                Some(error) => Action::Refuse { command: Some(command), error },
                None => Action::Queue(command),
            };
        }
        match command.run {
            Run::Read(_) | Run::Write(_) => Action::Run(command),
            Run::Server(_) | Run::Container => {
                // EXEC needs the results of WATCH, and may run commands that need their order.
                let is_exec = command.flags.has(Flags::RUNS_TRANSACTION);
                let in_order =
                    is_in_order(command) || is_exec && (!self.watches.is_empty() || self.queues_in_order());
                Action::Serve { command, in_order }
            }
        }
    }

    /// Whether a command that waits for EXEC must run after the replies to all earlier requests.
    fn queues_in_order(&self) -> bool {
        let queued = self.multi.iter().flat_map(|multi| &multi.commands);
        queued.map(|(command, _)| command).any(|command| is_in_order(command))
    }

    /// The command that decides whether a request has to wait: for EXEC, a write among the commands that it runs.
    pub(crate) fn heaviest(&self, command: &'static Command) -> &'static Command {
        let queued = self
            .multi
            .iter()
            .filter(|_| command.flags.has(Flags::RUNS_TRANSACTION))
            .flat_map(|multi| &multi.commands);
        queued.map(|(queued, _)| *queued).find(|queued| crate::port::pause::writes(queued)).unwrap_or(command)
    }

    /// Keeps a command for EXEC.
    pub(crate) fn queue(&mut self, command: &'static Command, args: Args<'_>) {
        if let Some(multi) = &mut self.multi {
            /// Memory of an argument beside its bytes, and of a command beside its arguments.
            const OVERHEAD_BYTES: usize = 32;
            multi.bytes += OVERHEAD_BYTES + args.iter().map(|arg| OVERHEAD_BYTES + arg.len()).sum::<usize>();
            multi.commands.push((command, args.iter().map(|arg| arg.to_vec()).collect()));
        }
    }

    /// A request was refused. If it came after MULTI, EXEC runs nothing.
    pub(crate) fn record_refusal(&mut self, command: Option<&'static Command>) {
        if command.is_some_and(|command| command.flags.has(Flags::RUNS_TRANSACTION)) {
            self.multi = None;
            self.forget_watched();
            return;
        }
        // MULTI and WATCH answer errors there without consequences.
        let is_harmless = command.is_some_and(|command| {
            command.flags.has(Flags::BEGINS_TRANSACTION) || command.flags.has(Flags::WATCHES)
        });
        if let Some(multi) = self.multi.as_mut().filter(|_| !is_harmless) {
            multi.failed = true;
            multi.commands = Vec::new();
        }
    }

    pub(crate) fn forget_watched(&mut self) {
        self.watches = Watches::default();
    }

    /// Runs a command that the session answers. It writes one reply to `out`, unless the reply takes time (see
    /// [`Next`]) or CLIENT REPLY suppresses it.
    pub(crate) fn serve(
        &mut self,
        command: &'static Command,
        args: Args<'_>,
        place: PortContext<'_>,
        out: &mut RespSink,
    ) -> Next {
        match command::run(Call { session: self, command, args, place, out }) {
            Ok(next) => next,
            Err(error) => {
                out.error(error.text());
                // A client with a refused name is disconnected after it got the error.
                if self.refused { Next::Close } else { Next::Continue }
            }
        }
    }

    /// Logs in. A failed attempt does not log a client out.
    pub(crate) fn log_in(&mut self, user: &[u8], password: &[u8], port: &Port) -> Outcome {
        let admitted = port.settings.requirepass.admits(password);
        if user != b"default" || !admitted {
            return Err(WRONG_PASSWORD);
        }
        self.authenticated = true;
        Ok(())
    }

    pub(crate) fn reset(&mut self, port: &Port) {
        port.monitors.leave(&self.client);
        port.channels.leave(&self.client);
        port.tracking.stop(&self.client);
        self.client.feed.take();
        self.authenticated = !port.settings.requirepass.is_set();
        self.replies = Replies::On;
        self.muted = false;
        self.multi = None;
        self.forget_watched();
        // An empty name is never refused.
        let _ = self.set_name(b"", port);
        let client = &self.client;
        client.select(0);
        client.set_protocol(Protocol::Resp2);
        [&client.readonly, &client.no_evict, &client.no_touch, &client.monitors]
            .into_iter()
            .for_each(|flag| flag.set(false));
    }

    pub(crate) fn set_name(&mut self, name: &[u8], port: &Port) -> Result<(), Error> {
        let most = port.settings.maxclients.get();
        let named = port.limits.rename(&port.settings.rules(), most, &self.client.name(), name);
        if let Err(refusal) = named {
            self.refused = true;
            return Err(Error::new(refusal.text()));
        }
        self.client.update(|profile| profile.name = name.to_vec());
        Ok(())
    }
}
