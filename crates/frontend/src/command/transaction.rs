//! MULTI, EXEC, DISCARD and UNWATCH. The keyspace has WATCH and runs the transaction itself.
//!
//! The commands after MULTI wait in the session. EXEC makes one command of those about data. The others run at once, before it, and their
//! replies take their places. A change of the cluster takes time, so EXEC waits for it, and refuses it beside commands on data.

use super::{Answer, Call, DONE, DeferredReply, Next, Reply, at_once, audit, lookup, reply, serve};
use crate::acl::Context;
use crate::command::session::Multi;
use futures::FutureExt;
use kvorum_keyspace::command::transaction::Transaction;
use kvorum_keyspace::{Command, Error, Flags, Run, Sink};
use kvorum_resp::RespSink;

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
const WATCH_INSIDE: Error = Error::new("ERR WATCH inside MULTI is not allowed");
const ABORTED: Error = Error::new("EXECABORT Transaction discarded because of previous errors.");
/// The reply to a command that cannot answer at once.
pub(crate) const NOT_INSIDE_MULTI: Error = Error::new("ERR Command not allowed inside a transaction");

const BESIDE_DATA: Error = Error::new(
    "ERR Users and cluster-wide settings cannot be changed in a transaction that uses keys or channels",
);

/// Why a command cannot wait for EXEC.
pub(crate) fn refused_in_multi(command: &Command) -> Option<Error> {
    if command.flags.has(Flags::WATCHES) {
        return Some(WATCH_INSIDE);
    }
    command.flags.has(Flags::SUBSCRIPTION).then_some(NOT_INSIDE_MULTI)
}

fn multi(Call { session, out, .. }: Call<'_>) -> Answer {
    if session.multi.is_some() {
        return Err(NESTED);
    }
    session.multi = Some(Multi::default());
    out.ok();
    DONE
}

fn exec(Call { session, context, out, .. }: Call<'_>) -> Answer {
    let multi = session.multi.take().ok_or(Error::new("ERR EXEC without MULTI"))?;
    let watches = std::mem::take(&mut session.watches);
    if multi.failed {
        return Err(ABORTED);
    }
    let Some(watched) = watches.into_guards(|key| context.has_key(key)) else {
        out.null_array();
        return DONE;
    };
    let mut reply_bytes = 0;
    let mut transaction = Transaction::default();
    watched.iter().for_each(|watched| transaction.watch(watched));
    let uses_data = |command: &Command| {
        matches!(command.run, Run::Read(_) | Run::Write(_)) || command.flags.has(Flags::PUBLISHES)
    };
    let needs_data = !watched.is_empty() || multi.commands.iter().any(|(command, _)| uses_data(command));
    session.replies_are_logged = multi.commands.iter().any(|(command, _)| command.is_write());
    let mut replies = Vec::new();
    for (command, args) in &multi.commands {
        let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        let permitted =
            session.permit(lookup(args[0]).unwrap_or(command), &args, Context::Exec, context.port);
        if permitted.is_ok() && command.flags.has(Flags::PUBLISHES) {
            transaction.publish(args[1], args[2], command.flags.has(Flags::SHARDED));
            continue;
        }
        if permitted.is_ok() && uses_data(command) {
            audit(&session.client, command, &args);
            session.track(command, &args, context.port);
            transaction.push(command, session.client.db(), &args);
            continue;
        }
        let mut sink = RespSink::new(session.client.protocol());
        let next = permitted
            .and_then(|()| super::run(Call { session, command, args: &args, context, out: &mut sink }));
        let change = settle(next, needs_data, &mut sink);
        // Each of these replies is held twice.
        reply_bytes += 2 * sink.bytes().len();
        if !out.admits(reply_bytes) {
            return DONE;
        }
        transaction.push_reply(sink.bytes());
        replies.push((sink, change));
    }
    if needs_data {
        return Ok(Next::Run(Box::new(transaction)));
    }
    if replies.iter().any(|(_, change)| change.is_some()) {
        // Each change confirms its author itself.
        return DeferredReply { confirms_author: false, ..DeferredReply::of_change(await_changes(replies)) }
            .answer();
    }
    out.array(replies.len());
    replies.iter().for_each(|(sink, _)| out.encoded(sink.bytes()));
    DONE
}

/// Completes the reply of a command that is not about data. Returns it if it is a change of the cluster that is still to be made.
fn settle(next: Answer, needs_data: bool, out: &mut RespSink) -> Option<Box<DeferredReply>> {
    match next {
        Ok(Next::Later(later)) if later.changes_cluster && needs_data => out.error(BESIDE_DATA.text()),
        Ok(Next::Later(later)) if later.changes_cluster => return Some(later),
        Ok(Next::Later(mut later)) => {
            // The reply of a command whose time is over: a transaction waits for nothing.
            later.unblock(false);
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

/// Makes the changes of the cluster one after the other, and returns the reply of EXEC.
async fn await_changes(replies: Vec<(RespSink, Option<Box<DeferredReply>>)>) -> Reply {
    let mut done = Vec::new();
    for (sink, change) in replies {
        done.push(match change {
            Some(change) => change.reply.await,
            None => reply(move |out| out.encoded(sink.bytes())),
        });
    }
    reply(move |out| {
        out.array(done.len());
        done.into_iter().for_each(|reply| reply(out));
    })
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
