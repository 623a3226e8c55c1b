//! Commands that wait for a key: BLPOP, XREAD with BLOCK, and their relatives.
//!
//! Contract: a waiting command is a part of the replicated state, like a value. So every replica knows who is next, and serves the command right
//! behind the write that fills its key, before any other client sees the element. The order is that of Redis: key by key as they were filled, and
//! for each key the clients as they came. All of them are forgotten when another leader begins, because their clients are connected to the old one.
//!
//! Left out: time-outs. The leader ends a wait by a command of its own; see [`blocking`](crate::command::blocking).

use crate::{
    ArgVec, Clients, Command, Context, Flags, Keyspace, RestoreError, Run, Slot, SplitMix64, argv,
    command::series,
    lookup, read_number, slot_of,
    snapshot::chunks::{Chunks, read_text},
    value::{Encoding, ValueRef},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    io::BufRead,
    sync::Arc,
};

/// The commands that wait.
#[derive(Clone, Debug, Default)]
pub(crate) struct Waiters {
    waiting: Arc<Waiting>,
    /// The keys that changed since the last command, and that somebody waits for, in the order of their first change.
    ready: Vec<(u16, Vec<u8>)>,
    /// The same keys.
    noted: BTreeSet<(u16, Vec<u8>)>,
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
}

#[derive(Debug)]
struct Waiter {
    db: u16,
    command: &'static Command,
    args: Vec<Vec<u8>>,
}

/// Whether a key can serve a waiter.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Offer {
    /// Nothing, for nobody.
    Nothing,
    /// A value of another type than this waiter wants.
    Other,
    Value,
    /// The stream that the waiter's group belonged to is gone.
    Gone,
}

impl Waiter {
    fn args(&self) -> ArgVec<'_> {
        self.args.iter().map(Vec::as_slice).collect()
    }

    fn reads_group(&self) -> bool {
        self.command.flags.has(Flags::READS_GROUP)
    }

    fn reads_series(&self) -> bool {
        self.command.group == series::MODULE
    }

    /// Calls `f` with each key that the command waits for.
    fn for_each_key(&self, f: &mut dyn FnMut(&[u8])) {
        let mut is_first = true;
        let moves = ["blmove", "brpoplpush"].contains(&self.command.name);
        self.command.for_each_key(&self.args(), &mut |key| {
            if is_first || !moves {
                f(key);
            }
            is_first = false;
        });
    }
}

