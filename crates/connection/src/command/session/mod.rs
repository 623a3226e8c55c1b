//! One client's session, without IO: what the client has set on its connection, and what may run there.
//!
//! Contract: [`Session::on_request`] decides what to do with a request. If it is a command of this crate, [`Session::serve`] runs it. The
//! caller keeps its [`Timing`].

mod checkpoint;

use self::checkpoint::Checkpoint;
use super::transaction::{WATCH_INSIDE, uses_data};
use crate::acl::{self, Context, Denial, Denied, Reason};
use crate::client::Client;
use crate::client::auth::login;
use crate::client::watches::Watches;
use crate::command::role::Role;
use crate::command::role::reach::Reach;
use crate::command::role::relay::RunContext;
use crate::command::scripting::script_debug::{self, Debugging};
use crate::command::{
    self, Call, DEBUG_NOT_ALLOWED, NOT_INSIDE_MULTI, Next, ProxyStep, Timing, not_for_subscribers,
};
use crate::executor::ReadTracker;
use crate::port::pause::WriteFilter;
use crate::port::{Port, PortContext};
use crate::route::addressing::Addressing;
use crate::route::{AWAITS_LEVEL, LOADING};
use crate::stats::clock;
use kvorum_cluster::ShardId;
use kvorum_endpoint::round::CROSS_SLOT;
use kvorum_endpoint::{BatchOptions, Caller};
use kvorum_keyspace::command::Table;
use kvorum_keyspace::{Args, Command, DATABASES, Error, Flags, MAX_STRING_BYTES, Outcome, Run, Sink};
use kvorum_resp::{Protocol, RespSink};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

pub const NO_AUTH: Error = Error::new("NOAUTH Authentication required.");
const WRONG_PASSWORD: Error = Error::new("WRONGPASS invalid username-password pair or user is disabled.");
const USERS_UNKNOWN: Error = Error::new("LOADING This server has not loaded the cluster's ACL users yet");
const ANONYMOUS_ADMIN: Error =
    Error::new("NOPERM Administrative commands need a password until this server has joined a cluster");
/// Redis treats monitors as a kind of replica.
const MONITOR_ON_KEYSPACE: Error = Error::new("ERR Replica can't interact with the keyspace");

/// The state of one client.
pub struct Session {
    pub role: Arc<dyn Role>,
    pub reach: Reach,
    /// The server addresses that the client sees.
    pub addressing: Addressing,
    /// Whether the client gave the password, or connected while none was required.
    pub authenticated: bool,
    /// How long the connection has to pause before its next reply, because of failed logins.
    pub(crate) penalty: Duration,
    /// The current request is a transaction that writes. The replies to its other commands become part of its entry.
    pub replies_are_logged: bool,
    /// Whether the current request is EXEC, and what its transaction contains.
    pub run_context: RunContext,
    /// Its last SELECT has failed.
    pub(crate) has_rejected_select: bool,
    /// It has sent KVORUM DATABASES.
    pub(crate) sees_pinned_databases: bool,
    /// The shards that it has written over links, in ascending order.
    pub(crate) written_shards: Vec<ShardId>,
    pub replies: Replies,
    /// Whether the client has to be disconnected, because too many others have the name that it chose.
    refused: bool,
    /// Whether the client wants no reply to the current request.
    pub(crate) muted: bool,
    pub(crate) caching: Caching,
    /// The commands since MULTI.
    pub multi: Option<Multi>,
    /// Set from EXEC to its outcome, if the transaction changes the session.
    pub(crate) checkpoint: Option<Box<Checkpoint>>,
    /// The keys that the next EXEC depends on.
    pub(crate) watches: Watches,
    pub export: crate::command::Export,
    pub export_cut: Option<super::admin::sync::ExportCut>,
    /// SYNC has run, and these follow its last reply.
    pub export_pieces: Option<super::admin::sync::Pieces>,
    pub(crate) debugging: Debugging,
    /// Takes over the socket after [`Next::Close`].
    pub transfer: Option<Transfer>,
    pub proxy: super::proxy_protocol::for_proxy::ProxyConnection,
    pub client: Arc<Client>,
}

/// What serves a connection after it has left its data port.
#[derive(Debug)]
pub enum Transfer {
    /// The endpoint of this server.
    Endpoint,
    /// The handler of links.
    Link,
}

