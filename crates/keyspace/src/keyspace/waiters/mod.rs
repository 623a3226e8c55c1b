//! Commands that wait for a key: BLPOP, XREAD with BLOCK, and their relatives.
//!
//! Contract: a waiting command is a part of the replicated state, like a value. So every replica knows who is next, and serves the command right
//! behind the write that fills its key, before any other client sees the element. The order is that of Redis: key by key as they were filled, and
//! for each key the clients as they came. All of them are forgotten when another leader begins, because their clients are connected to the old one.
//!
//! Left out: time-outs. The leader ends a wait by a command of its own; see [`blocking`](crate::command::blocking).

mod claim_timers;
mod conditions;
mod level_2;
mod serve;
mod wakeups;

use crate::{
    ArgVec, Args, Clients, Command, Feature, FeatureLevel, Flags, Keyspace, RestoreError, Slot, argv,
    command::{routed, series, stream},
    lookup, placement_slot, read_number, slot_of,
    snapshot::chunks::{Chunks, read_text},
    value::Encoding,
};
use claim_timers::ClaimTimers;
pub(crate) use conditions::Condition;
use conditions::ConditionIndex;
use std::{
    collections::{BTreeMap, BTreeSet},
    io::BufRead,
    sync::Arc,
};
pub use wakeups::WAKE_INTERVAL;

/// The commands that wait.
#[derive(Clone, Debug, Default)]
pub(crate) struct Waiters {
    waiting: Arc<Waiting>,
    /// The keys that changed since the last command, and that somebody waits for, in the order of their first change.
    ready: Vec<(u16, Vec<u8>)>,
    /// The same keys.
    noted: BTreeSet<(u16, Vec<u8>)>,
    /// The number and key of the TS.READ whose wait the last command has ended. It still has to reply.
    timed_out: Option<(u64, Vec<u8>)>,
    timers: ClaimTimers,
    /// At least the keys that have data for an `await-key`, each with the time when it should be woken.
    unwoken: BTreeMap<Vec<u8>, u64>,
    /// During a trial: the numbers that were added, and those that were removed with their commands.
    undo: Option<Vec<(u64, Option<Arc<Waiter>>)>>,
}

/// A state of the waiters that a trial can return to.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Mark {
    steps: usize,
    ready: usize,
}

/// The replicated part.
#[derive(Clone, Debug, Default)]
pub(crate) struct Waiting {
    /// Number of commands that have waited so far.
    count: u64,
    waiters: BTreeMap<u64, Arc<Waiter>>,
    by_key: BTreeMap<Vec<u8>, Queue>,
}

/// The commands that wait for a key.
#[derive(Clone, Debug, Default)]
struct Queue {
    waiters: BTreeSet<u64>,
    /// How many of them also want to know when the key is gone.
    watching: usize,
    /// How many of them are an `await-key`.
    awaiting: usize,
    conditions: ConditionIndex,
}

#[derive(Debug)]
struct Waiter {
    db: u16,
    command: &'static Command,
    args: Vec<Vec<u8>>,
}

impl Waiter {
    fn args(&self) -> ArgVec<'_> {
        self.args.iter().map(Vec::as_slice).collect()
    }

    /// Whether it is an `await-key`, which consumes nothing.
    fn only_awaits(&self) -> bool {
        self.command.flags.has(Flags::ROUTED)
    }

    fn reads_group(&self) -> bool {
        let command = if self.command.flags.has(Flags::ROUTED) {
            routed::unwrapped(self.command, &self.args()).0
        } else {
            self.command
        };
        command.flags.has(Flags::READS_GROUP)
    }

    fn reads_series(&self) -> bool {
        self.command.group == series::MODULE
    }

    fn for_each_condition(&self, f: &mut dyn FnMut(&[u8], Condition)) {
        let args = self.args();
        let (command, args) = routed::unwrapped(self.command, &args);
        BlockingCall { command, args }.for_each_condition(f);
    }

    fn for_each_key(&self, f: &mut dyn FnMut(&[u8])) {
        BlockingCall { command: self.command, args: &self.args() }.for_each_key(f);
    }
}

/// A blocking command with its arguments.
pub(crate) struct BlockingCall<'a> {
    pub(crate) command: &'static Command,
    pub(crate) args: Args<'a>,
}