impl Waiting {
    fn insert(&mut self, number: u64, waiter: Arc<Waiter>) {
        waiter.for_each_key(&mut |key| {
            let queue = self.by_key.entry(key.to_vec()).or_default();
            if queue.waiters.insert(number) {
                queue.watching += usize::from(waiter.reads_group() || waiter.reads_series());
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
                }
                if queue.waiters.is_empty() {
                    self.by_key.remove(key);
                }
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

    /// Adds a command behind all others; returns its number.
    pub(crate) fn add(&mut self, db: u16, command: &'static Command, args: Vec<Vec<u8>>) -> u64 {
        let waiting = Arc::make_mut(&mut self.waiting);
        waiting.count += 1;
        let number = waiting.count;
        waiting.insert(number, Arc::new(Waiter { db, command, args }));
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
        }
        true
    }

    /// Like [`remove`](Self::remove), when the time of a wait is over. TS.READ is served instead, with the samples that are there.
    pub(crate) fn stop(&mut self, number: u64) -> bool {
        let Some(waiter) = self.waiting.waiters.get(&number).filter(|it| it.reads_series()).cloned() else {
            return self.remove(number);
        };
        let last = Waiter { args: series::without_wait(&waiter.args), ..*waiter };
        Arc::make_mut(&mut self.waiting).insert(number, Arc::new(last));
        self.note(waiter.db, waiter.args[1].clone());
        self.undo.iter_mut().for_each(|undo| undo.push((number, Some(Arc::clone(&waiter)))));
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
        if !self.is_empty() {
            self.waiting = Arc::new(Waiting { count: self.waiting.count, ..Waiting::default() });
        }
    }

    /// Notes that a key has changed; `form` is that of its value, or `None` when it was removed.
    pub(crate) fn changed(&mut self, db: u16, key: &[u8], form: Option<Encoding>) {
        let may_serve = matches!(
            form,
            Some(Encoding::List | Encoding::SmallSortedSet | Encoding::SortedSet | Encoding::Stream)
        );
        if self.waiting.by_key.get(key).is_some_and(|queue| may_serve || queue.watching > 0) {
            self.note(db, key.to_vec());
        }
    }

    /// Notes that any key of a database may have changed.
    pub(crate) fn changed_all(&mut self, db: u16) {
        let waiting = Arc::clone(&self.waiting);
        waiting.by_key.keys().for_each(|key| self.note(db, key.clone()));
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

    /// The next command that waits for a key, from this number on.
    fn next(&self, db: u16, key: &[u8], from: u64) -> Option<(u64, Arc<Waiter>)> {
        let mut waiters = self.waiting.by_key.get(key)?.waiters.range(from..);
        waiters.find_map(|number| {
            let waiter = self.waiting.waiters.get(number)?;
            (waiter.db == db).then(|| (*number, Arc::clone(waiter)))
        })
    }

    /// The replicated part, for a snapshot.
    pub(crate) fn waiting(&self) -> Arc<Waiting> {
        Arc::clone(&self.waiting)
    }

    /// Reads what [`Waiting::write`] wrote.
    pub(crate) fn restore<R: BufRead>(databases: u16, from: &mut R) -> Result<Waiters, RestoreError> {
        const WRONG: RestoreError = RestoreError::Malformed("a waiting command that cannot be");
        let mut waiting = Waiting { count: read_number(from)?, ..Waiting::default() };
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
            waiting.insert(number, Arc::new(Waiter { db, command, args }));
        }
        Ok(Waiters { waiting: Arc::new(waiting), ..Waiters::default() })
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

    /// Whether a command still waits.
    pub fn is_waiting(&self, waiter: u64) -> bool {
        self.waiters.waiting.waiters.contains_key(&waiter)
    }

    /// Adds a command that waits; returns its number.
    pub fn wait(&mut self, db: u16, command: &'static Command, args: Vec<Vec<u8>>) -> u64 {
        self.waiters.add(db, command, args)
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
    pub(crate) fn displace_waiters(&mut self, slots: &[Slot], clients: &mut dyn Clients) {
        let queues =
            self.waiters.waiting.by_key.iter().filter(|(key, _)| slots.binary_search(&slot_of(key)).is_ok());
        let displaced: BTreeSet<u64> = queues.flat_map(|(_, queue)| &queue.waiters).copied().collect();
        for number in displaced {
            self.waiters.remove(number);
            clients.displaced(number);
        }
    }

    /// Whether [`serve`](Self::serve) has something to do.
    pub fn has_ready(&self) -> bool {
        !self.waiters.ready.is_empty()
    }

    /// Serves the commands that waited for what the last command has changed. `now_ms` and `seed` are those of its entry.
    pub fn serve(&mut self, now_ms: u64, seed: u64, context: Context<'_>, clients: &mut dyn Clients) {
        let mut seeds = SplitMix64::new(seed);
        let context = Context { may_wait: true, ..context };
        // BLMOVE may fill further keys. They are served after those that are ready now.
        while !self.waiters.ready.is_empty() {
            self.waiters.noted.clear();
            for (db, key) in std::mem::take(&mut self.waiters.ready) {
                let mut from = 0;
                while let Some((number, waiter)) = self.waiters.next(db, &key, from) {
                    from = number + 1;
                    match self.offer(db, &key, &waiter) {
                        Offer::Nothing => break,
                        Offer::Other => continue,
                        Offer::Gone => {
                            clients.reply_to(number).error(GONE);
                            self.waiters.remove(number);
                            clients.served(number);
                            continue;
                        }
                        Offer::Value => {}
                    }
                    let Run::Write(run) = waiter.command.run else { continue };
                    let sink = clients.reply_to(number);
                    self.set_author(sink.author());
                    let mut writer = self.writer(db, now_ms, seeds.draw()).within(context).serving(&key);
                    let outcome = writer.run((waiter.command, run), &waiter.args(), sink);
                    if writer.take_wait().is_some() {
                        continue;
                    }
                    if let Err(error) = outcome {
                        let text = error.text();
                        sink.error(if text.starts_with(b"NOGROUP") { NO_GROUP } else { text });
                    }
                    self.waiters.remove(number);
                    clients.served(number);
                }
            }
        }
    }

    /// Looks whether a key that has changed can serve a waiter.
    fn offer(&self, db: u16, key: &[u8], waiter: &Waiter) -> Offer {
        let value = self.tables(db).get(key, self.locate(key)).map(|record| record.value);
        let group = match value {
            Some(ValueRef::List(_)) => "list",
            Some(ValueRef::SortedSet(_)) => "sorted-set",
            Some(ValueRef::Stream(_)) => "stream",
            _ => "",
        };
        if waiter.command.group == group || waiter.reads_series() {
            Offer::Value
        } else if waiter.reads_group() {
            Offer::Gone
        } else if value.is_none()
            && self.waiters.waiting.by_key.get(key).is_none_or(|queue| queue.watching == 0)
        {
            Offer::Nothing
        } else {
            Offer::Other
        }
    }
}

/// The reply to XREADGROUP when its group is gone.
const NO_GROUP: &[u8] = b"NOGROUP the consumer group this client was blocked on no longer exists";
/// The same when its stream is gone.
const GONE: &[u8] = b"UNBLOCKED the stream key no longer exists";
