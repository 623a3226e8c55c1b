//! MULTI, EXEC, DISCARD and UNWATCH. The keyspace has WATCH and runs the transaction itself.
//!
//! The commands after MULTI wait in the session. EXEC makes one command of those about data. The others run at once, before it, and their
//! replies take their places. A change of the cluster takes time, so EXEC waits for it, and refuses it beside commands on data.
//! EXEC also waits for the replies that the endpoint gets from other servers. The session's checkpoint undoes the changes
//! to the connection if the transaction does not run.

use super::{Answer, Call, DONE, DeferredReply, Next, at_once, lookup, reply, selects_database, serve};
use crate::acl::Context;
use crate::command::role::relay::RunContext;
use crate::command::session::Multi;
use crate::executor::{Announcement, audit};
use crate::stats::slowlog::SlowCommand;
use crate::stats::{PortStats, Tally, clock, count_error};
use futures::FutureExt;
use kvorum_keyspace::command::transaction::Transaction;
use kvorum_keyspace::{ArgVec, Command, Error, Flags, Run, Sink, other_database};
use kvorum_resp::{Protocol, RespSink};
use std::sync::Arc;
use std::time::Duration;

pub(super) static COMMANDS: &[Command] = &[
    serve("multi", 1, &at_once(multi))
        .flags("noscript loading stale fast allow_busy runs_in_multi begins_transaction")
        .about("transactions", "1.2.0", "Begins a transaction"),
    serve("exec", 1, &at_once(exec))
        .flags("noscript loading stale skip_slowlog runs_in_multi runs_transaction ends_watches")
        .about("transactions", "1.2.0", "Runs a transaction"),
    serve("discard", 1, &at_once(discard))
        .flags("noscript loading stale fast allow_busy runs_in_multi ends_watches")
        .about("transactions", "2.0.0", "Drops the commands queued since MULTI"),
    serve("unwatch", 1, &at_once(unwatch))
        .flags("noscript loading stale fast allow_busy ends_watches")
        .about("transactions", "2.2.0", "Stops watching all keys"),
];

const NESTED: Error = Error::new("ERR MULTI calls can not be nested");
/// Unlike other rejections, it does not abort the transaction.
pub(super) const WATCH_INSIDE: Error = Error::new("ERR WATCH inside MULTI is not allowed");
const ABORTED: Error = Error::new("EXECABORT Transaction discarded because of previous errors.");
/// The reply to a command that cannot answer at once.
pub const NOT_INSIDE_MULTI: Error = Error::new("ERR Command not allowed inside a transaction");

const TOO_LARGE: &[u8] = b"OOM the reply exceeds the output buffer limit; the transaction was interrupted";
const BESIDE_DATA: Error = Error::new(
    "ERR Users and cluster-wide settings cannot be changed in a transaction that uses keys or channels",
);

/// Whether the shard runs this command of a transaction.
pub(super) fn uses_data(command: &Command) -> bool {
    matches!(command.run, Run::Read(_) | Run::Write(_)) || command.flags.has(Flags::PUBLISHES)
}

fn multi(Call { session, args, out, .. }: Call<'_>) -> Answer {
    if session.multi.is_some() {
        return Err(NESTED);
    }
    session.multi.insert(Multi::default()).note_spelling(args[0]);
    out.ok();
    DONE
}

fn discarded(cause: &Error) -> Error {
    let reason = cause.text().strip_prefix(b"ERR ").unwrap_or_default();
    Error::owned([b"EXECABORT Transaction discarded because of: ", reason].concat())
}

