//! SAVE and related commands. The log already has every write on disk, as durably as the cluster's durability setting
//! says. These commands write a snapshot of the shard behind the port, after which the older part of the log can be removed.

use crate::command::endpoint::leaders;
use crate::command::handlers::{Handlers, handle};
use kvorum_connection::command::admin::persistence::{
    IN_PROGRESS, REWRITE_SCHEDULED, SAVE_SCHEDULED, has_schedule_option,
};
use kvorum_connection::command::{Answer, Call, DONE, DeferredReply, reply};
use kvorum_connection::port::PortContext;
use kvorum_keyspace::{Error, Sink};
use std::sync::Arc;
use tokio::task::JoinHandle;
use tracing::warn;

pub(in crate::command) static HANDLERS: &[Handlers] = &[
    handle("lastsave", lastsave).at_endpoint(leaders::minimum),
    handle("save", save).at_endpoint(leaders::all),
    handle("bgsave", bgsave).at_endpoint(leaders::all),
    handle("bgrewriteaof", bgrewriteaof).at_endpoint(leaders::all),
];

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
