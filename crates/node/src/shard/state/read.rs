//! Runs reads on a shard's state. Short reads share the lock, and [long ones](super::long_read) run on a copy.

use super::ShardState;
use super::long_read::Requester;
use crate::memory::copies::CopyKind;
use crate::shard::scripts::{Place, ReadSite, Terms, concerns_running, kills};
use crate::shard::stopwatch::Stopwatch;
use kvorum_cluster::{Mode, ReadTerms, Refusal, ShardMachine};
use kvorum_keyspace::command::function_stats;
use kvorum_keyspace::command::transaction::refused;
use kvorum_keyspace::scratch::{self, Demand};
use kvorum_keyspace::{Args, Flags, Halt, Keys, argv, slot_of};
use kvorum_raft::block_in_place;
use kvorum_replica::{Batch, BatchItem, ReplySink};
use parking_lot::RwLockReadGuard;
use std::ops::Range;
use std::time::Duration;

/// Longer than any read holds the lock, and most commands in the log.
const LONG_WAIT: Duration = Duration::from_millis(100);

/// Number of long scripts that read at a time.
pub(super) const LONG_SCRIPTS: usize = 8;

/// Number of commands whose data are fetched from memory together.
pub(super) const FETCHED: usize = 16;

/// Number of commands that are read under one hold of the lock. Apply waits for at most this many reads.
const READ_SLICE: usize = 64;

impl ShardState {
    /// Runs the reads of `batch` from command `from` on. `Err` names the command that has to wait. The reply of that command is not in `out`.
    pub(crate) async fn read(
        &self,
        batch: &Batch,
        (mut from, site): (usize, ReadSite),
        now_ms: impl Fn(&ShardMachine) -> u64,
        out: &mut dyn ReplySink,
    ) -> Result<(), Waiting> {
        loop {
            match self.read_at_once(batch, (from, site), &now_ms, out) {
                Ok(()) => return Ok(()),
                Err(Pause::Waits(waiting)) => return Err(waiting),
                Err(Pause::Locked(n)) => {
                    self.machine.unlocked().await;
                    from = n;
                }
                Err(Pause::Long(n)) => {
                    Box::pin(self.read_long(batch, (n, site), &now_ms, out)).await?;
                    if out.is_full() {
                        return Ok(());
                    }
                    from = n + 1;
                }
                Err(Pause::LongScript(n)) => {
                    match Box::pin(self.await_long_script(batch, (n, site), &now_ms, out)).await {
                        Err(Pause::Waits(waiting)) => return Err(waiting),
                        Err(_) => self.refuse_write(&batch.item(n), out),
                        Ok(()) if out.is_full() => return Ok(()),
                        Ok(()) => {}
                    }
                    from = n + 1;
                }
                Err(Pause::Writes(n)) => {
                    self.refuse_write(&batch.item(n), out);
                    from = n + 1;
                }
            }
        }
    }

    /// Like [`read`](Self::read), up to the first command that cannot run at once.
    pub(crate) fn read_at_once(
        &self,
        batch: &Batch,
        (from, site): (usize, ReadSite),
        now_ms: impl Fn(&ShardMachine) -> u64,
        out: &mut dyn ReplySink,
    ) -> Result<(), Pause> {
        let _scratch = self.scratch_scope(Demand::Optional);
        let (mut next, mut work) = (from, 0);
        while next < batch.len() {
            let (command, busy) =
                (batch.command(next), self.scripts.busy(|| (out.author(), out.busy_after())));
            // Other commands do not share a script's hold of the lock.
            let end = batch.len().min(next + if busy.is_some() { 1 } else { READ_SLICE });
            let is_alone =
                |&n: &usize| batch.runs_lua() && batch.item(n).runs_lua || concerns_running(batch.command(n));
            let end = (next..end).find(is_alone).unwrap_or(end);
            let lock = || self.machine.try_read().ok_or(Pause::Locked(next));
            if let Some(busy) = busy.filter(|_| !command.flags.has(Flags::ALLOW_BUSY)) {
                out.error(&refused(command, busy.as_bytes()));
            } else if end > next {
                let machine = lock()?;
                read_slice(
                    &machine,
                    batch,
                    next..end,
                    (terms_at(&machine, now_ms(&machine), site), &mut work),
                    out,
                )?;
            } else if let Some(functions) = kills(command) {
                self.kill_scripts(functions, batch, next, &now_ms, out)?;
            } else if concerns_running(command) {
                function_stats(lock()?.keyspace(), self.scripts.running_function().as_ref(), out);
            } else {
                self.read_script(lock()?, batch, (next, site), &now_ms, out)?;
            }
            if out.is_full() {
                break;
            }
            next = end.max(next + 1);
        }
        Ok(())
    }