fn exec(Call { session, args, context, out, .. }: Call<'_>) -> Answer {
    let mut multi = session.multi.take().ok_or(Error::new("ERR EXEC without MULTI"))?;
    let mut watches = std::mem::take(&mut session.watches);
    if multi.failed {
        session.reject_queued_selects(&multi, context.port);
        return Err(ABORTED);
    }
    multi.note_spelling(args[0]);
    if !multi.spellings.is_empty() && !session.reach.sends_spellings(context, &session.client) {
        multi.spellings.clear();
    }
    watches.forget_rejected(|is_used| {
        for (command, args) in &multi.commands {
            command.for_each_key(&args.iter().map(Vec::as_slice).collect::<ArgVec<'_>>(), is_used);
        }
    });
    let Some(watched) = watches.into_guards(|key| context.has_key(key)) else {
        out.null_array();
        return DONE;
    };
    if session.reach.checks_slots() {
        if watched.iter().any(|watched| watched.db != session.client.db()) {
            session.reject_queued_selects(&multi, context.port);
            return Err(discarded(&other_database("EXEC with keys watched in another database")));
        }
        // Each has passed this check when it was queued, but the cluster may have changed its mode or databases since.
        for (_, args) in multi.commands.iter().filter(|(command, _)| selects_database(command)) {
            if let Err(error) = session.check_queued_select(&args[1], context) {
                session.reject_queued_selects(&multi, context.port);
                return Err(discarded(&error));
            }
        }
    }
    let mut reply_bytes = 0;
    let mut transaction = Transaction::default();
    watched.iter().for_each(|watched| transaction.watch(watched));
    let needs_data = !watched.is_empty() || multi.uses_data();
    let protocol = session.client.protocol();
    session.replies_are_logged = session.reach.logs_replies_of(&multi);
    session.run_context = if needs_data { RunContext::BesideData } else { RunContext::Transaction };
    // The executor knows only the user at the end of the transaction, and would blame it for all commands.
    let is_audited = multi.commands.iter().any(|(command, _)| command.flags.has(Flags::NO_AUTH));
    let mut tally = Tally::default();
    let mut parts = Vec::with_capacity(multi.commands.len());
    for (command, args) in &multi.commands {
        let args: ArgVec<'_> = args.iter().map(Vec::as_slice).collect();
        let permitted = session
            .permit(lookup(args[0]).unwrap_or(command), &args, Context::Exec, context.port)
            .and_then(|()| session.check_database(command, context.port));
        if permitted.is_ok() && command.flags.has(Flags::PUBLISHES) {
            tally.call(command, 1, Duration::ZERO);
            parts.push(Part::Message);
            continue;
        }
        if permitted.is_ok() && uses_data(command) {
            let db = session.client.db();
            // Monitors have seen the command when it was queued.
            Announcement { tracker: session.tracker(), monitors: None }
                .make(context.port, [(*command, db, &*args)]);
            if is_audited {
                audit(&session.client, command, &args);
            }
            parts.push(Part::Data { db });
            continue;
        }
        let protocol_before = session.client.protocol();
        let mut sink = Box::new(RespSink::new(protocol_before));
        let pending = match permitted {
            Ok(()) => serve_queued(
                Call { session, command, args: &args, context, out: &mut sink },
                needs_data,
                &mut tally,
            ),
            Err(error) => {
                if selects_database(command) {
                    session.reject_select(&args, context.port);
                }
                sink.error(error.text());
                count_error(&context.port.stats, error.text());
                None
            }
        };
        // Each of these replies is held twice.
        reply_bytes += 2 * sink.bytes().len();
        if !out.admits(reply_bytes) {
            return DONE;
        }
        if sink.protocol() != protocol_before {
            parts.push(Part::Hello(sink));
            continue;
        }
        parts.push(Part::Reply(sink, pending));
    }
    match &mut session.checkpoint {
        Some(checkpoint) => checkpoint.tally = tally,
        None => _ = tally.flush(&context.port.stats),
    }
    let mut prepared =
        Prepared { protocol, is_audited, transaction, multi, parts, stats: Arc::clone(&context.port.stats) };
    if needs_data {
        return Ok(Next::Run(Box::new(prepared)));
    }
    if let Some(checkpoint) = &mut session.checkpoint {
        checkpoint.has_run = true;
    }
    if !prepared.is_pending() {
        prepared.write_replies(out);
        return DONE;
    }
    let mut budget = out.draft(None);
    let replies = async move {
        let fits = prepared.await_replies(&mut budget).await;
        reply(move |out| if fits { prepared.write_replies(out) } else { out.error(TOO_LARGE) })
    };
    // Each change confirms its author itself.
    DeferredReply { confirms_author: false, is_remote: true, ..DeferredReply::of_change(replies) }.answer()
}

/// Runs and counts a queued command that is not about data. Returns its reply if EXEC has to wait for it.
fn serve_queued(call: Call<'_>, needs_data: bool, tally: &mut Tally) -> Option<Box<DeferredReply>> {
    let Call { session, command, args, context, out } = call;
    let since = clock::now();
    let schedule = super::service(command).and_then(|service| service.schedule);
    let run = schedule.unwrap_or(super::run);
    let pending = settle(run(Call { session, command, args, context, out }), needs_data, out);
    let is_counted_by_leader = match &pending {
        Some(later) => later.is_counted_by_leader,
        None => schedule.is_some() && context.port.role.is_endpoint() && out.errors().next().is_none(),
    };
    if !is_counted_by_leader {
        let elapsed = clock::since(since);
        tally.call(command, 1, elapsed);
        if context.port.settings.slow_after().is_some_and(|after| elapsed >= after) {
            context.port.record_slow(SlowCommand::new(command, args, elapsed), &session.client);
        }
    }
    match (&mut session.checkpoint, out.errors().next()) {
        (Some(checkpoint), Some((_, error))) => {
            tally.fail(command, error);
            checkpoint.errors.push(error.to_vec());
        }
        _ => count_failure(command, out, &context.port.stats),
    }
    pending
}

fn count_failure(command: &'static Command, reply: &RespSink, stats: &PortStats) {
    if let Some((_, error)) = reply.errors().next() {
        let mut tally = Tally::default();
        tally.fail(command, error);
        tally.flush(stats);
        count_error(stats, error);
    }
}

/// Completes the reply of a command that is not about data. Returns it if EXEC has to wait for it.
pub(super) fn settle(next: Answer, needs_data: bool, out: &mut RespSink) -> Option<Box<DeferredReply>> {
    match next {
        Ok(Next::Later(later)) if later.changes_cluster && needs_data => out.error(BESIDE_DATA.text()),
        Ok(Next::Later(later)) if later.changes_cluster => return Some(later),
        Ok(Next::Later(mut later)) => {
            // The reply of a command whose time is over: a transaction waits for nothing.
            later.unblock(false);
            if later.is_remote || later.delays_exec {
                return Some(later);
            }
            match later.reply.now_or_never() {
                Some(reply) => reply(out),
                None => out.error(NOT_INSIDE_MULTI.text()),
            }
        }
        Ok(_) => {}
        Err(error) => out.error(error.text()),
    }
    None
}

/// A transaction whose commands without keys have started.
pub struct Prepared {
    /// The protocol in which the shard begins its reply.
    pub protocol: Protocol,
    /// Whether the audit log has its commands already.
    pub(crate) is_audited: bool,
    /// Has only the watched keys so far.
    transaction: Transaction,
    multi: Multi,
    /// One for each command.
    parts: Vec<Part>,
    stats: Arc<PortStats>,
}

enum Part {
    Data {
        db: u16,
    },
    Message,
    /// The reply of a HELLO that changes the protocol.
    Hello(Box<RespSink>),
    /// The reply, and the future that will write it if it is not there yet.
    Reply(Box<RespSink>, Option<Box<DeferredReply>>),
}

impl Prepared {
    pub(crate) fn is_pending(&self) -> bool {
        self.parts.iter().any(|part| matches!(part, Part::Reply(_, Some(_))))
    }

    /// Runs the pending commands in order. Returns false as soon as the replies exceed the limit of `out`.
    pub(crate) async fn await_replies(&mut self, out: &mut RespSink) -> bool {
        let mut bytes = 0;
        for (part, (command, _)) in self.parts.iter_mut().zip(&self.multi.commands) {
            let Part::Reply(sink, pending) = part else { continue };
            if let Some(pending) = pending.take() {
                pending.reply.await(sink);
                count_failure(command, sink, &self.stats);
            }
            bytes += 2 * sink.bytes().len();
            if !out.admits(bytes) {
                return false;
            }
        }
        true
    }

    /// No reply may be pending.
    pub fn into_transaction(self) -> Transaction {
        let mut transaction = self.transaction;
        for ((command, args), part) in self.multi.commands.into_iter().zip(self.parts) {
            let args: ArgVec<'_> = args.iter().map(Vec::as_slice).collect();
            match part {
                Part::Data { db } => transaction.push(command, db, &args),
                Part::Message => transaction.publish(args[1], args[2], command.flags.has(Flags::SHARDED)),
                Part::Hello(sink) => transaction.push_hello(sink.bytes(), sink.is_resp3()),
                Part::Reply(sink, _) => transaction.push_reply(sink.bytes()),
            }
        }
        transaction.keep_spellings(&self.multi.spellings);
        transaction
    }

    /// The reply to an EXEC that needs no data.
    fn write_replies(&self, out: &mut RespSink) {
        out.array(self.parts.len());
        for part in &self.parts {
            if let Part::Reply(sink, _) | Part::Hello(sink) = part {
                out.encoded(sink.bytes());
            }
        }
    }
}

fn discard(Call { session, out, .. }: Call<'_>) -> Answer {
    session.multi.take().ok_or(Error::new("ERR DISCARD without MULTI"))?;
    session.forget_watched();
    out.ok();
    DONE
}

fn unwatch(Call { session, out, .. }: Call<'_>) -> Answer {
    session.forget_watched();
    out.ok();
    DONE
}
