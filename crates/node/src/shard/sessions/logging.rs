//! Decides what a session's batch adds to the log, so that followers can compute its replies.
//!
//! The logged part of a batch ends with its last write. Later reads can simply run again, except in the `Run` of a
//! prepared part, which has a fixed place in the order.

use super::references;
use crate::shard::sessions::Packable;
use kvorum_cluster::{BatchOptions, BatchTag, LoggedReply, SessionPart};
use kvorum_keyspace::command::sources::ReplySource;
use kvorum_keyspace::command::transaction;
use kvorum_keyspace::{Args, Flags};
use kvorum_replica::{Batch, BatchItem, ReplySink, SinkContents};

/// Below level 4, the limit for the logged script replies of one batch.
const LEVEL_3_SCRIPT_REPLY_BYTES: usize = 1 << 20;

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
        let is_write = |n: &usize| batch.logs(*n) && batch.command(*n).is_write();
        let len = if batch.run().is_some() { batch.len() } else { 1 + (0..batch.len()).rfind(is_write)? };
        Some(BatchLog { batch, tag, len, script_reply_bytes: 0, record: Vec::new() })
    }

    /// About how many bytes its parts take beside the writes.
    pub(crate) fn bytes(&self) -> usize {
        const HEADER_BYTES: usize = 26;
        const PART_BYTES: usize = 5;
        let bytes = |part| if let SessionPart::Read { packed, .. } = part { packed.len() } else { 0 };
        let parts = (0..self.len).filter_map(|n| self.instead_of(n));
        HEADER_BYTES + parts.map(|part| PART_BYTES + bytes(part)).sum::<usize>()
    }

    /// Whether command `n` has a place in the logged part.
    pub(crate) fn covers(&self, n: usize) -> bool {
        n < self.len
    }

    /// Whether the logged part has all commands that the endpoint has sent, so that none of them ever runs again.
    pub(crate) fn is_whole(&self) -> bool {
        self.batch.turn().is_some_and(|turn| turn.own.commands == self.len)
    }

    /// The parts that precede the commands in an entry of this level. `out` is the sink of the batch.
    pub(crate) fn header(&self, out: &dyn ReplySink) -> impl Iterator<Item = SessionPart<'static>> + use<> {
        let mut parts = self.len as u64;
        let mut is_withheld = false;
        for item in self.batch.iter().take(self.len).filter(|item| !item.refused) {
            if item.runs_lua {
                parts += 1;
            } else if item.command.transaction {
                // Followers do not know which keys the user may read.
                is_withheld |= has_label_query(&item, |query| out.readable(item.db, query).is_some());
            }
        }
        let run = self.batch.run();
        // A trial measures the replies itself, because later scripts depend on where the batch ends. For the same
        // reason, it checks the predecessor itself.
        let is_metered = self.len > 1 && !self.batch.is_tried() && run.is_none();
        let follows = self.batch.predecessor().filter(|_| !self.batch.is_tried());
        let options =
            BatchOptions { user: self.batch.user(), is_metered, run, is_whole: self.is_whole(), follows };
        let header = SessionPart::Batch { tag: self.tag, parts: parts + u64::from(is_withheld), options };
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

    /// The reply of a script that the log [covers](Self::covers). `checksum` is that of the changes so
    /// far. From level 4 on, each reply may take `reply_limit` bytes.
    pub(crate) fn script_reply(
        &mut self,
        (reply, sources): (Option<SinkContents<'_>>, &[ReplySource]),
        checksum: u64,
        reply_limit: Option<usize>,
    ) -> LoggedReply<'_> {
        #[cfg(feature = "bugs")]
        let reply = reply.filter(|_| !kvorum_bugs::has(kvorum_bugs::Bug::ScriptReplyNotLogged));
        let bytes = reply.map_or(0, |reply| reply.packed_bytes());
        self.script_reply_bytes += bytes;
        let fits =
            reply_limit.map_or(self.script_reply_bytes <= LEVEL_3_SCRIPT_REPLY_BYTES, |limit| bytes <= limit);
        let Some(reply) = reply.filter(|_| fits) else { return LoggedReply::Withheld };
        let checksum = checksum as u32;
        self.record.clear();
        if references::pack(reply, sources, &mut self.record) {
            return LoggedReply::Referring { checksum, record: &self.record };
        }
        reply.pack(&mut self.record);
        LoggedReply::Script { checksum, record: &self.record }
    }
}

/// How many of the commands can run as one batch of a session; at least one.
pub(super) fn loggable_len(batch: &Batch) -> usize {
    if batch.writes() == 0 {
        return batch.len();
    }
    let end = |(n, item): (usize, BatchItem<'_>)| match runs_alone(&item) {
        true => Some(n.max(1)),
        false => is_private_read(&item).then_some(n + 1),
    };
    batch.iter().enumerate().find_map(end).unwrap_or(batch.len())
}

/// Whether followers can compute all replies of a batch from the log, as they must for a prepared part.
pub fn can_be_logged_whole(batch: &Batch) -> bool {
    // Unlike the auxiliary steps of endpoints, their reads of some slots use only replicated state.
    let reads_slots = |item: &BatchItem<'_>| item.command.flags.has(Flags::ROUTED) && !item.command.internal;
    !batch.iter().any(|item| runs_alone(&item) || is_private_read(&item) && !reads_slots(&item))
}

/// Whether a write needs a batch of its own: it may be served later, or only the leader knows its reply.
fn runs_alone(item: &BatchItem<'_>) -> bool {
    item.command.flags.has(Flags::BLOCKING)
        || item.command.transaction
            && item.command.is_write()
            && !item.runs_lua
            && has_label_query(item, |_| true)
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
