//! Keeps reads from passing a round that has already taken effect, and tells how long their replies have been current.

use super::marks::{Holder, Mark};
use crate::shard::Shard;
use crate::shard::epochs::lock_wait_limit;
use crate::shard::proposer::steps::Control;
use kvorum_cluster::{Footprint, ShardPosition};
use kvorum_keyspace::{Args, ChangePoint, Command, Flags};
use kvorum_replica::{Batch, ReadError, ReplySink};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;

/// Longer than most entries keep the state locked.
pub(in crate::shard) const BUSY_WAIT: Duration = Duration::from_millis(2);

/// Lets a batch read on the leader.
pub(crate) enum ReadPass {
    /// No mark was in its way when this many parts had been prepared.
    Unmarked { prepared_ever: u64 },
    /// It has waited for the earlier marks in this term.
    Waited { term: u64, _mark: Option<ReadMark> },
}

/// The mark of a running read.
pub(crate) struct ReadMark {
    mark: Option<Mark>,
    proposer: mpsc::UnboundedSender<Control>,
}

impl Drop for ReadMark {
    fn drop(&mut self) {
        self.mark = None;
        let _ = self.proposer.send(Control::Wake);
    }
}

/// Whether a batch could see a write on one slot, and miss a round on another one that was decided before that write.
fn needs_mark(batch: &Batch, footprint: &Footprint) -> bool {
    // KEYS and its relatives see no single moment anyway, and would keep all writes waiting.
    let walks = |command: &Command| {
        [Flags::ROUTED, Flags::ALL_KEYS, Flags::SEARCHES].into_iter().any(|it| command.flags.has(it))
    };
    !footprint.is_single() && !(batch.len() == 1 && walks(batch.command(0)))
}

impl Shard {
    /// `None` if the batch has to wait.
    #[inline]
    pub(crate) fn pass_at_once(&self, batch: &Batch, out: &dyn ReplySink) -> Option<ReadPass> {
        let marks = &self.local_rounds().marks;
        let prepared_ever = marks.prepared_ever();
        let must_wait = marks.are_active() && marks.holds_read(&batch.footprint(out), marks.next_ticket());
        (!must_wait).then_some(ReadPass::Unmarked { prepared_ever })
    }

    /// Waits for the conflicting marks that exist now.
    pub(crate) async fn await_pass(
        &self,
        batch: &Batch,
        footprint: Footprint,
    ) -> Result<ReadPass, ReadError> {
        let marks = &self.local_rounds().marks;
        let term = self.term();
        let footprint = Arc::new(footprint);
        let mark = needs_mark(batch, &footprint).then(|| marks.add(Arc::clone(&footprint), Holder::Waiter));
        let ticket = mark.as_ref().map_or_else(|| marks.next_ticket(), Mark::ticket);
        let mark = mark.map(|mark| ReadMark { mark: Some(mark), proposer: self.0.controls.clone() });
        let is_free = marks.wait_until(|| !marks.holds_read(&footprint, ticket));
        timeout(lock_wait_limit(batch, self.0.write_timeout), is_free)
            .await
            .map_err(|_| ReadError::SlotLocked)?;
        Ok(ReadPass::Waited { term, _mark: mark })
    }

    /// Whether the replies that a batch has read with this pass are valid.
    #[inline]
    pub(crate) fn honours(&self, pass: &ReadPass, batch: &Batch, out: &dyn ReplySink) -> bool {
        match pass {
            ReadPass::Unmarked { prepared_ever } => {
                *prepared_ever == self.local_rounds().marks.prepared_ever()
                    || !needs_mark(batch, &batch.footprint(out))
            }
            // Another leader does not know the mark.
            ReadPass::Waited { term, .. } => *term == self.term(),
        }
    }

    /// Waits for all parts that are prepared now. A follower does not know the batches that wait on its leader, but each
    /// of those either precedes one of these parts, or has not taken effect yet.
    pub(crate) async fn await_prepared_parts(&self, batch: &Batch) -> Result<(), ReadError> {
        let marks = &self.local_rounds().marks;
        let ticket = marks.next_ticket();
        let have_ended = marks.wait_until(|| !marks.has_part_before(ticket));
        timeout(lock_wait_limit(batch, self.0.write_timeout), have_ended)
            .await
            .map_err(|_| ReadError::SlotLocked)
    }

    /// How far this replica has applied its log.
    pub fn position(&self) -> ShardPosition {
        let point = self.local_rounds().applied_point();
        ShardPosition { origin: self.epochs().origin(), point }
    }

    /// The position since which these reads have had the replies that they have now. `None` if the state is busy.
    pub fn last_change<'a, A: AsRef<[&'a [u8]]>>(
        &self,
        reads: impl Iterator<Item = (&'static Command, u16, A)>,
    ) -> Option<ShardPosition> {
        let point = self.0.replica.with_within(BUSY_WAIT, |machine| {
            let last = |(command, db, args): (&Command, u16, Args<'_>)| {
                machine.keyspace().last_change(machine.clock_ms(), command, db, args)
            };
            reads.fold(ChangePoint::default(), |all, (command, db, args)| {
                all.joined(last((command, db, args.as_ref())))
            })
        })?;
        #[cfg(feature = "bugs")]
        let point = if kvorum_bugs::has(kvorum_bugs::Bug::SplitReadUnvalidated) {
            ChangePoint::default()
        } else {
            point
        };
        Some(ShardPosition { origin: self.epochs().origin(), point })
    }
}
