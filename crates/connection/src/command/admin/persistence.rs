//! The rows of SAVE and related commands, and their replies in a transaction.

use crate::command::{Answer, Call, DONE, IN_ORDER, by_server, serve};
use kvorum_keyspace::{Args, Command, Error, Sink};

pub(in crate::command) static COMMANDS: &[Command] = &[
    serve("lastsave", 1, &by_server(IN_ORDER).across_servers())
        .flags("loading stale fast callable")
        .categories("admin dangerous")
        .tips("nondeterministic_output")
        .about("server", "1.0.0", "Returns the time of the last snapshot"),
    serve("save", 1, &by_server(IN_ORDER).across_servers())
        .flags("admin noscript no_async_loading no_multi callable")
        .about("server", "1.0.0", "Writes a snapshot"),
    serve("bgsave", -1, &by_server(IN_ORDER).scheduled_by(schedule_bgsave).across_servers())
        .flags("admin noscript no_async_loading callable")
        .usage("[SCHEDULE]")
        .about("server", "1.0.0", "Writes a snapshot in the background"),
    serve(
        "bgrewriteaof",
        1,
        &by_server(IN_ORDER).scheduled_by(|call| schedule(call, REWRITE_SCHEDULED)).across_servers(),
    )
    .flags("admin noscript no_async_loading callable")
    .about("server", "1.0.0", "Compacts the log in the background"),
];

pub const IN_PROGRESS: Error = Error::new("ERR Background save already in progress");
pub const SAVE_SCHEDULED: &str = "Background saving scheduled";
pub const REWRITE_SCHEDULED: &str = "Background append only file rewriting scheduled";

pub fn has_schedule_option(args: Args<'_>) -> Result<bool, Error> {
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
