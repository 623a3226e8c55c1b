//! Reads on a follower: at a read index, or within the staleness bound where `follower-reads` allows that.

use super::scripts::ReadSite;
use super::state::{Awaited, Waiting};
use super::{CLOCK_TIMEOUT, FIRST_ANSWER_PAUSE, Inner, Shard};
use crate::local::config::FollowerReads;
use kvorum_cluster::ShardMachine;
use kvorum_raft::LeaderCheck;
use kvorum_replica::{Batch, MASTER_DOWN, ReadError, ReplySink};
use std::sync::Weak;
use std::sync::atomic::Ordering;
use tokio::time::{Instant, sleep, timeout};

/// What a batch knows about the age of the replica's data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum IndexState {
    /// It has not waited for a read index.
    Skipped,
    /// It has waited in vain.
    Unavailable,
    /// A read index is applied. The leader's clock came with it.
    Reached { clock_ms: u64 },
}

impl IndexState {
    fn of(clock_ms: Option<u64>) -> IndexState {
        clock_ms.map_or(IndexState::Unavailable, |clock_ms| IndexState::Reached { clock_ms })
    }
}

impl Shard {
    /// Runs a batch of reads and scripts on this replica's own state. All of them had arrived at `arrived`.
    /// A script is refused when it writes, or when it may write and no read index is available.
    ///
    /// # Errors
    /// [`ReadError::TooStale`] when the data may be older than `follower-reads` allows.
    /// [`ReadError::NotLeader`] when a batch with scripts must be routed again, because this replica was
    /// elected meanwhile.
    ///
    /// # Panics
    /// When the batch holds a write other than a script.
    pub async fn read_on_follower(
        &self,
        batch: &Batch,
        arrived: Instant,
        out: &mut dyn ReplySink,
    ) -> Result<(), ReadError> {
        if self.rejects_as_displaced(batch, out) {
            return Ok(());
        }
        let mode = if batch.kills_scripts() { FollowerReads::Local } else { self.0.follower_reads };
        let index = self.first_index(mode, arrived).await;
        if !matches!(index, IndexState::Reached { .. }) {
            return self.read_at(batch, (mode, index), arrived, out).await;
        }
        let marks = &self.local_rounds().marks;
        let prepared_ever = marks.prepared_ever();
        let start = out.mark();
        if !marks.are_active() {
            self.read_at(batch, (mode, index), arrived, out).await?;
            if batch.len() == 1 || marks.prepared_ever() == prepared_ever {
                return Ok(());
            }
            out.rewind(start);
        }
        let outcome = Box::pin(self.read_between_rounds(batch, (mode, index), arrived, out)).await;
        outcome.inspect_err(|_| out.rewind(start))
    }

    /// Waits for the prepared parts, and does so again after each command that has seen a later write. That write may
    /// follow the decision of a round which has not run here yet.
    async fn read_between_rounds(
        &self,
        batch: &Batch,
        freshness: (FollowerReads, IndexState),
        arrived: Instant,
        out: &mut dyn ReplySink,
    ) -> Result<(), ReadError> {
        let mut awaited = None;
        for n in 0..batch.len() {
            let position = awaited.unwrap_or_else(|| self.position());
            if awaited.is_none() {
                self.await_prepared_parts(batch).await?;
            }
            let single = batch.single(n);
            self.read_at(&single, freshness, arrived, out).await?;
            let is_unchanged =
                self.last_change(single.commands()).is_some_and(|change| position.includes(change));
            awaited = is_unchanged.then_some(position);
        }
        Ok(())
    }

