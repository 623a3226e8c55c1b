//! SAVE and related commands. The log already has every write on disk, as durably as the cluster's durability setting
//! says. These commands write a snapshot of the shard behind the port, after which the older part of the log can be removed.

use crate::command::endpoint::leaders;
use crate::command::{Answer, Call, DONE, DeferredReply, in_order, reply, serve};
use crate::port::PortContext;
use kvorum_keyspace::{Args, Command, Error, Sink};
use std::sync::Arc;
use tokio::task::JoinHandle;
use tracing::warn;

pub(in crate::command) static COMMANDS: &[Command] = &[
    serve("lastsave", 1, &in_order(lastsave).at_endpoint(leaders::minimum))
        .flags("loading stale fast callable")
        .categories("admin dangerous")
        .tips("nondeterministic_output")
        .about("server", "1.0.0", "Returns the time of the last snapshot"),
    serve("save", 1, &in_order(save).at_endpoint(leaders::all))
        .flags("admin noscript no_async_loading no_multi callable")
        .about("server", "1.0.0", "Writes a snapshot"),
    serve("bgsave", -1, &in_order(bgsave).scheduled_by(schedule_bgsave).at_endpoint(leaders::all))
        .flags("admin noscript no_async_loading callable")
        .usage("[SCHEDULE]")
        .about("server", "1.0.0", "Writes a snapshot in the background"),
    serve(
        "bgrewriteaof",
        1,
        &in_order(bgrewriteaof)
            .scheduled_by(|call| schedule(call, REWRITE_SCHEDULED))
            .at_endpoint(leaders::all),
    )
    .flags("admin noscript no_async_loading callable")
    .about("server", "1.0.0", "Compacts the log in the background"),
];

const IN_PROGRESS: Error = Error::new("ERR Background save already in progress");
const SAVE_SCHEDULED: &str = "Background saving scheduled";
const REWRITE_SCHEDULED: &str = "Background append only file rewriting scheduled";

/// LASTSAVE: when the last snapshot was finished.
fn lastsave(Call { context, out, .. }: Call<'_>) -> Answer {
    out.int(context.port.saves.last().at_s.cast_signed());
    DONE
}

/// SAVE: replies when the snapshot is finished.
pub(in crate::command) fn save(Call { context, out, .. }: Call<'_>) -> Answer {
    if !context.port.saves.begin() {
        return Err(IN_PROGRESS);
    }
    let Some(saving) = snapshot(context) else {
        out.ok();
        return DONE;
    };
    let saved = async move {
        let saved = saving.await.unwrap_or(false);
        reply(move |out| match saved {
            true => out.ok(),
            false => out.error(b"ERR the snapshot could not be written, see the server log"),
        })
    };
    DeferredReply { delays_exec: true, ..DeferredReply::new(saved) }.answer()
}

/// Writes a snapshot. It is completed even if the connection ends. `None` when there is no replica, and so nothing to write.
fn snapshot(context: PortContext<'_>) -> Option<JoinHandle<bool>> {
    let (saves, port) = (Arc::clone(&context.port.saves), context.port.number);
    let Some(replica) = context.replica else {
        saves.end(Some(0));
        return None;
    };
    let save = replica.admin().saver();
    Some(tokio::spawn(async move {
        loop {
            let saving = save();
            let saved = saving.await.inspect_err(|error| warn!(port, %error, "cannot write a snapshot"));
            if !saves.end(saved.as_ref().ok().copied()) {
                return saved.is_ok();
            }
        }
    }))
}

/// DEBUG RELOAD [MERGE | NOFLUSH | NOSAVE …] and DEBUG LOADAOF. Test suites use them on Redis to show that its data
/// survive a restart. Here every acknowledged write is in the log, so this only writes a snapshot and keeps the data in
/// memory. Loading an older snapshot would undo acknowledged writes.
pub(in crate::command) fn reload(call: Call<'_>) -> Answer {
    const OPTIONS: Error =
        Error::new("ERR DEBUG RELOAD only supports the MERGE, NOFLUSH and NOSAVE options.");
    let mut saves = true;
    for option in &call.args[2..] {
        match option.to_ascii_lowercase().as_slice() {
            b"merge" | b"noflush" => {}
            b"nosave" => saves = false,
            _ => return Err(OPTIONS),
        }
    }
    if saves {
        return save(call);
    }
    let Call { context, out, .. } = call;
    let sequence = context.replica.map_or(0, |replica| replica.admin().keyspace().sequence);
    if sequence > context.port.saves.last().sequence {
        return Err(Error::new(
            "ERR DEBUG RELOAD NOSAVE is not supported after changes: it would discard acknowledged writes",
        ));
    }
    out.ok();
    DONE
}

fn bgsave(Call { args, context, out, .. }: Call<'_>) -> Answer {
    let scheduled = has_schedule_option(args)?;
    if scheduled && !context.port.saves.begin_or_schedule(false) {
        out.simple(SAVE_SCHEDULED);
        return DONE;
    }
    if !scheduled && !context.port.saves.begin() {
        return Err(IN_PROGRESS);
    }
    snapshot(context);
    out.simple("Background saving started");
    DONE
}

fn has_schedule_option(args: Args<'_>) -> Result<bool, Error> {
    match &args[1..] {
        [] => Ok(false),
        [option] if option.eq_ignore_ascii_case(b"schedule") => Ok(true),
        _ => Err(Error::SYNTAX),
    }
}

fn schedule_bgsave(call: Call<'_>) -> Answer {
    if !has_schedule_option(call.args)? && call.context.port.saves.running().is_some() {
        return Err(IN_PROGRESS);
    }
    schedule(call, SAVE_SCHEDULED)
}

/// Starts the save after the transaction, so that the snapshot has its writes.
fn schedule(Call { session, command, out, .. }: Call<'_>, status: &str) -> Answer {
    if let Some(checkpoint) = &mut session.checkpoint {
        checkpoint.save = Some(command);
    }
    out.simple(status);
    DONE
}

/// BGREWRITEAOF: writes a snapshot, so that the log before it can be removed.
fn bgrewriteaof(Call { context, out, .. }: Call<'_>) -> Answer {
    if !context.port.saves.begin_or_schedule(true) {
        out.simple(REWRITE_SCHEDULED);
        return DONE;
    }
    snapshot(context);
    out.simple("Background append only file rewriting started");
    DONE
}
