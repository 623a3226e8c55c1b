//! MULTI, EXEC, DISCARD and UNWATCH. The keyspace has WATCH and runs the transaction itself.
//!
//! The commands after MULTI wait in the session. EXEC makes one command of those about data. The others run at once, before it, and their
//! replies take their places.

use super::{Answer, Call, DONE, Next, at_once, in_order, serve};
use crate::client::session::{Multi, Session};
use crate::resp::RespSink;
use futures::FutureExt;
use kvorum_keyspace::command::transaction::Transaction;
use kvorum_keyspace::{Args, Command, Error, Flags, Run, Sink};

pub(super) static COMMANDS: &[Command] = &[
    serve("multi", 1, &at_once(multi))
        .flags("noscript loading stale fast allow_busy runs_in_multi begins_transaction")
        .about("transactions", "1.2.0", "Begins a transaction"),
    serve("exec", 1, &at_once(exec))
        .flags("noscript loading stale skip_slowlog runs_in_multi runs_transaction")
        .about("transactions", "1.2.0", "Runs a transaction"),
    serve("discard", 1, &at_once(discard))
        .flags("noscript loading stale fast allow_busy runs_in_multi")
        .about("transactions", "2.0.0", "Discards a transaction"),
    serve("unwatch", 1, &in_order(unwatch)).flags("noscript loading stale fast allow_busy").about(
        "transactions",
        "2.2.0",
        "Forgets all watched keys",
    ),
];

const NESTED: Error = Error::new("ERR MULTI calls can not be nested");
const WATCH_INSIDE: Error = Error::new("ERR WATCH inside MULTI is not allowed");
const ABORTED: Error = Error::new("EXECABORT Transaction discarded because of previous errors.");
/// The reply to a command that cannot answer at once.
const NOT_INSIDE: Error = Error::new("ERR Command not allowed inside a transaction");

/// Why a command cannot wait for EXEC.
pub(crate) fn refused_in_multi(command: &Command) -> Option<Error> {
    if command.flags.has(Flags::WATCHES) {
        return Some(WATCH_INSIDE);
    }
    (command.flags.has(Flags::SUBSCRIPTION) || command.flags.has(Flags::NO_MULTI)).then_some(NOT_INSIDE)
}

fn multi(Call { session, out, .. }: Call<'_>) -> Answer {
    if session.multi.is_some() {
        return Err(NESTED);
    }
    session.multi = Some(Multi::default());
    out.ok();
    DONE
}

fn exec(Call { session, place, out, .. }: Call<'_>) -> Answer {
    let multi = session.multi.take().ok_or(Error::new("ERR EXEC without MULTI"))?;
    let watches = std::mem::take(&mut session.watches);
    if multi.failed {
        return Err(ABORTED);
    }
    let Some(watched) = watches.into_guards(|key| place.has_key(key)) else {
        out.null_array();
        return DONE;
    };
    let mut reply_bytes = 0;
    let mut transaction = Transaction::default();
    watched.iter().for_each(|watched| transaction.watch(watched));
    let (mut replies, mut needs_data) = (Vec::new(), !watched.is_empty());
    for (command, args) in &multi.commands {
        let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        if let Run::Read(_) | Run::Write(_) = command.run {
            needs_data = true;
            transaction.push(command, session.client.db(), &args);
            continue;
        }
        if command.flags.has(Flags::PUBLISHES) {
            needs_data = true;
            transaction.publish(args[1], args[2], command.flags.has(Flags::SHARDED));
            continue;
        }
        let mut reply = RespSink::new(session.client.protocol());
        answer(session, command, &args, place, &mut reply);
        // Each of these replies is held twice.
        reply_bytes += 2 * reply.bytes().len();
        if !out.admits(reply_bytes) {
            return DONE;
        }
        transaction.push_reply(reply.bytes());
        replies.push(reply);
    }
    if needs_data {
        return Ok(Next::Run(Box::new(transaction)));
    }
    out.array(replies.len());
    replies.iter().for_each(|reply| out.encoded(reply.bytes()));
    DONE
}

/// Writes the reply of a command that is not about data.
fn answer(
    session: &mut Session,
    command: &'static Command,
    args: Args<'_>,
    place: crate::port::PortContext<'_>,
    out: &mut RespSink,
) {
    match super::run(Call { session, command, args, place, out }) {
        Ok(Next::Later(mut later)) => {
            // The reply of a command whose time is over: a transaction waits for nothing.
            later.unblock(false);
            match later.reply.now_or_never() {
                Some(reply) => reply(out),
                None => out.error(NOT_INSIDE.text()),
            }
        }
        Ok(_) => {}
        Err(error) => out.error(error.text()),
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
