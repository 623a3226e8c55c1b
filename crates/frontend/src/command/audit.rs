//! Logs administrative acts with their user.

use crate::client::Client;
use crate::stats::slowlog::is_secret;
use kvorum_keyspace::{Args, Command, Flags};
use tracing::info;

/// Most arguments of a line, and most bytes of each.
const ARGUMENTS: usize = 16;
const ARGUMENT_BYTES: usize = 128;

/// Logs a command that is about to run, if it is such an act. Passwords are left out.
#[inline]
pub(crate) fn audit(client: &Client, command: &Command, args: Args<'_>) {
    if is_audited(command) {
        log(client, command, args);
    }
}

#[inline]
pub(crate) fn is_audited(command: &Command) -> bool {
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