    /// Runs a batch whose only writes are scripts as reads. Returns false, with `out` as it was, when a script writes or anything has to wait.
    /// Only the batch of a session may end early.
    pub(crate) fn attempt(&self, batch: &Batch, out: &mut dyn ReplySink) -> bool {
        let start = out.mark();
        let is_answered =
            self.read_at_once(batch, (0, ReadSite::Proposer), |_| self.clock.now_ms(), out).is_ok()
                && (!out.is_full() || batch.tag().is_some());
        if !is_answered {
            out.rewind(start);
        }
        is_answered
    }

    /// Answers a script that wants to write on a follower.
    pub(crate) fn refuse_write(&self, item: &BatchItem<'_>, out: &mut dyn ReplySink) {
        let mut slot = None;
        if self.with(|machine| machine.configured().is_some_and(|shard| shard.mode == Mode::Cluster)) {
            let argv = item.argv().expect("a batch holds what it packed itself");
            item.command.for_each_key(&argv, &mut |key| slot = Some(slot_of(key)));
        }
        match slot {
            Some(slot) => out.not_served(slot),
            None => out.error(&refused(item.command, READ_ONLY)),
        }
    }

    /// Answers a batch of writes that have nothing to change. Returns false, with `out` as it was, when there is something to change, or an
    /// entry is being applied.
    pub(crate) fn answer_idle(&self, batch: &Batch, out: &mut dyn ReplySink) -> bool {
        let start = out.mark();
        let writes = batch
            .iter()
            .map(|item| (item.db, item.command, item.argv().expect("a batch holds what it packed itself")));
        let is_idle = self.machine.try_read().is_some_and(|machine| machine.answer_idle(writes, out));
        if !is_idle {
            out.rewind(start);
        }
        is_idle
    }

    /// Runs a command with scripts that only read. After some milliseconds it begins again on a copy of the state: then no write and no other
    /// client waits for it, and a client can kill it.
    fn read_script(
        &self,
        machine: RwLockReadGuard<'_, ShardMachine>,
        batch: &Batch,
        (n, site): (usize, ReadSite),
        now_ms: impl Fn(&ShardMachine) -> u64,
        out: &mut dyn ReplySink,
    ) -> Result<(), Pause> {
        let item = batch.item(n);
        let argv = item.argv().expect("a batch holds what it packed itself");
        if !item.command.transaction || !machine.is_long(item.command, item.db, (&argv, None), &mut 0) {
            match self.run_script(&machine, Place::Locked(Duration::MAX), batch, (n, site), &now_ms, out) {
                Err(Pause::LongScript(_)) => {}
                outcome => return outcome,
            }
        }
        // Only a task that has waited once notices when its client leaves.
        if item.command.only_replies(&argv) {
            return Err(Pause::LongScript(n));
        }
        let _turn = self.long_scripts.try_acquire().map_err(|_| Pause::LongScript(n))?;
        let frozen = self.copies.freeze(&machine, CopyKind::Script);
        drop(machine);
        let requester = Requester::of(&item, out);
        self.read_long_script(frozen, &requester, batch, (n, site), now_ms, out)
    }

