//! What a leader does before it logs a write, where `apply` lacks a check: because the feature level is frozen, or
//! because only the leader knows the servers' clocks.

use super::{Command, Run, lookup, stream, transaction};
use crate::access::budget::SCRATCH_BYTES;
use crate::keyspace::waiters::Waiters;
use crate::{Args, Error, Flags, Outcome, Reader, Sink, Writer};

/// More than a command holds for each unit of its [work](Command::estimate).
const BYTES_PER_WORK: usize = 1024;

/// How a write is kept from doing harm.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Precaution {
    /// The leader [runs it in a trial](run_in_trial) first, and logs it only if it fits.
    Trial,
    /// It is logged with these arguments.
    Rewrite(Vec<Vec<u8>>),
}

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
    /// The precaution for a write on a shard whose clock is ahead.
    pub fn clock_precaution(&self, args: Args<'_>) -> Option<Precaution> {
        let mut is_absolute = self.absolute_expiry(args).is_some();
        if self.transaction {
            transaction::for_each_command(args, &mut |command, args| {
                is_absolute |= command.absolute_expiry(args).is_some()
            });
        }
        is_absolute.then_some(Precaution::Trial)
    }

    /// Whether the command has a [`precaution`](Self::precaution) for some arguments and data.
    pub fn may_need_precaution(&self) -> bool {
        self.transaction && self.is_write()
            || [Flags::BLOCKING, Flags::READS_GROUP, Flags::WAS_VARIADIC, Flags::STORES_RESULT]
                .into_iter()
                .any(|flag| self.flags.has(flag))
    }

    /// The precaution below level 4, on a shard with this much free memory. `reader` is `None` while a long write runs.
    pub fn precaution(
        &self,
        reader: Option<&Reader<'_>>,
        args: Args<'_>,
        free_bytes: usize,
    ) -> Option<Precaution> {
        if self.flags.has(Flags::BLOCKING) {
            let none = Waiters::default();
            let waiters = reader.map_or(&none, |reader| &reader.keyspace().waiters);
            if waiters.index_bytes_with(args) > free_bytes.max(SCRATCH_BYTES as usize) {
                return Some(Precaution::Trial);
            }
        }
        if self.flags.has(Flags::READS_GROUP) {
            return stream::read::with_fitting_count(reader?, args, free_bytes).map(Precaution::Rewrite);
        }
        let mut builds = false;
        let mut ignores_arguments = false;
        let mut inspect = |command: &Command, args: Args<'_>| {
            builds |= command.flags.has(Flags::STORES_RESULT);
            ignores_arguments |= command.flags.has(Flags::WAS_VARIADIC) && args.len() > 3;
        };
        if self.transaction {
            transaction::for_each_command(args, &mut |command, args| inspect(command, args));
        } else {
            inspect(self, args);
        }
        let may_exceed = |reader| {
            let work = self.estimate_on(reader, args);
            work > super::work::SHORT && work.saturating_mul(BYTES_PER_WORK) > free_bytes
        };
        (ignores_arguments || builds && reader.is_none_or(may_exceed)).then_some(Precaution::Trial)
    }
}

/// Runs a single write in a trial, which records it as a script's effects are recorded.
///
/// # Errors
/// Those of the command, or `OOM` if its peak does not fit.
pub fn run_in_trial(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let command = lookup(args[0]).ok_or(Error::SYNTAX)?;
    let Run::Write(run) = command.run else { return Err(Error::SYNTAX) };
    // A blocking command comes here only if its wait does not fit.
    if command.flags.has(Flags::BLOCKING) {
        return Err(Error::OVER_SERVER_MEMORY);
    }
    transaction::speculate(writer, (command, run), args, out)
}