    async fn read_at(
        &self,
        batch: &Batch,
        (mode, mut index): (FollowerReads, IndexState),
        arrived: Instant,
        out: &mut dyn ReplySink,
    ) -> Result<(), ReadError> {
        let Inner { replica, rounds, .. } = &*self.0;
        let start = out.mark();
        let mut from = 0;
        while from < batch.len() {
            if from == 0 && batch.writes() > 0 && self.serves_for_sure() {
                return Err(ReadError::NotLeader);
            }
            let (site, leader_ms) = match index {
                IndexState::Reached { clock_ms } if replica.is_configured() => (ReadSite::Current, clock_ms),
                _ if self.may_read_stale(mode).await => (ReadSite::Stale, 0),
                _ if batch.writes() == 0 => {
                    out.rewind(start);
                    return Err(ReadError::TooStale);
                }
                _ => break,
            };
            let now_ms = |machine: &ShardMachine| leader_ms.max(machine.clock_ms());
            let Err(Waiting { command, awaited }) = replica.read(batch, (from, site), now_ms, out).await
            else {
                if site == ReadSite::Stale && mode == FollowerReads::Fresh {
                    self.0.fallback_reads.fetch_add(1, Ordering::Relaxed);
                }
                return Ok(());
            };
            from = command;
            match index {
                _ if awaited == Awaited::Unlock => {
                    if !Box::pin(self.await_unlock(batch, command)).await {
                        out.rewind(start);
                        return Err(ReadError::SlotLocked);
                    }
                }
                IndexState::Reached { clock_ms } => index = IndexState::of(self.log_clock(clock_ms).await),
                IndexState::Skipped => index = IndexState::of(rounds.reach(arrived).await),
                IndexState::Unavailable => {
                    replica.refuse_write(&batch.item(command), out);
                    from += 1;
                }
            }
        }
        for item in batch.iter().skip(from) {
            if item.command.is_write() {
                replica.refuse_write(&item, out);
            } else {
                out.error(MASTER_DOWN.as_bytes());
            }
        }
        Ok(())
    }

    /// Checks that the data are as current as a read that arrives now would need them.
    pub(super) async fn confirm_follower_data(&self) -> Result<(), ReadError> {
        let mode = self.0.follower_reads;
        match self.first_index(mode, Instant::now()).await {
            IndexState::Reached { .. } if self.is_configured() => Ok(()),
            _ if self.may_read_stale(mode).await => Ok(()),
            _ => Err(ReadError::TooStale),
        }
    }

    async fn first_index(&self, mode: FollowerReads, arrived: Instant) -> IndexState {
        let rounds = &self.0.rounds;
        match mode {
            FollowerReads::Local => {
                rounds.keep_commits_eager(arrived);
                IndexState::Skipped
            }
            FollowerReads::Fresh if rounds.is_fallback() => IndexState::Skipped,
            FollowerReads::Fresh | FollowerReads::Linearizable => IndexState::of(rounds.reach(arrived).await),
        }
    }

    async fn may_read_stale(&self, mode: FollowerReads) -> bool {
        mode != FollowerReads::Linearizable && self.confirm_freshness().await.is_ok()
    }

    /// Has the leader log its clock, because a key has expired by that clock but not by the log's. Returns
    /// the time at which the read can run now.
    async fn log_clock(&self, mut clock_ms: u64) -> Option<u64> {
        let logging = async {
            while self.0.replica.applied_clock_ms() < clock_ms {
                // The clock of a new leader may be behind.
                clock_ms = clock_ms.min(self.0.rounds.next(clock_ms).await?);
            }
            Some(clock_ms)
        };
        timeout(self.0.rounds.timeout, logging).await.ok().flatten()
    }

    /// Waits until this replica has applied every write that was acknowledged before the call. Returns false
    /// if that is not certain within the write timeout.
    pub async fn catch_up(&self) -> bool {
        let waiting = async {
            while self.0.rounds.next(0).await.is_none() {
                sleep(FIRST_ANSWER_PAUSE).await;
            }
        };
        timeout(self.0.write_timeout, waiting).await.is_ok()
    }

    /// The number of batches that `follower-reads = fresh` has answered without a read index.
    pub(crate) fn fallback_reads(&self) -> u64 {
        self.0.fallback_reads.load(Ordering::Relaxed)
    }

    /// The leader's part of a read index: confirms the leadership, and returns the clock.
    async fn clock_for_follower(&self, needed_clock_ms: u64) -> Option<u64> {
        let replica = &self.0.replica;
        if !self.serves() {
            return None;
        }
        if needed_clock_ms > replica.applied_clock_ms() {
            let logged = replica.clock_reaches(needed_clock_ms.min(replica.clock.now_ms()));
            // The follower asks again.
            let _ = timeout(CLOCK_TIMEOUT, logged).await;
        }
        self.confirm_leadership().await.ok()?;
        Some(replica.clock.now_ms())
    }
}

/// The reference is weak, because the shard owns the group that keeps the result.
pub(super) fn leader_check(shard: Weak<Inner>) -> LeaderCheck {
    Box::new(move |needed_clock_ms| {
        let shard = shard.upgrade().map(Shard);
        Box::pin(async move { shard?.clock_for_follower(needed_clock_ms).await })
    })
}