impl BlockingCall<'_> {
    /// Like [`for_each_key`](Self::for_each_key), with what the command needs from each key.
    pub(crate) fn for_each_condition(&self, f: &mut dyn FnMut(&[u8], Condition)) {
        let reads_group = self.command.flags.has(Flags::READS_GROUP);
        let condition = match self.command.group {
            "stream" => return stream::for_each_condition(self.args, reads_group, f),
            "list" => Some(Condition::List),
            "sorted-set" => Some(Condition::SortedSet),
            _ => series::condition(self.args),
        };
        if let Some(condition) = condition {
            self.for_each_key(&mut |key| f(key, condition.clone()));
        }
    }

    /// Calls `f` with each key that the command waits for.
    fn for_each_key(&self, f: &mut dyn FnMut(&[u8])) {
        let mut is_first = true;
        let moves = ["blmove", "brpoplpush"].contains(&self.command.name);
        self.command.for_each_key(self.args, &mut |key| {
            if is_first || !moves {
                f(key);
            }
            is_first = false;
        });
    }
}

impl Waiting {
    fn insert(&mut self, number: u64, waiter: Arc<Waiter>) {
        self.remove(number);
        waiter.for_each_key(&mut |key| {
            let queue = self.by_key.entry(key.to_vec()).or_default();
            if queue.waiters.insert(number) {
                queue.watching += usize::from(waiter.reads_group() || waiter.reads_series());
                queue.awaiting += usize::from(waiter.only_awaits());
            }
        });
        waiter.for_each_condition(&mut |key, condition| {
            if let Some(queue) = self.by_key.get_mut(key) {
                queue.conditions.insert(waiter.db, condition, number);
            }
        });
        self.waiters.insert(number, waiter);
    }

    fn remove(&mut self, number: u64) -> Option<Arc<Waiter>> {
        let waiter = self.waiters.remove(&number)?;
        waiter.for_each_key(&mut |key| {
            if let Some(queue) = self.by_key.get_mut(key) {
                if queue.waiters.remove(&number) {
                    queue.watching -= usize::from(waiter.reads_group() || waiter.reads_series());
                    queue.awaiting -= usize::from(waiter.only_awaits());
                }
                if queue.waiters.is_empty() {
                    self.by_key.remove(key);
                }
            }
        });
        waiter.for_each_condition(&mut |key, condition| {
            if let Some(queue) = self.by_key.get_mut(key) {
                queue.conditions.remove(waiter.db, condition, number);
            }
        });
        Some(waiter)
    }

    /// Writes the replicated part.
    pub(crate) fn write(&self, out: &mut Chunks<'_>) {
        out.number(self.count);
        out.number(self.waiters.len() as u64);
        for (number, waiter) in &self.waiters {
            out.number(*number);
            out.number(waiter.db.into());
            let mut packed = Vec::new();
            argv::pack(&mut packed, waiter.args.iter().map(Vec::as_slice));
            out.text(&packed);
        }
    }
}

