//! Logs administrative acts with their user.

use super::CommandRuns;
use crate::client::Client;
use crate::stats::slowlog::is_secret;
use kvorum_keyspace::command::{routed, transaction};
use kvorum_keyspace::{Args, Command, Flags};
use kvorum_replica::Batch;
use std::sync::Arc;
use tracing::info;

/// Most arguments of a line, and most bytes of each.
const ARGUMENTS: usize = 16;
const ARGUMENT_BYTES: usize = 128;

/// Logs a command that is about to run, if it is such an act. Passwords are left out.
#[inline]
pub fn audit(client: &Client, command: &Command, args: Args<'_>) {
    if is_audited(command) {
        log(client, command, args);
    }
}

/// Whether `audit_batch` has to look at a batch with these commands.
#[inline]
pub fn may_be_audited(commands: &CommandRuns) -> bool {
    commands.runs().any(|(command, _)| command.transaction || is_audited(command))
}

/// Logs such acts in a batch, including those in its transactions.
pub(crate) fn audit_batch(client: impl Fn() -> Arc<Client>, batch: &Batch) {
    let mut record = |command: &Command, args: Args<'_>| {
        if is_audited(command) {
            log(&client(), command, routed::inner(command, args).unwrap_or(args));
        }
    };
    for (command, _, args) in batch.commands() {
        if command.transaction {
            transaction::for_each_command(&args, &mut record);
        } else {
            record(command, &args);
        }
    }
}

#[inline]
pub fn is_audited(command: &Command) -> bool {
    let flags = command.flags;
    flags.has(Flags::AUDITED) || flags.has(Flags::ADMIN) && !flags.has(Flags::INSPECTS)
}

#[cold]
fn log(client: &Client, command: &Command, args: Args<'_>) {
    let shown = args.iter().enumerate().take(ARGUMENTS).map(|(n, arg)| {
        let is_hidden = if command.flags.has(Flags::USER_RULES) {
            // A mistyped rule may be a password.
            n > 2
                && !matches!(
                    *arg,
                    [b'+' | b'-' | b'~' | b'%' | b'&', ..] | b"on" | b"off" | b"nopass" | b"reset"
                )
        } else {
            !command.flags.has(Flags::USER_NAMES) && is_secret(command, args, n)
        };
        if is_hidden {
            "(redacted)".to_owned()
        } else {
            arg[..arg.len().min(ARGUMENT_BYTES)].escape_ascii().to_string()
        }
    });
    let (login, command) = (client.login(), shown.collect::<Vec<_>>().join(" "));
    info!(
        // Log pipelines select audit records by this released name.
        target: "kvorum::command::audit",
        user = %login.name().escape_ascii(),
        address = %client.peer,
        command,
        "administrative command"
    );
}
