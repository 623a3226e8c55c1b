//! Decides what a session's batch adds to the log, so that followers can compute its replies.
//!
//! The logged part of a batch ends with its last write. Later reads can simply run again.

use super::SinkContents;
use crate::shard::batch::{Batch, BatchItem, ReplySink};
use kvorum_cluster::{BatchTag, LoggedReply, SessionPart};
use kvorum_keyspace::command::transaction;
use kvorum_keyspace::{Args, Flags};

/// Limit for the logged script replies of one batch.
const SCRIPT_REPLY_BYTES: usize = 1 << 20;

/// The session parts of one batch.
pub(crate) struct BatchLog<'a> {
    batch: &'a Batch,
    tag: BatchTag,
    /// The number of commands up to the last write.
    len: usize,
    script_reply_bytes: usize,
    record: Vec<u8>,
}

impl<'a> BatchLog<'a> {
    /// `None` for a batch that has no session or logs no write.
    pub(crate) fn of(batch: &'a Batch) -> Option<BatchLog<'a>> {
        let tag = batch.tag()?;
        let len = 1 + (0..batch.len()).rfind(|n| batch.logs(*n) && batch.command(*n).is_write())?;
        Some(BatchLog { batch, tag, len, script_reply_bytes: 0, record: Vec::new() })
    }

    /// About how many bytes its parts take beside the writes.
    pub(crate) fn bytes(&self) -> usize {
        const HEADER_BYTES: usize = 20;
        const PART_BYTES: usize = 5;
        let bytes = |part| if let SessionPart::Read { packed, .. } = part { packed.len() } else { 0 };
        let parts = (0..self.len).filter_map(|n| self.instead_of(n));
        HEADER_BYTES + parts.map(|part| PART_BYTES + bytes(part)).sum::<usize>()
    }

    /// The parts that precede the commands. `out` is the sink of the batch.
    pub(crate) fn header(&self, out: &dyn ReplySink) -> impl Iterator<Item = SessionPart<'static>> + use<> {
        let mut parts = self.len as u64;
        let mut is_withheld = false;
        for item in self.batch.iter().take(self.len).filter(|item| !item.refused) {
            if item.runs_lua {
                parts += 1;
            } else if item.command.transaction {
                // Followers do not know which keys the user may read.
                is_withheld |= has_label_query(&item, |query| out.readable(query).is_some());
            }
        }
        let header = SessionPart::Batch { tag: self.tag, parts: parts + u64::from(is_withheld) };
        [header].into_iter().chain(is_withheld.then_some(SessionPart::Reply(LoggedReply::Withheld)))
    }

    /// The part for command `n`, if that is a read or a rejected write.
    pub(crate) fn instead_of(&self, n: usize) -> Option<SessionPart<'a>> {
        let item = (n < self.len && !self.batch.logs(n)).then(|| self.batch.item(n))?;
        Some(match item.refused {
            true => SessionPart::Reply(LoggedReply::DiskFull { is_transaction: item.command.transaction }),
            false => SessionPart::Read { db: item.db, packed: item.packed },
        })
    }

    /// The part that follows the effects of script `n`. `checksum` is that of the changes so far.
    pub(crate) fn script_reply(
        &mut self,
        n: usize,
        reply: Option<SinkContents<'_>>,
        checksum: u64,
    ) -> Option<SessionPart<'_>> {
        if n >= self.len {
            return None;
        }
        #[cfg(feature = "bugs")]
        let reply = reply.filter(|_| !kvorum_bugs::has(kvorum_bugs::Bug::ScriptReplyNotLogged));
        self.script_reply_bytes += reply.map_or(0, |reply| reply.packed_bytes());
        let Some(reply) = reply.filter(|_| self.script_reply_bytes <= SCRIPT_REPLY_BYTES) else {
            return Some(SessionPart::Reply(LoggedReply::Withheld));
        };
        self.record.clear();
        reply.pack(&mut self.record);
        Some(SessionPart::Reply(LoggedReply::Script { checksum: checksum as u32, record: &self.record }))
    }
}

/// How many of the commands can run as one batch of a session; at least one.
pub(super) fn loggable_len(batch: &Batch) -> usize {
    if batch.writes() == 0 {
        return batch.len();
    }
    let end = |(n, item): (usize, BatchItem<'_>)| match item.command.flags.has(Flags::BLOCKING) {
        true => Some(n.max(1)),
        false => is_private_read(&item).then_some(n + 1),
    };
    batch.iter().enumerate().find_map(end).unwrap_or(batch.len())
}

/// Whether a read must stay out of the log. A read-only transaction may contain the reply of CONFIG GET or
/// ACL GENPASS, the result of a label query depends on the user, and the endpoint's internal reads may use
/// state that only the leader has.
fn is_private_read(item: &BatchItem<'_>) -> bool {
    if item.command.is_write() {
        return false;
    }
    if !item.command.transaction {
        return item.command.flags.has(Flags::SEARCHES) || item.command.flags.has(Flags::ROUTED);
    }
    item.argv().is_ok_and(|args| transaction::has_replies(&args)) || has_label_query(item, |_| true)
}

fn has_label_query(transaction: &BatchItem<'_>, matches: impl Fn(Args<'_>) -> bool) -> bool {
    let mut found = false;
    transaction::for_each_command(&transaction.argv().unwrap_or_default(), &mut |command, args| {
        found |= command.flags.has(Flags::SEARCHES) && matches(args);
    });
    found
}
