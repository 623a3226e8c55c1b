//! The copy of a shard's locked slots, on which a participant runs calls.

mod changes;
pub(super) mod queries;
pub(super) mod slot_queries;
pub(super) mod workspace;

use super::call::{Answer, Call, Fault, Reply};
use super::memory::{Account, Held};
use crate::command::work;
use crate::{Budget, Command, Context, Error, Flags, Keyspace, Sink, Slot};
use changes::{ChangedSlots, Write};
use queries::Query;
use slot_queries::SlotQuery;
use std::collections::BTreeMap;
use workspace::{Parsed, Target, Workspace};

/// A round ends when its calls have had this much [work](Command::estimate): some tens of milliseconds.
const ROUND_WORK: usize = 20 * work::SHORT;

/// A copy of a shard's locked slots, with the changes of one epoch.
///
/// Drop it before the shard repeats the changes. Otherwise the shard copies what both still share.
#[derive(Debug)]
pub struct Overlay {
    pub(super) workspace: Workspace,
    changes: ChangedSlots,
    /// By how much the changes grow the accounted size of the shard.
    growth_bytes: i64,
    /// The keys on which clients are blocked, each with the first request that has changed it.
    awaited: BTreeMap<Vec<u8>, Option<u32>>,
    /// The answer to the first call of the next round, which did not fit into the last one.
    kept: Option<Answer>,
    /// The memory of that answer, and of those that may still be on their way.
    answers: Held,
    /// A request has failed, so no later call counts.
    failure: Option<Answer>,
}

/// How the calls of one round run.
#[derive(Clone, Copy)]
pub struct RoundTerms<'a> {
    /// The time of a slot on the shard's clock; `None` if it is not locked.
    pub clock_of: &'a dyn Fn(Slot) -> Option<u64>,
    /// The [memory](Answer::bytes) that the coordinator has reserved for the answers.
    pub answer_bytes: usize,
    /// How often each answer exists on this server until the next round.
    pub answer_copies: usize,
    /// Whether even the first call may be declined, because its request can start again in another epoch.
    pub may_decline: bool,
    /// Whether the coordinator knows [`Answer::rewritten`].
    pub may_rewrite: bool,
    /// By how much the shard's clock is ahead of the servers' clocks, if it is.
    pub clock_ahead_ms: Option<u64>,
    /// That of a [`Context`].
    pub runner: fn(&mut dyn FnMut()),
}

/// The result of a round.
#[derive(Default, Debug)]
pub struct RoundAnswers {
    /// The answers to the first calls. The next round must begin with the others.
    pub list: Vec<Answer>,
    /// The memory of the next answer, if that has not fitted.
    pub next_bytes: usize,
}

impl Overlay {
    /// An overlay without slots. It has the level, the settings and the scripts of `source`.
    pub fn new(source: &Keyspace, memory: &Account) -> Overlay {
        Overlay {
            workspace: Workspace::beside(source, memory),
            changes: ChangedSlots::new(memory),
            growth_bytes: 0,
            awaited: BTreeMap::new(),
            kept: None,
            answers: memory.empty(),
            failure: None,
        }
    }

    /// Sets how much memory the copies of changed slots may take, before some are dropped and rebuilt on demand.
    pub fn set_cache_bytes(&mut self, bytes: usize) {
        self.changes.cache_bytes = bytes;
    }

    /// Shares these slots of `source`, which it does not have yet.
    pub fn add_slots(&mut self, source: &Keyspace, slots: impl Iterator<Item = Slot>) {
        let tables = source.tables(0);
        let keyspace = &mut self.workspace.keyspace;
        let mut has_deletions = false;
        for slot in slots {
            keyspace.databases[0].share_slot(tables, slot);
            has_deletions |= tables.slot_deleted(slot) > 0;
        }
        // A change here must be newer than every WATCH of these slots.
        keyspace.sequence = keyspace.sequence.max(source.sequence);
        if let Some(tombstones) = tables.tombstones().filter(|_| has_deletions) {
            self.workspace.tombstones = tombstones.clone();
        }
        for key in source.keys_of_blocked_clients().filter(|key| source.is_key_locked(0, key)) {
            self.awaited.entry(key.to_vec()).or_default();
        }
        self.follow_size_of(source);
    }

