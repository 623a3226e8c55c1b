//! What a leader does before it logs a write with an absolute TTL: `apply` cannot check it, because only the leader knows
//! the servers' clocks.

use super::{Command, Run, lookup, transaction};
use crate::{Args, Error, Outcome, Sink, Writer};

impl Writer<'_> {
    /// In a trial: rejects an absolute TTL that would vanish or shrink, because the shard's clock is ahead.
    pub(crate) fn admit_expiry(&self, command: &Command, args: Args<'_>) -> Outcome {
        let ahead_ms = self.context().supervisor.and_then(|it| it.surroundings.clock_ahead_ms());
        ahead_ms.map_or(Ok(()), |ahead_ms| self.admit_expiry_ahead(ahead_ms, command, args))
    }

    /// The same on a shard whose clock is known to be ahead by this much.
    pub(crate) fn admit_expiry_ahead(&self, ahead_ms: u64, command: &Command, args: Args<'_>) -> Outcome {
        if command.absolute_expiry(args) <= Some(self.wall_ms().saturating_sub(ahead_ms).cast_signed()) {
            return Ok(());
        }
        Err(Error::owned(format!(
            "ERR the shard's clock is {} s ahead of the servers' clocks, so an absolute expiration time would be \
             reached too early; use a relative TTL, or see `kvorum cluster status`",
            ahead_ms / 1000
        )))
    }
}

impl Command {
    /// Whether a write sets an absolute TTL. On a shard whose clock is ahead, it has to [run in a trial](run_in_trial).
    pub fn sets_absolute_expiry(&self, args: Args<'_>) -> bool {
        let mut is_absolute = self.absolute_expiry(args).is_some();
        if self.transaction {
            transaction::for_each_command(args, &mut |command, args| {
                is_absolute |= command.absolute_expiry(args).is_some()
            });
        }
        is_absolute
    }
}

/// Runs a single write in a trial, which records it as a script's effects are recorded.
///
/// # Errors
/// Those of the command, or `OOM` if its peak does not fit.
pub fn run_in_trial(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let command = lookup(args[0]).ok_or(Error::SYNTAX)?;
    let Run::Write(run) = command.run else { return Err(Error::SYNTAX) };
    transaction::speculate(writer, (command, run), args, out)
}