impl Waiters {
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.waiters.is_empty()
    }

    /// Number of commands that wait.
    pub(crate) fn len(&self) -> usize {
        self.waiting.waiters.len()
    }

    /// The memory of the index if this command waits too; 0 for a command with few keys, which may always wait.
    pub(crate) fn index_bytes_with(&self, args: Args<'_>) -> usize {
        const FEW_ARGUMENTS: usize = 256;
        const KEY_BYTES: usize = 1024;
        if args.len() <= FEW_ARGUMENTS { 0 } else { (self.waiting.by_key.len() + args.len()) * KEY_BYTES }
    }

    /// Adds a command behind all others; returns its number.
    fn add(&mut self, waiter: Arc<Waiter>) -> u64 {
        let waiting = Arc::make_mut(&mut self.waiting);
        waiting.count += 1;
        let number = waiting.count;
        waiting.insert(number, waiter);
        self.undo.iter_mut().for_each(|undo| undo.push((number, None)));
        number
    }

    /// Ends a wait; returns false when it is over already.
    pub(crate) fn remove(&mut self, waiter: u64) -> bool {
        if !self.waiting.waiters.contains_key(&waiter) {
            return false;
        }
        let removed = Arc::make_mut(&mut self.waiting).remove(waiter);
        if let Some(undo) = &mut self.undo {
            undo.push((waiter, removed));
        } else if let Some(removed) = removed.filter(|_| !self.timers.is_empty()) {
            removed.for_each_key(&mut |key| {
                if !self.has_claims(removed.db, key) {
                    self.timers.set(removed.db, key, None);
                }
            });
        }
        true
    }

    /// Like [`remove`](Self::remove), when the time of a wait is over. TS.READ is served instead, with the samples that are there.
    pub(crate) fn stop(&mut self, number: u64, level: u16) -> bool {
        let Some(waiter) = self.waiting.waiters.get(&number).filter(|it| it.reads_series()).cloned() else {
            return self.remove(number);
        };
        if level.supports(Feature::Redis86) {
            self.timed_out = Some((number, waiter.args[1].clone()));
        } else {
            self.time_out_at_level_2(number, waiter);
        }
        true
    }

    pub(crate) fn begin_trial(&mut self) {
        self.undo = Some(Vec::new());
    }

    pub(crate) fn end_trial(&mut self) {
        self.undo = None;
    }

    pub(crate) fn mark(&self) -> Mark {
        Mark { steps: self.undo.as_ref().map_or(0, Vec::len), ready: self.ready.len() }
    }

    /// Takes back the changes of a trial since a mark.
    pub(crate) fn return_to(&mut self, mark: Mark) {
        for (number, removed) in self.undo.iter_mut().flat_map(|undo| undo.drain(mark.steps..).rev()) {
            let waiting = Arc::make_mut(&mut self.waiting);
            match removed {
                Some(waiter) => waiting.insert(number, waiter),
                None => {
                    waiting.remove(number);
                    waiting.count -= 1;
                }
            }
        }
        self.ready.drain(mark.ready..).for_each(|key| _ = self.noted.remove(&key));
    }

    /// Forgets all commands that wait.
    pub(crate) fn clear(&mut self) {
        self.timers = ClaimTimers::default();
        self.unwoken.clear();
        if !self.is_empty() {
            self.waiting = Arc::new(Waiting { count: self.waiting.count, ..Waiting::default() });
        }
    }

    /// Notes that a key has changed; `form` is that of its value, or `None` when it was removed.
    pub(crate) fn changed(&mut self, db: u16, key: &[u8], form: Option<Encoding>) {
        let may_serve = matches!(
            form,
            Some(
                Encoding::SmallList
                    | Encoding::List
                    | Encoding::SmallSortedSet
                    | Encoding::SortedSet
                    | Encoding::Stream
            )
        );
        if self.waiting.by_key.get(key).is_some_and(|queue| may_serve || queue.watching > 0) {
            self.note(db, key.to_vec());
        }
    }

    /// Whether XREADGROUP with CLAIM is blocked on a key.
    pub(crate) fn has_claims(&self, db: u16, key: &[u8]) -> bool {
        self.conditions(key).is_some_and(|conditions| conditions.has_claims(db))
    }

    fn conditions(&self, key: &[u8]) -> Option<&ConditionIndex> {
        self.waiting.by_key.get(key).map(|queue| &queue.conditions)
    }

    fn note(&mut self, db: u16, key: Vec<u8>) {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::WakeUpMissed)
            && self.waiting.by_key[&key].waiters.contains(&self.waiting.count)
        {
            return;
        }
        let place = (db, key);
        if self.noted.insert(place.clone()) {
            self.ready.push(place);
        }
    }

    /// The replicated part, for a snapshot.
    pub(crate) fn waiting(&self) -> Arc<Waiting> {
        Arc::clone(&self.waiting)
    }

    /// Reads what [`Waiting::write`] wrote.
    pub(crate) fn restore<R: BufRead>(databases: u16, from: &mut R) -> Result<Waiters, RestoreError> {
        const WRONG: RestoreError = RestoreError::Malformed("a waiting command that cannot be");
        let mut waiting = Waiting { count: read_number(from)?, ..Waiting::default() };
        let mut timers = ClaimTimers::default();
        let mut last = 0;
        for _ in 0..read_number(from)? {
            let (number, db) = (read_number(from)?, read_number(from)?);
            let db = u16::try_from(db).ok().filter(|db| *db < databases).ok_or(WRONG)?;
            let packed = read_text(from)?;
            let mut rest = packed.as_slice();
            let args = argv::unpack(&mut rest).map_err(|_| WRONG)?;
            let command = args.first().and_then(|name| lookup(name)?.resolve(&args).ok()).ok_or(WRONG)?;
            let waits = command.flags.has(Flags::BLOCKING);
            if number <= last || number > waiting.count || !rest.is_empty() || !waits {
                return Err(WRONG);
            }
            last = number;
            let args = args.iter().map(|arg| arg.to_vec()).collect();
            let waiter = Waiter { db, command, args };
            waiter.for_each_condition(&mut |key, condition| {
                if condition.is_claim() {
                    timers.set(db, key, Some(0));
                }
            });
            waiting.insert(number, Arc::new(waiter));
        }
        let awaited = waiting.by_key.iter().filter(|(_, queue)| queue.awaiting > 0);
        let unwoken = awaited.map(|(key, _)| (key.clone(), 0)).collect();
        Ok(Waiters { waiting: Arc::new(waiting), timers, unwoken, ..Waiters::default() })
    }
}