    /// Sets the memory limits. `budget` is that of the whole shard `source`. With `is_full`, nothing may grow.
    pub fn limit(&mut self, source: &Keyspace, budget: Budget, is_full: Option<Error>) {
        self.follow_size_of(source);
        self.workspace.keyspace.budget = budget;
        self.workspace.is_full = is_full
            .or_else(|| self.workspace.keyspace.out_of_memory())
            .or(source.full_databases().check(0).err());
    }

    fn follow_size_of(&mut self, source: &Keyspace) {
        self.workspace.set_used_memory(source.used_memory().saturating_add_signed(self.growth_bytes));
    }

    /// By how much the changes grow the accounted size of the shard; 0 if they shrink it.
    pub fn growth_bytes(&self) -> u64 {
        self.growth_bytes.max(0).cast_unsigned()
    }

    /// Runs calls until their answers or their work fill a round.
    pub fn run(&mut self, calls: impl Iterator<Item = Call>, terms: RoundTerms<'_>) -> RoundAnswers {
        self.workspace.clock_ahead_ms = terms.clock_ahead_ms;
        self.workspace.may_rewrite = terms.may_rewrite;
        let mut round = RoundAnswers::default();
        let mut bytes = 0;
        let mut work = 0;
        for call in calls {
            let may_decline = terms.may_decline || !round.list.is_empty();
            let answer = self.kept.take().or_else(|| self.failure.clone());
            let Some(mut answer) = answer.or_else(|| self.try_call(&call, terms, may_decline, &mut work))
            else {
                break;
            };
            if let Err(error) = self.answers.resize(terms.answer_copies.max(1) * (bytes + answer.bytes())) {
                answer = Answer::of_fault(error.into());
            }
            if answer.ends_request() {
                self.failure = Some(Answer { has_changed: false, ..answer.clone() });
            }
            if bytes + answer.bytes() > terms.answer_bytes {
                round.next_bytes = answer.bytes();
                self.kept = Some(answer);
                break;
            }
            bytes += answer.bytes();
            round.list.push(answer);
        }
        self.answers.shrink_to(terms.answer_copies * bytes + round.next_bytes);
        round
    }

    /// `None` if the call is declined. `work` is that of the round so far.
    fn try_call(
        &mut self,
        call: &Call,
        terms: RoundTerms<'_>,
        may_decline: bool,
        work: &mut usize,
    ) -> Option<Answer> {
        let prepared = Parsed::of(call).and_then(|parsed| {
            let clock_ms = (terms.clock_of)(call.slot).ok_or_else(Fault::malformed)?;
            self.changes.restore(&mut self.workspace, call.slot)?;
            Ok((parsed, clock_ms))
        });
        let (parsed, clock_ms) = match prepared {
            Ok(prepared) => prepared,
            Err(fault) => return Some(Answer::of_fault(fault)),
        };
        let own_work = match &parsed.target {
            Target::Query(Query::Slots(query)) => query.estimate(call, &self.workspace.keyspace),
            _ => parsed.estimate(&self.workspace.keyspace, clock_ms),
        };
        *work = work.saturating_add(own_work);
        if may_decline && *work > ROUND_WORK
            || terms.may_decline && self.overtakes_blocked_client(call, &parsed)
        {
            return None;
        }
        let answer = match parsed.target {
            Target::Query(Query::Slots(query)) => {
                let context = Context { runner: terms.runner, ..Context::default() };
                context.run(own_work > work::SHORT, || self.visit_slots(call, query, &parsed, terms))
            }
            Target::Command(command) if call.is_flush() => self.flush(call, command),
            Target::Command(command) if command.is_write() => {
                let write = Write { slot: call.slot, command, args: &parsed.args, clock_ms, work: own_work };
                self.write(call, &parsed, &write, terms)
            }
            _ => Ok(self.workspace.run(call, &parsed, clock_ms, terms.runner)),
        };
        Some(answer.unwrap_or_else(Answer::of_fault))
    }