/// The commands that wait for EXEC.
#[derive(Debug, Default)]
pub struct Multi {
    pub commands: Vec<(&'static Command, Vec<Vec<u8>>)>,
    /// Their memory.
    pub bytes: usize,
    /// One of them was refused, so that EXEC runs none.
    pub failed: bool,
    /// The client's spellings of MULTI, EXEC and PUBLISH, unless they are in capitals.
    pub(super) spellings: Vec<Vec<u8>>,
    /// The database of the last queued SELECT.
    selected: Option<u16>,
}

impl Multi {
    pub(super) fn note_spelling(&mut self, name: &[u8]) {
        let is_known = |known: &Vec<u8>| known.eq_ignore_ascii_case(name);
        if name.iter().any(u8::is_ascii_lowercase) && !self.spellings.iter().any(is_known) {
            self.spellings.push(name.to_vec());
        }
    }

    pub(super) fn uses_data(&self) -> bool {
        self.commands.iter().any(|(command, _)| uses_data(command))
    }
}

/// CLIENT REPLY.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Replies {
    On,
    Off,
    /// Off for the next request only.
    SkipNext,
}

/// How long CLIENT CACHING applies. As in Redis, it covers the next request of any kind, or a whole
/// transaction. Other subcommands of CLIENT do not count.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Caching {
    Unset,
    ThisRequest,
    NextRequest,
}