    pub(super) fn run_script(
        &self,
        machine: &ShardMachine,
        place: Place,
        batch: &Batch,
        (n, site): (usize, ReadSite),
        now_ms: impl Fn(&ShardMachine) -> u64,
        out: &mut dyn ReplySink,
    ) -> Result<(), Pause> {
        let (mut draft, mut watch) = (out.draft(), Stopwatch::start(out));
        let limit = machine.keyspace().limits().supervised_time;
        let supervisor = self.scripts.supervise(batch.command(n), Terms { limit, site, place });
        let runner = |work: &mut dyn FnMut()| block_in_place(work);
        let terms =
            ReadTerms { supervisor: Some(&supervisor), runner, ..terms_at(machine, now_ms(machine), site) };
        match read_one(machine, batch, n, terms, &mut *draft) {
            Ok(()) => {
                watch.ran(batch, n, true, &mut *draft);
                out.append_draft(draft);
            }
            Err(Refusal::Halted(Halt::Long)) => return Err(Pause::LongScript(n)),
            Err(Refusal::Halted(Halt::Stale)) => {
                return Err(Waiting { command: n, awaited: Awaited::Clock(0) }.into());
            }
            Err(Refusal::Halted(Halt::SlotLocked)) => answered(Err(Refusal::SlotLocked), n, out)?,
            Err(Refusal::Halted(Halt::CrossSlot)) => {
                return Err(Waiting { command: n, awaited: Awaited::Coordinator }.into());
            }
            Err(Refusal::Halted(Halt::Deposed)) => refuse(out, Refusal::NotConfigured),
            Err(Refusal::Halted(_)) => return Err(Pause::Writes(n)),
            Err(refusal) => answered(Err(refusal), n, out)?,
        }
        Ok(())
    }

    /// Answers SCRIPT KILL, or FUNCTION KILL if `functions` is set.
    fn kill_scripts(
        &self,
        functions: bool,
        batch: &Batch,
        n: usize,
        now_ms: impl Fn(&ShardMachine) -> u64,
        out: &mut dyn ReplySink,
    ) -> Result<(), Waiting> {
        match self.scripts.kill(functions) {
            Ok(true) => out.ok(),
            Err(busy) => out.error(busy.as_bytes()),
            Ok(false) => match self.machine.read_within(LONG_WAIT) {
                Some(machine) => {
                    let terms = machine.terms(now_ms(&machine));
                    answered(read_one(&machine, batch, n, terms, out), n, out)?;
                }
                // A command in the log changes the state. One that takes so long is a script, or looks like one to clients.
                None => out.error(UNKILLABLE),
            },
        }
        Ok(())
    }
}

/// A read that has to run again.
pub(crate) struct Waiting {
    /// Index of the command in its batch.
    pub(crate) command: usize,
    pub(crate) awaited: Awaited,
}

/// What such a read needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Awaited {
    /// The log's clock has to reach this time. On [stale](ReadSite::Stale) data, a script waits for a read index.
    Clock(u64),
    /// The end of a cross-slot request's lock.
    Unlock,
    /// It is a script that only the coordinator can run.
    Coordinator,
}

/// Why a read cannot run at once. The numbers are indexes in its batch.
pub(crate) enum Pause {
    Waits(Waiting),
    /// A change has the lock.
    Locked(usize),
    /// The read would hold up other tasks.
    Long(usize),
    /// A long script needs a turn.
    LongScript(usize),
    /// A script wants to write.
    Writes(usize),
}

impl From<Waiting> for Pause {
    fn from(waiting: Waiting) -> Pause {
        Pause::Waits(waiting)
    }
}

#[inline]
pub(super) fn terms_at(machine: &ShardMachine, now_ms: u64, site: ReadSite) -> ReadTerms<'static> {
    ReadTerms { is_stale: site == ReadSite::Stale, ..machine.terms(now_ms) }
}

/// Fetches the data of several reads from memory together, and returns their keys. A single read needs neither.
fn fetch<'a>(machine: &ShardMachine, batch: &'a Batch, reads: Range<usize>) -> Keys<'a> {
    if reads.len() < 2 {
        return Keys::new();
    }
    let item = |n| batch.item(reads.start + n);
    let keys = (0..reads.len()).map(item).map(|item| Some((item.db, argv::argument(item.packed, 1)?)));
    machine
        .keyspace()
        .fetch(keys, false, |n, index| argv::argument(item(n).packed, index).unwrap_or_default())
}