    /// Whether a call may take what an earlier request has added for a blocked client. Only `Finish` serves that one.
    fn overtakes_blocked_client(&self, call: &Call, parsed: &Parsed<'_>) -> bool {
        let Target::Command(command) = parsed.target else { return false };
        if self.awaited.is_empty() || !command.is_write() {
            return false;
        }
        let keeps_elements = |(_, access): (usize, &str)| matches!(access, "RW insert" | "RW update");
        if command.flags.has(Flags::DENYOOM) && command.accesses(&parsed.args).all(keeps_elements) {
            return false;
        }
        let mut overtakes = false;
        parsed.for_each_key(&mut |key| {
            overtakes |=
                self.awaited.get(key).copied().flatten().is_some_and(|earlier| earlier < call.request);
        });
        overtakes
    }

    fn write(
        &mut self,
        call: &Call,
        parsed: &Parsed<'_>,
        write: &Write<'_>,
        terms: RoundTerms<'_>,
    ) -> Result<Answer, Fault> {
        let before = self.changes.prepare(&mut self.workspace, write)?;
        let used_bytes = self.workspace.keyspace.used_memory();
        let answer = self.workspace.run(call, parsed, write.clock_ms, terms.runner);
        self.growth_bytes += self.workspace.keyspace.used_memory().wrapping_sub(used_bytes).cast_signed();
        // A script that was added to the cache stays there when its slot is dropped.
        let is_effect = answer.has_changed && !write.command.keys.is_empty();
        let packed = answer.rewritten.as_deref().unwrap_or(&call.packed);
        self.changes.record(&mut self.workspace, write, &before, is_effect.then_some((call.seed, packed)))?;
        if is_effect && !self.awaited.is_empty() {
            parsed.for_each_key(&mut |key| {
                if let Some(first) = self.awaited.get_mut(key) {
                    first.get_or_insert(call.request);
                }
            });
        }
        Ok(answer)
    }

    fn flush(&mut self, call: &Call, command: &Command) -> Result<Answer, Fault> {
        self.workspace.admit(command, call)?;
        let bytes: usize = call.slots().map(|slot| self.changes.flush(&mut self.workspace, slot)).sum();
        self.growth_bytes -= (bytes as u64).cast_signed();
        self.workspace.set_used_memory(self.workspace.keyspace.used_memory().saturating_sub(bytes as u64));
        let mut out = self.workspace.recorder(call);
        out.ok();
        Ok(Answer { has_changed: true, reply: Reply::encode(Ok(out.bytes), &[]), rewritten: None })
    }

    /// Answers a query one slot at a time, so that the cache need not hold them all.
    fn visit_slots(
        &mut self,
        call: &Call,
        query: SlotQuery,
        parsed: &Parsed<'_>,
        terms: RoundTerms<'_>,
    ) -> Result<Answer, Fault> {
        let mut out = self.workspace.recorder(call);
        let mut visit = query.begin(call, &parsed.args)?;
        for slot in call.slots() {
            let clock_ms = (terms.clock_of)(slot).ok_or_else(Fault::malformed)?;
            self.changes.restore(&mut self.workspace, slot)?;
            if self.workspace.keyspace.count_in_slot(0, slot) == 0 {
                continue;
            }
            let reader = self.workspace.reader(call, clock_ms, Context::default());
            if visit.slot(&reader, slot, &mut out).is_break() {
                break;
            }
        }
        visit.end(&mut out);
        out.check()?;
        Ok(Answer { has_changed: false, reply: Reply::encode(Ok(out.bytes), &[]), rewritten: None })
    }
}