/// How to handle a request.
#[derive(Debug)]
pub enum Action {
    /// Run it as a keyspace command.
    Run(&'static Command),
    /// Let [`Session::serve`] answer it.
    Serve {
        /// The command, or its subcommand.
        command: &'static Command,
        /// When it runs.
        timing: Timing,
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
    pub fn new(client: Arc<Client>, port: &Port, role: Arc<dyn Role>) -> Session {
        Session {
            reach: role.reach(),
            role,
            addressing: Addressing::of(&port.settings, client.peer),
            authenticated: login::begin(&port.server.users, &client),
            penalty: Duration::ZERO,
            replies_are_logged: false,
            run_context: RunContext::Request,
            written_shards: Vec::new(),
            replies: Replies::On,
            refused: false,
            muted: false,
            caching: Caching::Unset,
            multi: None,
            checkpoint: None,
            has_rejected_select: false,
            sees_pinned_databases: false,
            watches: Watches::default(),
            export: Default::default(),
            export_cut: None,
            export_pieces: None,
            debugging: Debugging::default(),
            transfer: None,
            proxy: Default::default(),
            client,
        }
    }

    /// Whether a request has to wait for unconfirmed subscriptions. Consecutive changes are confirmed together.
    #[inline]
    pub fn follows_subscriptions(&self, args: Args<'_>) -> bool {
        self.client.has_unannounced.is_on()
            && !command::lookup(args[0]).is_some_and(|command| command.flags.has(Flags::SUBSCRIPTION))
    }

    pub(super) fn is_in_exec(&self) -> bool {
        self.run_context != RunContext::Request
    }

    /// Whether the client wants no reply to the current request.
    pub fn is_muted(&self) -> bool {
        self.muted
    }

    /// The client's identity and protocol, for a command that travels over a link.
    pub fn batch_options(&self) -> BatchOptions {
        let client = &self.client;
        let (id, address, name) = match client.claim() {
            Some(claim) => (claim.id, format!("{} {}", client.peer, claim.address), claim.name),
            None => (client.id, client.peer.to_string(), client.name()),
        };
        let user = client.login().name().to_vec();
        let caller =
            Caller { id, user, address, name, is_local: client.is_local(), generation: client.generation() };
        BatchOptions { caller: Arc::new(caller), protocol: client.protocol(), ..BatchOptions::default() }
    }

    /// Whether the client wants an error reply to a malformed request.
    pub(crate) fn wants_replies(&self) -> bool {
        self.replies == Replies::On
    }

    /// Begins a request, and determines whether the client wants its reply.
    pub fn begin(&mut self) {
        self.replies_are_logged = false;
        self.caching = match self.caching {
            Caching::NextRequest => Caching::ThisRequest,
            Caching::ThisRequest if self.multi.is_some() => Caching::ThisRequest,
            _ => Caching::Unset,
        };
        self.muted = match self.replies {
            Replies::On => false,
            Replies::Off => true,
            Replies::SkipNext => {
                self.replies = Replies::On;
                true
            }
        };
    }

    /// Extends CLIENT CACHING to the next request, if this one does not count.
    fn extend_caching(&mut self, command: &Command) {
        if self.caching == Caching::ThisRequest
            && command.container() == "client"
            && command.subname() != "setinfo"
        {
            self.caching = Caching::NextRequest;
        }
    }

    /// What remembers the keys that the current request reads, if the client tracks them.
    #[inline]
    pub(crate) fn tracker(&self) -> Option<ReadTracker<'_>> {
        let after_caching = self.caching != Caching::Unset;
        self.client.tracked.is_on().then_some(ReadTracker::Table { client: &self.client, after_caching })
    }

    /// Continues a request that was held. `muted` is what [`begin`](Session::begin) determined before.
    pub fn resume(&mut self, muted: bool) {
        self.muted = muted;
    }

    /// Whether the client has to give the password before any other command. A client that connected while no password
    /// was required need not give one later, and no client needs one while none is required.
    #[inline]
    pub fn lacks_password(&self, port: &Port) -> bool {
        !self.authenticated && port.server.users.needs_login()
    }

    /// The first step of every request, on every kind of port: finds its command in the port's table, and checks its arguments and the
    /// client's password and rights. `args` is not empty. Fails with [`Action::Refuse`] or [`Action::Close`].
    #[inline]
    pub fn admit(&self, table: &Table, args: Args<'_>, port: &Port) -> Result<&'static Command, Action> {
        // A browser that was tricked into connecting sends these words. Redis looks for the same ones.
        if args[0].eq_ignore_ascii_case(b"post") || args[0].eq_ignore_ascii_case(b"host:") {
            return Err(Action::Close);
        }
        let context = if self.multi.is_some() { Context::Queue } else { Context::Request };
        let unknown = |error| Action::Refuse { command: None, error };
        let top =
            table.lookup(args[0]).ok_or_else(|| unknown(super::admin::modules::unknown_command(args)))?;
        let command = top.resolve(args).or_else(|error| {
            // For Redis, DEBUG is one command. It is checked and queued whatever its first argument is.
            if context == Context::Queue && top.flags.has(Flags::PROTECTED) {
                return Ok(top);
            }
            let is_one = top.shown_subcommands().is_empty() && args.len() > 1 && !self.lacks_password(port);
            Err(unknown(
                is_one.then(|| self.permit(top, args, context, port).err()).flatten().unwrap_or(error),
            ))
        })?;
        let error = match command.check_arity(args) {
            Err(error) => error,
            // Health checks count NOAUTH as a success.
            Ok(()) if let Some(error) = self.ping_error(command, port) => error,
            Ok(()) if self.lacks_password(port) && !command.flags.has(Flags::NO_AUTH) => {
                if port.server.users.are_unknown() { USERS_UNKNOWN } else { NO_AUTH }
            }
            // After the password check, because the users may become known at any time. A reconnect gets the reason.
            Ok(()) if self.client.awaits_admission.is_on() && !self.review_admission(port) => {
                return Err(Action::Close);
            }
            Ok(()) if login::is_anonymous_admin(&port.server.users, &self.client, top, command) => {
                ANONYMOUS_ADMIN
            }
            Ok(())
                if top.flags.has(Flags::PROTECTED)
                    && !port.settings.start.enable_debug_command.allows(self.client.is_local()) =>
            {
                DEBUG_NOT_ALLOWED
            }
            Ok(()) if context == Context::Queue && command.flags.has(Flags::NO_MULTI) => NOT_INSIDE_MULTI,
            Ok(()) if self.sends_cluster_probe(command, args) => CROSS_SLOT,
            Ok(()) if self.reach.rejects_slots_first((port, &self.client), command, args, context) => {
                CROSS_SLOT
            }
            Ok(()) => match self.permit(top, args, context, port) {
                Ok(()) => return Ok(command),
                Err(error) => error,
            },
        };
        Err(Action::Refuse { command: Some(command), error })
    }

    /// The error of a health check, at a site that cannot serve the client.
    #[inline]
    fn ping_error(&self, command: &Command, port: &Port) -> Option<Error> {
        let is_ping = command.flags.has(Flags::FOR_SUBSCRIBERS)
            && command::proxy_step(command) == Some(ProxyStep::Ping);
        if is_ping && self.multi.is_none() { port.ping_error(&self.client) } else { None }
    }

    /// Whether a request is that of `adaptations::CLUSTER_PROBE`.
    #[inline]
    pub(crate) fn sends_cluster_probe(&self, command: &Command, args: Args<'_>) -> bool {
        crate::adaptations::is_cluster_probe(command, args)
            && self.reach.hides_shards()
            && self.client.db() == 0
            && self.multi.is_none()
    }

    /// Applies `protected-mode` to a client that has connected before the users were known. Returns whether it may stay.
    #[cold]
    fn review_admission(&self, port: &Port) -> bool {
        if port.server.users.are_unknown() {
            return true;
        }
        let may_stay = !port.is_protected() || self.client.is_local();
        self.client.awaits_admission.set(!may_stay);
        may_stay
    }

    /// The database in which the next request will run, after any SELECT that waits for EXEC.
    pub fn next_db(&self) -> u16 {
        self.multi.as_ref().and_then(|multi| multi.selected).unwrap_or_else(|| self.client.db())
    }

    /// Checks that the client's user may run a request of this top-level command, and records it if not.
    #[inline]
    pub(crate) fn permit(
        &self,
        top: &'static Command,
        args: Args<'_>,
        context: Context,
        port: &Port,
    ) -> Outcome {
        self.permit_in(self.next_db(), top, args, context, port)
    }

    /// The same for a request in this database.
    #[inline]
    pub(crate) fn permit_in(
        &self,
        db: u16,
        top: &'static Command,
        args: Args<'_>,
        context: Context,
        port: &Port,
    ) -> Outcome {
        match self.client.if_restricted(|user| user.check(acl::named(top, args), db, args)) {
            // As in Redis, SORT looks at its options when it runs.
            Some(Err(Denial::Sort(_))) if context == Context::Queue => Ok(()),
            Some(Err(Denial::Channel(_))) if self.subscribes_to_events(top) => Ok(()),
            Some(Err(Denial::Database(_))) if self.selects_for_tie_breaker(top, args) => Ok(()),
            None | Some(Ok(())) => Ok(()),
            Some(Err(denial)) => {
                let command = acl::named(top, args);
                if let Some((reason, object)) = denial.object(command, args) {
                    self.client.record_command(if context == Context::Exec { "exec" } else { command.name });
                    port.record_denial(
                        Denied::new(reason, context, object, self.client.login().name()),
                        &self.client,
                    );
                }
                Err(denial.error(command, context, self.client.login().name()))
            }
        }
    }

    /// Whether `adaptations::TIE_BREAKER_DATABASE` applies to a request.
    fn selects_for_tie_breaker(&self, command: &Command, args: Args<'_>) -> bool {
        let adaptation = crate::adaptations::TIE_BREAKER_DATABASE;
        command::selects_database(command)
            && args[1] == b"0"
            && self.client.with_profile(|profile| adaptation.applies_to(&profile.lib_name))
    }

    /// Whether a command is a subscription on the Sentinel port that needs no channel permissions.
    fn subscribes_to_events(&self, command: &Command) -> bool {
        self.client.uses_sentinel_port.is_on()
            && command.flags.has(Flags::SUBSCRIBES)
            && self.client.if_restricted(|user| user.may_discover_masters()) == Some(true)
    }

    /// Decides what to do with a request on a data port. `args` is not empty.
    pub fn on_request(&self, args: Args<'_>, port: &Port) -> Action {
        let command = match self.admit(command::table(), args, port) {
            Ok(command) => command,
            Err(refusal) => return refusal,
        };
        if port.server.awaits_level.is_on()
            && (command::needs_cluster(command) || !command.flags.has(Flags::LOADING))
        {
            return Action::Refuse { command: Some(command), error: Error::new(AWAITS_LEVEL) };
        }
        if port.server.is_restoring.is_on() && command::needs_cluster(command) {
            return Action::Refuse { command: Some(command), error: Error::new(LOADING) };
        }
        if self.client.monitors.is_on() && matches!(command.run, Run::Read(_) | Run::Write(_)) {
            return Action::Refuse { command: Some(command), error: MONITOR_ON_KEYSPACE };
        }
        if self.client.is_subscriber()
            && self.client.protocol() == Protocol::Resp2
            && !command.flags.has(Flags::FOR_SUBSCRIBERS)
        {
            // Redis has no subcommands for an opaque command, and does not run SORT as SORT_RO.
            let top = command::lookup(args[0]).filter(|top| top.shown_subcommands().is_empty());
            let named = top.unwrap_or(command);
            return Action::Refuse { command: Some(command), error: not_for_subscribers(named) };
        }
        if let Err(error) = check_offset(command, args, port.settings.proto_max_bulk_len.get().0) {
            return Action::Refuse { command: Some(command), error };
        }
        if self.debugging.intercepts(command) {
            if self.multi.is_none() {
                return Action::Serve { command, timing: Timing::InOrder };
            }
            if self.debugging.is_requested() {
                return Action::Refuse { command: Some(command), error: script_debug::IN_TRANSACTION };
            }
        }
        if self.multi.is_some() && !command.flags.has(Flags::RUNS_IN_MULTI) {
            if command.flags.has(Flags::WATCHES) {
                return Action::Refuse { command: Some(command), error: WATCH_INSIDE };
            }
            return Action::Queue(command);
        }
        if let Err(error) = self.check_database(command, port) {
            return Action::Refuse { command: Some(command), error };
        }
        match command.run {
            Run::Read(_) | Run::Write(_) => Action::Run(command),
            Run::Server(_) | Run::Container => {
                let waits = command.flags.has(Flags::RUNS_TRANSACTION) && self.queues_in_order()
                    || self.needs_checkpoint(command);
                Action::Serve {
                    command,
                    timing: if waits { Timing::InOrder } else { self.reach.timing(command, args) },
                }
            }
        }
    }

    /// Whether a command that waits for EXEC must run after the replies to all earlier requests.
    fn queues_in_order(&self) -> bool {
        let queued = self.multi.iter().flat_map(|multi| &multi.commands);
        let mut served = queued.filter(|(command, _)| !command.flags.has(Flags::PUBLISHES));
        served.any(|(command, _)| self.reach.timing(command, &[]) != Timing::AtOnce)
    }

    /// Whether this is the EXEC of a transaction that changes the session.
    pub(crate) fn needs_checkpoint(&self, command: &Command) -> bool {
        let mut queued = self.multi.iter().flat_map(|multi| &multi.commands);
        command.flags.has(Flags::RUNS_TRANSACTION)
            && queued.any(|(queued, args)| {
                command::service(queued).is_some_and(|service| (service.needs_checkpoint)(self, args))
            })
    }

    /// Whether CLIENT PAUSE WRITE holds a request. For EXEC, the queued commands decide.
    pub(crate) fn may_write(&self, command: &Command, args: Args<'_>, filter: &WriteFilter) -> bool {
        match &self.multi {
            Some(multi) if command.flags.has(Flags::RUNS_TRANSACTION) => {
                multi.commands.iter().any(|(queued, args)| {
                    filter.may_write(queued, &args.iter().map(Vec::as_slice).collect::<Vec<_>>())
                })
            }
            _ => filter.may_write(command, args),
        }
    }

    /// Keeps a command for EXEC.
    pub fn queue(&mut self, command: &'static Command, args: Args<'_>) {
        if let Some(multi) = &mut self.multi {
            /// Memory of an argument beside its bytes, and of a command beside its arguments.
            const OVERHEAD_BYTES: usize = 32;
            multi.bytes += OVERHEAD_BYTES + args.iter().map(|arg| OVERHEAD_BYTES + arg.len()).sum::<usize>();
            if command.flags.has(Flags::PUBLISHES) {
                multi.note_spelling(args[0]);
            }
            if command::selects_database(command) {
                let db = command::integer(args[1]).ok().and_then(|db| u16::try_from(db).ok());
                multi.selected = db.filter(|db| *db < DATABASES).or(multi.selected);
            }
            multi.commands.push((command, args.iter().map(|arg| arg.to_vec()).collect()));
        }
    }

    /// A request was refused. If it came after MULTI, EXEC runs nothing.
    pub fn record_refusal(&mut self, command: Option<&'static Command>, error: &Error) {
        if let Some(command) = command {
            self.extend_caching(command);
        }
        if command.is_some_and(|command| command.flags.has(Flags::RUNS_TRANSACTION)) {
            self.multi = None;
            self.forget_watched();
            return;
        }
        if let Some(multi) = self.multi.as_mut().filter(|multi| !multi.failed && *error != WATCH_INSIDE) {
            multi.failed = true;
            // EXEC has to reject these.
            multi.commands.retain(|(queued, _)| command::selects_database(queued));
            multi.commands.shrink_to_fit();
        }
    }

    pub(crate) fn forget_watched(&mut self) {
        self.watches = Watches::default();
    }

    /// Runs a command that the session answers. It writes one reply to `out`, unless the reply takes time (see
    /// [`Next`]) or CLIENT REPLY suppresses it.
    pub fn serve(
        &mut self,
        command: &'static Command,
        args: Args<'_>,
        context: PortContext<'_>,
        out: &mut RespSink,
    ) -> Next {
        let answer = command::run(Call { session: self, command, args, context, out });
        self.run_context = RunContext::Request;
        self.extend_caching(command);
        match answer {
            Ok(next) => next,
            Err(error) => {
                out.error(error.text());
                // A client with a refused name is disconnected after it got the error.
                if self.refused { Next::Close } else { Next::Continue }
            }
        }
    }

    /// Logs in. A failed attempt does not log a client out.
    pub fn log_in(&mut self, command: &[u8], user: &[u8], password: &[u8], port: &Port) -> Outcome {
        let users = &port.server.users;
        let client = &self.client;
        if users.are_unknown() {
            return Err(USERS_UNKNOWN);
        }
        // A transaction could try any number of passwords before the first pause.
        if self.penalty >= login::LONGEST_PAUSE {
            return Err(WRONG_PASSWORD);
        }
        if !self.role.log_in(users, client, user, password) {
            port.stats.denials[Reason::Auth as usize].fetch_add(1, Ordering::Relaxed);
            self.penalty +=
                login::fail(users, (user, command), client.peer.ip(), client.describe_sender(clock::now()));
            // The user may be in the backup, and clients do not retry after WRONGPASS.
            return Err(if port.server.is_restoring.is_on() { USERS_UNKNOWN } else { WRONG_PASSWORD });
        }
        self.authenticated = true;
        Ok(())
    }

    pub fn reset(&mut self, port: &Port) {
        port.remove_monitor(&self.client);
        port.server.channels.leave(&self.client);
        port.tracking.stop(&self.client);
        self.client.outbox.take();
        self.authenticated = login::begin(&port.server.users, &self.client);
        self.replies = Replies::On;
        self.muted = false;
        self.multi = None;
        self.forget_watched();
        self.has_rejected_select = false;
        self.sees_pinned_databases = false;
        // An empty name is never refused.
        let _ = self.set_name(b"", port);
        let client = &self.client;
        client.select(0);
        client.set_protocol(Protocol::Resp2);
        for flag in checkpoint::flags(client) {
            flag.set(false);
        }
    }

    pub(crate) fn set_name(&mut self, name: &[u8], port: &Port) -> Result<(), Error> {
        let rules = port.naming_rules(&self.client);
        let address = self.client.peer.ip();
        let named = port.limits.rename(&rules, port.capacity(), address, (&self.client.name(), name));
        if let Err(refusal) = named {
            self.refused = true;
            return Err(Error::new(refusal.text()));
        }
        self.client.update(|profile| profile.name = name.to_vec());
        Ok(())
    }
}

/// Refuses a write beyond a lowered `proto-max-bulk-len`. The keyspace checks only the default, because the setting is one server's.
#[inline]
pub fn check_offset(command: &Command, args: Args<'_>, limit: u64) -> Outcome {
    if limit >= MAX_STRING_BYTES as u64 {
        return Ok(());
    }
    let offset =
        || std::str::from_utf8(args[2]).ok()?.parse::<u64>().ok().filter(|offset| *offset <= u64::MAX / 2);
    match command.flags {
        flags
            if flags.has(Flags::BYTE_OFFSET)
                && !args[3].is_empty()
                && offset().is_some_and(|at| at + args[3].len() as u64 > limit) =>
        {
            Err(Error::new("ERR string exceeds maximum allowed size (proto-max-bulk-len)"))
        }
        flags if flags.has(Flags::BIT_OFFSET) && offset().is_some_and(|bit| bit / 8 >= limit) => {
            Err(Error::new("ERR bit offset is not an integer or out of range"))
        }
        _ => Ok(()),
    }
}