impl Keyspace {
    /// Number of commands that wait for a key.
    pub fn waiters(&self) -> usize {
        self.waiters.len()
    }

    /// Number of keys that commands wait for, and of those among them whose removal ends a wait.
    pub fn awaited_keys(&self) -> (usize, usize) {
        let queues = self.waiters.waiting.by_key.values();
        (queues.len(), queues.filter(|queue| queue.watching > 0).count())
    }

    /// The keys for which a command waits that will take their data itself.
    pub(crate) fn keys_of_blocked_clients(&self) -> impl Iterator<Item = &[u8]> {
        let queues = self.waiters.waiting.by_key.iter();
        queues.filter(|(_, queue)| queue.waiters.len() > queue.awaiting).map(|(key, _)| key.as_slice())
    }

    /// Whether a command still waits.
    pub fn is_waiting(&self, waiter: u64) -> bool {
        self.waiters.waiting.waiters.contains_key(&waiter)
    }

    /// Adds a command that waits; returns its number.
    pub fn wait(&mut self, db: u16, command: &'static Command, args: Vec<Vec<u8>>) -> u64 {
        let waiter = Arc::new(Waiter { db, command, args });
        let number = self.waiters.add(Arc::clone(&waiter));
        if waiter.reads_group() {
            waiter.for_each_key(&mut |key| self.schedule_claims(db, key));
        }
        number
    }

    /// The number of the last command that began to wait.
    pub fn last_waiter(&self) -> u64 {
        self.waiters.waiting.count
    }

    /// Removes a waiting command without serving it. Returns whether it was still waiting.
    pub fn remove_waiter(&mut self, waiter: u64) -> bool {
        self.waiters.remove(waiter)
    }

    /// Forgets all commands that wait, because their clients have lost this leader.
    pub fn forget_waiters(&mut self) {
        self.waiters.clear();
    }

    /// Ends the waits for keys of these slots, which are ascending.
    pub fn displace_waiters(&mut self, slots: &[Slot], clients: &mut dyn Clients) {
        let Waiting { waiters, by_key, .. } = &*self.waiters.waiting;
        let mut displaced = BTreeSet::new();
        for (key, queue) in by_key {
            let slot = slot_of(key);
            let leaves =
                |number: &&u64| slots.binary_search(&placement_slot(waiters[*number].db, slot)).is_ok();
            displaced.extend(queue.waiters.iter().filter(leaves).copied());
        }
        for number in displaced {
            self.waiters.remove(number);
            clients.displaced(number);
        }
    }

    /// Notes that a database is flushed or swapped. That changes only the keys that exist in one of `holders`.
    pub(crate) fn wake_database(&mut self, db: u16, holders: &[u16]) {
        for key in self.waiters.waiting().by_key.keys() {
            if !self.rules.level.supports(Feature::Redis86)
                || holders.iter().any(|holder| self.stored_value(*holder, key).is_some())
            {
                self.waiters.note(db, key.clone());
            }
        }
    }
}
