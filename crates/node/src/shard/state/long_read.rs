//! Runs long reads and long scripts on a copy of the state, so that no write waits for them until that copy retains too
//! much memory. One that has no effect but its reply stops when its client has left.

use super::ShardState;
use super::read::{Pause, Waiting, answered, read_one, terms_at};
use crate::memory::copies::{CopyKind, FrozenState};
use crate::shard::scripts::{Place, ReadSite};
use crate::shard::stopwatch::Stopwatch;
use kvorum_cluster::{ReadTerms, ShardMachine};
use kvorum_keyspace::interruption::{self, Interrupted};
use kvorum_keyspace::scratch::Demand;
use kvorum_raft::block_in_place;
use kvorum_replica::{Batch, BatchItem, LongRead, ReplySink};
use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// A read that waits for its turn checks this often whether its client has left.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Only a client that has closed just its sending half receives this.
const ABANDONED: &[u8] = b"ERR the read was stopped because its client had closed the connection";

/// The client of a long read.
#[derive(Clone)]
pub(super) struct Requester {
    read: Option<Arc<dyn LongRead>>,
    /// See [`kvorum_keyspace::Command::only_replies`].
    only_replies: bool,
}

impl Requester {
    pub(super) fn of(item: &BatchItem<'_>, out: &dyn ReplySink) -> Requester {
        let only_replies = item.argv().is_ok_and(|args| item.command.only_replies(&args));
        Requester { read: out.begins_long_read(item.command), only_replies }
    }

    fn has_left(&self) -> bool {
        self.only_replies && self.read.as_ref().is_some_and(|read| read.is_abandoned())
    }

    /// Waits for a turn. Returns `None` if the client leaves first.
    async fn await_turn<T>(&self, turn: impl Future<Output = T>) -> Option<T> {
        // Lets the connection hand over its socket, which it cannot watch while the read runs.
        tokio::task::yield_now().await;
        let mut turn = pin!(turn);
        while !self.has_left() {
            if let Ok(turn) = tokio::time::timeout(CHECK_INTERVAL, &mut turn).await {
                return Some(turn);
            }
        }
        None
    }
}

impl ShardState {
    /// Runs command `n`, which may take seconds.
    pub(super) async fn read_long(
        &self,
        batch: &Batch,
        (n, site): (usize, ReadSite),
        now_ms: impl Fn(&ShardMachine) -> u64,
        out: &mut dyn ReplySink,
    ) -> Result<(), Waiting> {
        let requester = Requester::of(&batch.item(n), out);
        let Some(_turn) = requester.await_turn(self.long_read.lock()).await else {
            out.error(ABANDONED);
            return Ok(());
        };
        let frozen = self.with(|machine| self.copies.freeze(machine, CopyKind::Read));
        // A transaction also counts its commands in the sink, which cannot be taken back.
        let retracts = requester.only_replies && !batch.command(n).transaction;
        let terms = ReadTerms { retracts, ..terms_at(&frozen.machine, now_ms(&frozen.machine), site) };
        let mut watch = Stopwatch::start(out);
        let start = out.mark();
        let outcome = block_in_place(|| {
            let _scratch = self.scratch_scope(Demand::Optional);
            let outcome = interruption::run(
                move || requester.has_left(),
                || read_one(&frozen.machine, batch, n, terms, out),
            );
            drop(frozen);
            outcome
        });
        if outcome != Ok(Ok(())) {
            out.retract(start);
        }
        match outcome {
            Ok(outcome) => answered(outcome, n, out)?,
            Err(Interrupted) => out.error(ABANDONED),
        }
        watch.ran(batch, n, true, out);
        Ok(())
    }

    /// Runs command `n`, which has long scripts, when it has a turn.
    pub(super) async fn await_long_script(
        &self,
        batch: &Batch,
        (n, site): (usize, ReadSite),
        now_ms: impl Fn(&ShardMachine) -> u64,
        out: &mut dyn ReplySink,
    ) -> Result<(), Pause> {
        let requester = Requester::of(&batch.item(n), out);
        let Some(_turn) = requester.await_turn(self.long_scripts.acquire()).await else {
            out.error(ABANDONED);
            return Ok(());
        };
        let frozen = self.with(|machine| self.copies.freeze(machine, CopyKind::Script));
        self.read_long_script(frozen, &requester, batch, (n, site), now_ms, out)
    }

    pub(super) fn read_long_script(
        &self,
        frozen: FrozenState,
        requester: &Requester,
        batch: &Batch,
        (n, site): (usize, ReadSite),
        now_ms: impl Fn(&ShardMachine) -> u64,
        out: &mut dyn ReplySink,
    ) -> Result<(), Pause> {
        block_in_place(move || {
            let _scratch = self.scratch_scope(Demand::Optional);
            let mut watch = Stopwatch::start(out);
            let start = out.mark();
            let is_stopped = Rc::new(Cell::new(false));
            let goes_on = {
                let requester = requester.clone();
                let is_stopped = Rc::clone(&is_stopped);
                move || {
                    is_stopped.set(requester.has_left());
                    !is_stopped.get()
                }
            };
            let place = Place::Copy(Rc::new(goes_on), frozen.lease.clone());
            self.run_script(&frozen.machine, place, batch, (n, site), now_ms, out)?;
            if is_stopped.get() {
                out.retract(start);
                out.error(ABANDONED);
                watch.ran(batch, n, true, out);
            }
            Ok(())
        })
    }
}