/// Runs reads under one hold of the lock, until `out` is full. `work` is that of [`ShardMachine::is_long`].
fn read_slice(
    machine: &ShardMachine,
    batch: &Batch,
    reads: Range<usize>,
    (terms, work): (ReadTerms<'_>, &mut usize),
    out: &mut dyn ReplySink,
) -> Result<(), Pause> {
    let mut watch = Stopwatch::start(out);
    let mut keys = Keys::new();
    for n in reads.clone() {
        let at = (n - reads.start) % FETCHED;
        if at == 0 {
            keys = fetch(machine, batch, n..reads.end.min(n + FETCHED));
        }
        let (item, key) = (batch.item(n), keys.get(at).copied().flatten());
        let argv = item.argv().expect("a batch holds what it packed itself");
        if machine.is_long_at(terms.now_ms, item.command, item.db, (&argv, key), work) {
            return Err(Pause::Long(n));
        }
        answered(read_item(machine, batch, (&item, &argv), ReadTerms { key, ..terms }, out), n, out)?;
        watch.ran(batch, n, n + 1 == reads.end || out.is_full(), out);
        if out.is_full() {
            break;
        }
    }
    Ok(())
}

/// Whether a batch with writes may end before its last reads, because `out` is full. Only the batch of a session
/// may: its caller sends the unanswered reads again.
#[inline]
pub(super) fn may_drop_reads(batch: &Batch, out: &dyn ReplySink) -> bool {
    batch.tag().is_some() && out.is_full()
}

pub(super) fn read_one(
    machine: &ShardMachine,
    batch: &Batch,
    n: usize,
    terms: ReadTerms<'_>,
    out: &mut dyn ReplySink,
) -> Result<(), Refusal> {
    let item = batch.item(n);
    read_item(machine, batch, (&item, &item.argv().expect("a batch holds what it packed itself")), terms, out)
}

/// Runs a read between the writes of an entry, at the log's clock. `work` is that of [`ShardMachine::is_long`].
pub(super) fn read_between(
    machine: &ShardMachine,
    batch: &Batch,
    item: &BatchItem<'_>,
    (terms, work): (ReadTerms<'_>, &mut usize),
    out: &mut dyn ReplySink,
) {
    let argv = item.argv().expect("a batch holds what it packed itself");
    let is_long = item.runs_lua || machine.is_long(item.command, item.db, (&argv, None), work);
    let mut read =
        || scratch::with_demand(Demand::Optional, || read_item(machine, batch, (item, &argv), terms, out));
    if let Err(refusal) = if is_long { block_in_place(read) } else { read() } {
        refuse(out, refusal);
    }
}

#[inline]
fn read_item(
    machine: &ShardMachine,
    batch: &Batch,
    (item, args): (&BatchItem<'_>, Args<'_>),
    terms: ReadTerms<'_>,
    out: &mut dyn ReplySink,
) -> Result<(), Refusal> {
    if item.refused {
        out.error(&refused(item.command, NO_ROOM));
        return Ok(());
    }
    machine.read_on(ReadTerms { touches: batch.touches(), ..terms }, item.db, item.command, args, out)
}

/// Answers a read that was refused, unless it has to wait.
pub(super) fn answered(
    outcome: Result<(), Refusal>,
    n: usize,
    out: &mut dyn ReplySink,
) -> Result<(), Waiting> {
    match outcome {
        Ok(()) => {}
        Err(Refusal::WaitForClock(clock_ms)) => {
            return Err(Waiting { command: n, awaited: Awaited::Clock(clock_ms) });
        }
        Err(Refusal::SlotLocked) => return Err(Waiting { command: n, awaited: Awaited::Unlock }),
        Err(refusal) => refuse(out, refusal),
    }
    Ok(())
}

/// The reply to a command that may grow the data while there is no room on the disks.
pub(crate) const NO_ROOM: &[u8] =
    b"MISCONF The disk is full. Commands that may grow the data set are disabled.";

pub(crate) const INCOMPLETE: &[u8] = b"TRYAGAIN The leader changed while the command was on its way";
const READ_ONLY: &[u8] = b"READONLY You can't write against a read only replica.";
const UNKILLABLE: &[u8] = b"UNKILLABLE The busy script was sent by a master instance in the context of replication and cannot be killed.";

/// Writes the reply to a command that the state machine refused.
pub(super) fn refuse(out: &mut dyn ReplySink, refusal: Refusal) {
    match refusal {
        Refusal::NotOwner(slot) => out.not_served(slot),
        Refusal::NotConfigured => out.error(b"CLUSTERDOWN The cluster is down"),
        // A definite error, after which clients try again by themselves.
        // The proposer holds batches back from a lock, unless another leader has come in between.
        Refusal::Incomplete | Refusal::SlotLocked => out.error(INCOMPLETE),
        Refusal::WaitForClock(_) => unreachable!("a read at the log's own clock waits for nothing"),
        Refusal::Halted(_) => unreachable!("a halted script begins again"),
    }
}
