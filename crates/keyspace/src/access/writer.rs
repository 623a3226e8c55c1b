//! The changes that a command makes to the keyspace.

use crate::{
    Args, Command, Context, Error, Feature, FeatureLevel, Flags, Key, Keyspace, Outcome, Reader, Sink,
    access::{random::SplitMix64, undo::Undo},
    command::{WriteFn, work},
    copies::Mutation,
    keyspace::{
        checksum::Change,
        database::Database,
        scripts::{Scripts, Sha},
        table::{NewRecord, Record},
    },
    moves::redo::Ran,
    value::{CollectionSize, Content, Data, Encoding, Moment, NewValue, Rules, ValueRef},
};
use std::{ops::Range, sync::atomic::Ordering};

/// Applies the changes of one command to one database.
///
/// All changes of the command have one change sequence, which the first change takes: a command that changes
/// nothing does not advance it. A key whose deadline the clock has reached is absent; the writer removes it when
/// the command accesses it.
#[derive(Debug)]
pub struct Writer<'a> {
    pub(super) keyspace: &'a mut Keyspace,
    db: u16,
    now_ms: u64,
    seed: u64,
    sequence: Option<u64>,
    context: Context<'a>,
    /// Set while a script of a log of level 1 runs.
    undo: Option<Box<Undo>>,
    /// The key whose change runs a blocked command again. Below level 3, the command sees no other key.
    serving: Option<&'a [u8]>,
    /// The name of the next change for those who want to know, if it differs from that in the checksum.
    pub(super) event: Option<&'static str>,
    /// Set when the command has found nothing and waits: its arguments, if they differ from those that it got.
    wait: Option<Option<Vec<Vec<u8>>>>,
    /// The hash of the key whose use was counted last. A command often looks at its key several times.
    counted: Option<u64>,
    /// The accounted memory before the first write of a transaction or a script.
    start_bytes: Option<u64>,
    rewritten: Option<Vec<Vec<u8>>>,
}

impl Keyspace {
    /// A writer for one command of an entry whose clock is `now_ms` and whose random seed is `seed`.
    pub fn writer(&mut self, db: u16, now_ms: u64, seed: u64) -> Writer<'_> {
        Writer::new(self, db, now_ms, seed)
    }
}

impl<'a> Writer<'a> {
    pub(crate) fn new(keyspace: &'a mut Keyspace, db: u16, now_ms: u64, seed: u64) -> Writer<'a> {
        assert!(db < keyspace.databases(), "database {db} does not exist");
        keyspace.touch(db);
        Writer {
            keyspace,
            db,
            now_ms,
            seed,
            sequence: None,
            context: Context::default(),
            undo: None,
            serving: None,
            event: None,
            wait: None,
            counted: None,
            start_bytes: None,
            rewritten: None,
        }
    }

    /// Sets the conditions under which the command runs.
    #[must_use]
    pub fn within(self, context: Context<'a>) -> Writer<'a> {
        Writer { context, ..self }
    }

    /// Marks the command as a blocked one that runs again because this key has changed.
    pub(crate) fn serving(self, key: &'a [u8]) -> Writer<'a> {
        Writer { serving: Some(key), ..self }
    }

    /// Whether a command that may wait looks at this key.
    pub(crate) fn serves(&self, key: &[u8]) -> bool {
        self.serving.is_none_or(|serving| serving == key || self.rules().level.supports(Feature::Redis86))
    }

    /// Whether the command has waited, and now runs again.
    pub(crate) fn has_waited(&self) -> bool {
        self.serving.is_some()
    }

    /// The command has found nothing. It waits if it may, and otherwise its reply is null. `rewritten` are its arguments from now on.
    pub(crate) fn wait(
        &mut self,
        args: Args<'_>,
        rewritten: Option<Vec<Vec<u8>>>,
        out: &mut dyn Sink,
    ) -> Outcome {
        if !self.context.may_wait {
            out.null_array();
            return Ok(());
        }
        if !self.has_waited() {
            self.keyspace.hold(self.keyspace.waiters.index_bytes_with(args))?;
        }
        self.wait = Some(rewritten);
        Ok(())
    }

    /// Whether the command waits. Then it has written no reply; its arguments are in here if they differ from those that it got.
    pub fn take_wait(&mut self) -> Option<Option<Vec<Vec<u8>>>> {
        self.wait.take()
    }

    /// Ends the wait of a command; returns false when it is over already.
    pub(crate) fn stop_waiting(&mut self, waiter: u64) -> bool {
        self.keyspace.waiters.stop(waiter, self.keyspace.rules.level)
    }

    /// Gives the next change Redis's name of the event, if several commands make the same change.
    pub(crate) fn named(&mut self, event: &'static str) -> &mut Writer<'a> {
        self.event = Some(event);
        self
    }

    /// Adds a further event to the last change of a key.
    pub(crate) fn notify(&mut self, event: &'static str, key: &[u8]) {
        self.keyspace.notify(self.db, event, key);
    }

    /// Moves the events with this name before the others that follow the first `earlier` effects.
    pub(crate) fn announce_first(&mut self, event: &str, earlier: usize) {
        if let Some(effects) = &mut self.keyspace.effects {
            effects[earlier..].sort_by_key(|effect| effect.event != event);
        }
    }

    /// Runs `change`. With `is_quiet`, subscribers and caches are not told of it, because it concerns only an encoding.
    pub(crate) fn quietly(&mut self, is_quiet: bool, change: impl FnOnce(&mut Writer<'a>)) {
        let effects = self.keyspace.effects.take_if(|_| is_quiet);
        change(self);
        if is_quiet {
            self.keyspace.effects = effects;
        }
    }

    /// The conditions under which the command runs.
    pub fn context(&self) -> Context<'a> {
        self.context
    }

    /// Runs `f`. If it returns false, takes back its changes of data.
    pub(crate) fn attempt(&mut self, f: impl FnOnce(&mut Writer<'a>) -> bool) {
        self.undo = Some(Box::default());
        let is_done = f(self);
        #[cfg(feature = "bugs")]
        let is_done = is_done || kvorum_bugs::has(kvorum_bugs::Bug::HalfScriptKept);
        match self.undo.take() {
            Some(undo) if is_done => {
                for (db, removed) in undo.removed() {
                    self.keyspace.databases[usize::from(db)].discard(removed);
                }
            }
            Some(undo) => {
                self.begin_command();
                undo.run(self);
            }
            None => {}
        }
    }

    /// In a trial: runs a command of a script or a transaction, and records it if it has changed something. The reply says nothing about that:
    /// a command that fails may have removed an expired key.
    pub(crate) fn run_recorded(&mut self, run: WriteFn, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
        self.begin_command();
        let before = self.keyspace.sequence;
        let outcome = run(self, args, out);
        if let Some(journal) = self.keyspace.journal.as_mut().filter(|_| self.keyspace.sequence != before) {
            journal.record(self.db, self.seed, args);
        }
        // The journal holds the old data. The rest was made in this trial, and must not pile up.
        drop(self.keyspace.take_garbage());
        outcome
    }

    /// Runs a write. While slots are sent to another shard, its changes are added to the redo stream.
    #[inline]
    pub fn run(
        &mut self,
        (command, run): (&Command, WriteFn),
        args: Args<'_>,
        out: &mut dyn Sink,
    ) -> Outcome {
        let estimate = |keyspace: &Keyspace| {
            command.estimate(args, || keyspace.reader(self.db, self.now_ms, self.now_ms))
        };
        if self.keyspace.garbage() > 0 {
            self.keyspace.free_garbage_for(command, |keyspace| estimate(keyspace) > work::SHORT);
        }
        if self.keyspace.captures.is_active() && !command.transaction {
            self.keyspace.captures.command_work = estimate(self.keyspace).max(args.len());
        }
        // The commands of a transaction come here one by one, and a trial is taken back.
        if self.keyspace.redo.is_none() || command.transaction || self.keyspace.journal.is_some() {
            return run(self, args, out);
        }
        let before = self.keyspace.sequence;
        let ran = Ran { db: self.db, now_ms: self.now_ms, seed: self.seed, serving: self.serving };
        let outcome = run(self, args, out);
        let rewritten = self.keyspace.redo.as_mut().and_then(|redo| redo.rewritten.take());
        if self.keyspace.sequence != before {
            let rewritten: Option<Vec<&[u8]>> =
                rewritten.as_ref().map(|args| args.iter().map(Vec::as_slice).collect());
            self.keyspace.record_command(command, rewritten.as_deref().unwrap_or(args), outcome.is_ok(), ran);
        }
        outcome
    }

    /// The target of a slot migration has no memory budget, and needs these arguments to make the same change.
    pub(crate) fn redo_as(&mut self, args: impl FnOnce() -> Vec<Vec<u8>>) {
        let args = args();
        if let (Some(redo), None) = (&mut self.keyspace.redo, &self.keyspace.journal) {
            redo.rewritten = Some(args.clone());
        }
        self.rewritten = Some(args);
    }

    /// Takes those arguments, if the memory budget has made the command do less than its own ask for.
    pub(crate) fn take_rewritten(&mut self) -> Option<Vec<Vec<u8>>> {
        self.rewritten.take()
    }

    /// In a trial: marks the state that [`roll_back`](Self::roll_back) returns to.
    pub(crate) fn savepoint(&mut self) {
        self.keyspace.savepoint();
    }

    /// Takes back the changes and the records since the savepoint.
    pub(crate) fn roll_back(&mut self) {
        self.keyspace.roll_back();
    }

    /// Announces that the next change touches only these bytes of a string, and may extend it. Then a trial need not copy a long string.
    pub(crate) fn will_patch(&mut self, key: Key<'_>, parts: impl Iterator<Item = Range<usize>>) {
        let Keyspace { journal, databases, .. } = &mut *self.keyspace;
        if let Some(journal) = journal {
            journal.save_parts(&databases[usize::from(self.db)], self.db, key, parts);
        }
    }

    /// Begins the next command of a transaction. It gets a change sequence and a random seed of its own.
    pub(crate) fn begin_command(&mut self) {
        self.event = None;
        self.counted = None;
        self.sequence = None;
        self.seed = SplitMix64::new(self.seed).draw();
    }

    /// The entry's clock, milliseconds since the epoch.
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// The same as a wall time, for stream IDs and timestamps.
    pub(crate) fn wall_ms(&self) -> u64 {
        self.keyspace.clock_offset().to_wall(self.now_ms)
    }

    /// The time with which the deadlines of a key are compared.
    #[inline]
    pub(crate) fn expiry_ms(&self, key: Key<'_>) -> u64 {
        self.keyspace.rules.expiry_ms(self.db, key.bytes, self.now_ms)
    }

    /// The entry's random seed.
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// The number of the database.
    pub fn db(&self) -> u16 {
        self.db
    }

    /// Number of databases.
    pub fn databases(&self) -> u16 {
        self.keyspace.databases()
    }

    /// Calls `f` with the writer on another database, which must exist.
    pub fn with_db<T>(&mut self, db: u16, f: impl FnOnce(&mut Writer<'a>) -> T) -> T {
        assert!(db < self.keyspace.databases(), "database {db} does not exist");
        self.keyspace.touch(db);
        let before = std::mem::replace(&mut self.db, db);
        let result = f(self);
        self.db = before;
        result
    }

    /// Hashes a key, for the other methods.
    pub fn key<'k>(&self, bytes: &'k [u8]) -> Key<'k> {
        self.keyspace.key(&self.context, bytes)
    }

    /// The record of a key. Counts as a use of the key.
    pub fn get(&mut self, key: Key<'_>) -> Option<Record<'_>> {
        self.expire(key);
        self.count_frequency(key);
        self.look(key)
    }

    /// Counts a use of a key under an LFU policy.
    #[inline]
    fn count_frequency(&mut self, key: Key<'_>) {
        let policy = self.keyspace.limits().policy(self.db);
        if policy.counts_uses()
            && self.counted.replace(key.at.hash) != Some(key.at.hash)
            && let Some(record) = self.keyspace.tables(self.db).get(key.bytes, key.at)
        {
            match self.keyspace.journal {
                None => _ = self.keyspace.count_frequency(&record, self.db, key.at, self.now_ms),
                // The write of a trial is counted when it is applied.
                Some(_) => record.used.set_frequency(record.used.frequency(policy, self.now_ms), self.now_ms),
            }
        }
    }

    /// The record of a key that has not expired. Counts as a use of the key.
    fn look(&self, key: Key<'_>) -> Option<Record<'_>> {
        let record = self.keyspace.tables(self.db).get(key.bytes, key.at)?;
        record.used.touch_under(self.keyspace.limits().policy(self.db), self.now_ms);
        Some(record.as_of(Moment::of_entry(self.expiry_ms(key))))
    }

    /// Like [`get`](Self::get), with a `keymiss` notification if the key does not exist.
    pub(crate) fn get_or_notify(&mut self, key: Key<'_>) -> Option<Record<'_>> {
        self.expire(key);
        self.count_frequency(key);
        self.look_or_notify(key)
    }

    fn look_or_notify(&self, key: Key<'_>) -> Option<Record<'_>> {
        let record = self.look(key);
        if let (None, Some(misses)) = (&record, self.context.misses) {
            misses.record(self.db, key.bytes, self.keyspace.event_place());
        }
        record
    }

    /// The record of a key, counted as a hit or a miss: for commands that also reply with the value.
    pub fn read(&mut self, key: Key<'_>) -> Option<Record<'_>> {
        self.expire(key);
        self.count_frequency(key);
        let record = self.look_or_notify(key);
        let reads = self.keyspace.reads.of(self.db);
        // The write of a trial is counted when it is applied.
        if self.keyspace.journal.is_none() {
            if record.is_some() { &reads.hits } else { &reads.misses }.fetch_add(1, Ordering::Relaxed);
        }
        record
    }

    /// Whether a key exists.
    pub fn contains(&mut self, key: Key<'_>) -> bool {
        self.get(key).is_some()
    }

    /// Stores a string with this deadline under a key, whether the key exists or not. When the clock has reached
    /// the deadline, removes the key instead.
    pub fn put(&mut self, key: Key<'_>, text: &[u8], deadline_ms: Option<u64>) {
        self.store(key, NewValue::Bytes(text), Encoding::Whole, deadline_ms);
    }

    /// Stores a string with a TTL, and sends these notifications. If the time has passed, the key then expires.
    pub(crate) fn put_expiring(
        &mut self,
        key: Key<'_>,
        text: &[u8],
        deadline_ms: u64,
        [first, second]: [&'static str; 2],
    ) {
        self.named(first).replace(key, (NewValue::Bytes(text), Encoding::Whole), None, Some(deadline_ms));
        self.notify(second, key.bytes);
        if deadline_ms <= self.expiry_ms(key) {
            self.expire(key);
        }
    }

    /// Like [`put`](Self::put), for a value of any form. A big one is not copied.
    pub(crate) fn put_as(&mut self, key: Key<'_>, form: Encoding, mut data: Data, deadline_ms: Option<u64>) {
        self.store(key, NewValue::of(&mut data), form, deadline_ms);
        if form.is_collection() {
            self.keyspace.limit_garbage();
        }
    }

    /// Like [`put_as`](Self::put_as), for the value of a dump. The checksum takes the dump, which is much faster than taking each element.
    pub(crate) fn put_restored(
        &mut self,
        key: Key<'_>,
        (form, mut data): (Encoding, Data),
        dump: &[u8],
        deadline_ms: Option<u64>,
    ) {
        self.store_from(key, (NewValue::of(&mut data), form), Some(dump), deadline_ms);
        self.keyspace.limit_garbage();
    }

    /// Stores a collection that was made from others, without a deadline. An empty one removes the key.
    pub(crate) fn put_result(&mut self, key: Key<'_>, form: Encoding, data: Data) {
        match data.is_empty() {
            true => {
                self.event = None;
                self.remove(key);
            }
            false => self.put_as(key, form, data, None),
        }
    }

    pub(crate) fn store(
        &mut self,
        key: Key<'_>,
        value: NewValue<'_>,
        form: Encoding,
        deadline_ms: Option<u64>,
    ) {
        self.store_from(key, (value, form), None, deadline_ms);
    }

    #[inline]
    fn store_from(
        &mut self,
        key: Key<'_>,
        (value, form): (NewValue<'_>, Encoding),
        dump: Option<&[u8]>,
        deadline_ms: Option<u64>,
    ) {
        if deadline_ms.is_some_and(|deadline| deadline <= self.expiry_ms(key)) {
            // Nothing is restored, so the only event is the removal.
            self.event.take_if(|_| dump.is_some());
            self.remove(key);
        } else {
            self.replace(key, (value, form), dump, deadline_ms);
        }
    }

    /// Stores a value, even if it has expired.
    #[inline]
    fn replace(
        &mut self,
        key: Key<'_>,
        (value, form): (NewValue<'_>, Encoding),
        dump: Option<&[u8]>,
        deadline_ms: Option<u64>,
    ) {
        self.count_frequency(key);
        let replaced = self.replaced_type(self.db, key);
        let new_type = replaced.map(|_| ValueRef::of(form, value.content()).type_name());
        let has_expired = replaced.is_none() && self.notify_if_expired(self.db, key);
        // A restored value, like a copied one, counts as a new key even if it replaces another.
        if self.keyspace.effects.is_some()
            && (has_expired
                || dump.is_some()
                || self.keyspace.tables(self.db).get(key.bytes, key.at).is_none())
        {
            self.notify("new", key.bytes);
        } else if !matches!(self.event, Some("incrby" | "incrbyfloat")) {
            self.notify_overwritten(self.db, key, replaced.zip(new_type));
        }
        let expires = deadline_ms.is_some() && self.event.is_none();
        let content = value.content();
        let change = Change {
            number: deadline_ms,
            after: Some((form, content.size())),
            ..Change::of("set", key.bytes)
        };
        match (dump, content) {
            (Some(bytes), _) | (None, Content::Flat(bytes)) => {
                self.note(&Change { detail: &[bytes], ..change })
            }
            (None, Content::Large(_) | Content::LeafHash(_)) => {
                self.note(&change);
                let checksum = &mut self.keyspace.checksum;
                ValueRef::of(form, content).visit(&mut |text| checksum.take(text));
            }
        }
        if expires {
            self.keyspace.notify(self.db, "expire", key.bytes);
        }
        if dump.is_some() {
            self.notify_overwritten(self.db, key, replaced.zip(new_type));
        }
        self.store_noted(key, value, form, deadline_ms);
    }

    /// The type of the value that a new one replaces; `None` without one, or if nobody wants notifications.
    #[inline]
    fn replaced_type(&self, db: u16, key: Key<'_>) -> Option<&'static str> {
        if self.keyspace.effects.is_none() || !self.rules().follows_8_6() {
            return None;
        }
        let record = self.keyspace.tables(db).get(key.bytes, key.at)?;
        let reader = Reader::new(self.keyspace, db, self.now_ms, self.now_ms);
        reader.see(key.bytes, record).map(|record| record.value.type_name())
    }

    /// Sends `expired` for a key that is overwritten before active expiration has deleted it. Returns whether it did.
    #[inline]
    fn notify_if_expired(&mut self, db: u16, key: Key<'_>) -> bool {
        if self.keyspace.effects.is_none() || !self.rules().follows_8_6() {
            return false;
        }
        let deadline_ms =
            self.keyspace.tables(db).get(key.bytes, key.at).and_then(|record| record.deadline_ms);
        let expiry_ms = self.keyspace.rules.expiry_ms(db, key.bytes, self.now_ms);
        let is_due = deadline_ms.is_some_and(|deadline| deadline <= expiry_ms);
        if is_due {
            self.keyspace.notify(db, "expired", key.bytes);
        }
        is_due
    }

    /// Notifies of a replaced value, if there is one. `types` are the old and the new type.
    #[inline]
    fn notify_overwritten(&mut self, db: u16, key: Key<'_>, types: Option<(&str, &str)>) {
        let Some((old, new)) = types else { return };
        self.keyspace.notify(db, "overwritten", key.bytes);
        if old != new {
            self.keyspace.notify(db, "type_changed", key.bytes);
        }
    }

    /// Stores a value without reading it for the checksum.
    pub(crate) fn store_noted(
        &mut self,
        key: Key<'_>,
        value: NewValue<'_>,
        form: Encoding,
        deadline_ms: Option<u64>,
    ) {
        self.save(key, Mutation::Replace);
        let record = NewRecord { value, form, sequence: self.advance(), deadline_ms, now_ms: self.now_ms };
        let old_deadline = self.database().put(key.bytes, key.at, record);
        self.notify_waiters(key, Some(form));
        if old_deadline.is_some_and(|deadline| deadline <= self.expiry_ms(key)) {
            self.keyspace.expired_keys += 1;
        }
    }

    /// Changes a value in place: the way for all commands that change a part of a value. The caller has
    /// checked the type. An absent key begins with no bytes; the deadline of an existing one stays. `edit` returns the
    /// form that the value has from now on. A collection without elements is removed.
    ///
    /// `event` is the name of the change, and `detail` has all arguments that it depends on: both are in the checksum.
    pub(crate) fn change(
        &mut self,
        key: Key<'_>,
        event: &'static str,
        detail: &[&[u8]],
        edit: impl FnOnce(&mut Data, &Rules) -> Encoding,
    ) {
        let changed = self.try_change(key, event, detail, |_, data, rules| Ok(Some(edit(data, rules))));
        debug_assert_eq!(changed, Ok(true));
    }

    /// Like [`change`](Self::change), for callers that have not looked at the value yet, so that the key is looked up only once. `edit` also
    /// gets the form that the value has, `None` for an absent key. When it returns `None` or an error, it has left the elements as they were,
    /// and nothing has changed. Returns whether something has.
    pub(crate) fn try_change(
        &mut self,
        key: Key<'_>,
        event: &'static str,
        detail: &[&[u8]],
        edit: impl FnOnce(Option<Encoding>, &mut Data, &Rules) -> Result<Option<Encoding>, Error>,
    ) -> Result<bool, Error> {
        self.expire(key);
        self.count_frequency(key);
        self.save(key, Mutation::Edit);
        let sequence = self.sequence.unwrap_or(self.keyspace.sequence + 1);
        let at = (sequence, self.now_ms);
        let (mut is_new, mut is_empty, mut outcome) = (false, false, Ok(false));
        let after = self.keyspace.edit(self.db, key, at, |before, data, rules| {
            is_new = before.is_none();
            let form = edit(before, data, rules).unwrap_or_else(|error| {
                outcome = Err(error);
                None
            })?;
            is_empty = form.is_collection() && data.is_empty();
            Some(form)
        });
        let Some(after) = after else { return outcome };
        if is_empty {
            self.delete(key, sequence);
        }
        if is_new {
            self.keyspace.notify(self.db, "new", key.bytes);
        }
        // Other changes of a stream give nobody an entry, unless it can be claimed.
        if after.0 != Encoding::Stream
            || is_new && self.rules().level.supports(Feature::Redis86)
            || matches!(event, "xadd" | "xgroup-destroy")
            || self.keyspace.waiters.has_claims(self.db, key.bytes)
        {
            self.notify_waiters(key, (!is_empty).then_some(after.0));
        }
        self.note(&Change { detail, after: Some(after), ..Change::of(event, key.bytes) });
        if is_empty {
            self.keyspace.notify(self.db, "del", key.bytes);
        }
        Ok(true)
    }

    /// Changes a detail of an existing value that WATCH, tracking and notifications do not notice. Its form and nominal size stay.
    pub(crate) fn change_unnoticed(
        &mut self,
        key: Key<'_>,
        event: &'static str,
        detail: &[&[u8]],
        edit: impl FnOnce(&mut Data),
    ) {
        let Some(unchanged) = self.look(key).map(|record| record.sequence) else { return };
        self.save(key, Mutation::Edit);
        let at = (unchanged, self.now_ms);
        self.keyspace.edit(self.db, key, at, |form, data, _| {
            edit(data);
            form
        });
        let sequence = self.advance();
        self.keyspace.checksum.note(self.db, sequence, &Change { detail, ..Change::of(event, key.bytes) });
    }

    /// Converts an existing value to the encoding that `convert` returns, if that is another one. WATCH, tracking and notifications do not notice it.
    pub(crate) fn reencode(&mut self, key: Key<'_>, convert: impl FnOnce(&mut Data, &Rules) -> Encoding) {
        let Some(unchanged) = self.look(key).map(|record| record.sequence) else { return };
        self.save(key, Mutation::Edit);
        let at = (unchanged, self.now_ms);
        let after = self.keyspace.edit(self.db, key, at, |before, data, rules| {
            Some(convert(data, rules)).filter(|form| Some(*form) != before)
        });
        if after.is_none() {
            return;
        }
        let sequence = self.advance();
        self.keyspace.checksum.note(
            self.db,
            sequence,
            &Change { after, ..Change::of("reencode", key.bytes) },
        );
    }

    /// A view of the database for the reads of the same command. It decides by the entry's clock and seed.
    pub(crate) fn reader(&self) -> Reader<'_> {
        Reader::new(self.keyspace, self.db, self.now_ms, self.now_ms)
            .within(self.context)
            .in_entry(self.random())
    }

    /// The keyspace as a whole.
    pub(crate) fn keyspace(&self) -> &Keyspace {
        self.keyspace
    }

    /// Checks that a command may run within a transaction or a script, which were admitted as a whole.
    pub(crate) fn admit_part(&mut self, command: &Command, args: Args<'_>) -> Outcome {
        if command.flags.has(Flags::DENYOOM) {
            self.keyspace.limit_garbage();
        }
        let start = *self.start_bytes.get_or_insert_with(|| self.keyspace.used_memory());
        self.keyspace.admit_part(command, args, start)
    }

    /// Checks that a value of this size may be built and stored under a key.
    pub(crate) fn admit_result(&self, key: &[u8], bytes: usize) -> Outcome {
        self.keyspace.admit_value(self.size_of(self.db, key), bytes)
    }

    /// Like [`admit_result`](Self::admit_result), for a collection whose elements have these lengths. The command
    /// holds `held_bytes` while it builds the collection.
    pub(crate) fn admit_collection(
        &self,
        key: &[u8],
        form: Encoding,
        lens: impl Iterator<Item = usize>,
        held_bytes: usize,
    ) -> Outcome {
        let size = CollectionSize::of(form, lens);
        self.admit_result(key, size.accounted_bytes(self.rules().level))?;
        self.keyspace.hold(held_bytes + size.peak_bytes())
    }

    /// How collections are stored.
    pub(crate) fn rules(&self) -> &Rules {
        &self.keyspace.rules
    }

    /// Random numbers that are the same on every replica.
    pub(crate) fn random(&self) -> SplitMix64 {
        SplitMix64::new(self.seed)
    }

    /// Gives another key, of this database or another, the value and the deadline of an existing key.
    pub fn copy(&mut self, key: Key<'_>, to_db: u16, to: Key<'_>) {
        self.notify_if_expired(to_db, to);
        self.keyspace.notify(to_db, "new", to.bytes);
        self.record_copy("copy_to", key, to_db, to);
        self.keyspace.notify(to_db, "copy_to", to.bytes);
        self.copy_noted(key, to_db, to, |record| record.form.copied(record.value));
    }

    /// Like [`copy`](Self::copy), then removes the key, which must not be `to`.
    pub fn rename(&mut self, key: Key<'_>, to_db: u16, to: Key<'_>) {
        self.notify_if_expired(to_db, to);
        self.keyspace.notify(to_db, "new", to.bytes);
        self.record_copy("rename_to", key, to_db, to);
        let (from_event, to_event) =
            if to_db == self.db { ("rename_from", "rename_to") } else { ("move_from", "move_to") };
        self.keyspace.notify(self.db, from_event, key.bytes);
        self.keyspace.notify(to_db, to_event, to.bytes);
        self.copy_noted(key, to_db, to, |record| record.form);
        let policy = *self.keyspace.limits().policy(self.db);
        if policy.counts_uses()
            && let Some(counter) = self.look(key).map(|record| record.used.frequency(&policy, self.now_ms))
        {
            self.with_db(to_db, |writer| writer.set_frequency(to, counter));
        }
        if let Some(journal) = &mut self.keyspace.journal {
            journal.save_renamed(&self.keyspace.databases[usize::from(self.db)], (self.db, key), (to_db, to));
        }
        self.save(key, Mutation::Replace);
        let sequence = self.advance();
        self.delete(key, sequence);
        self.notify_waiters(key, None);
    }

    fn record_copy(&mut self, event: &'static str, key: Key<'_>, to_db: u16, to: Key<'_>) {
        let sequence = self.advance();
        let change =
            Change { number: Some(to_db.into()), detail: &[to.bytes], ..Change::of(event, key.bytes) };
        self.keyspace.checksum.note(self.db, sequence, &change);
    }

    fn copy_noted(&mut self, key: Key<'_>, to_db: u16, to: Key<'_>, form: fn(&Record<'_>) -> Encoding) {
        let level = self.rules().level;
        let replaced = self.replaced_type(to_db, to);
        let record = self.get(key).expect("the caller has seen the key");
        // A string that is `raw` because of its long key stays so under a shorter one.
        let stays_raw = record.encoding() == "embstr" && record.shown_encoding(key.bytes, level) == "raw";
        let form = if stays_raw { Encoding::Edited } else { form(&record) };
        let deadline_ms = record.deadline_ms;
        let types = replaced.zip(Some(record.value.type_name()));
        self.notify_overwritten(to_db, to, types);
        let mut packed = Vec::new();
        let value = self.database().copy_value(key.bytes, key.at, |value| match value {
            NewValue::Bytes(bytes) => {
                packed.extend_from_slice(bytes);
                None
            }
            NewValue::Big(big) => Some(big),
        });
        let value = value.map_or_else(|| NewValue::Bytes(&packed), NewValue::Big);
        self.with_db(to_db, |writer| writer.store_noted(to, value, form, deadline_ms));
    }

    /// Swaps two databases, which must exist.
    pub fn swap(&mut self, db: u16, with: u16) {
        if db == with {
            return;
        }
        let sequence = self.advance();
        if let Some(undo) = &mut self.undo {
            undo.swap(db, with);
        }
        if let Some(journal) = &mut self.keyspace.journal {
            journal.save_swap(&self.keyspace.databases, [db, with]);
        }
        self.keyspace.touch(db.max(with));
        let databases = &mut self.keyspace.databases;
        for db in [db, with] {
            databases[usize::from(db)].resume_expiry();
        }
        databases.swap(usize::from(db), usize::from(with));
        databases[usize::from(db)].swapped(sequence);
        databases[usize::from(with)].swapped(sequence);
        self.keyspace.wake_database(db, &[db, with]);
        self.keyspace.wake_database(with, &[db, with]);
        let change = Change { number: Some(with.into()), ..Change::of("swapdb", b"") };
        self.keyspace.note(db, sequence, &change);
    }

    /// Makes an existing key look as if it was last used this many seconds ago. The time of the last use is not
    /// part of the replicated state, so this is no change of the key.
    pub fn set_idle(&mut self, key: Key<'_>, seconds: u64) {
        let used_ms = self.now_ms.saturating_sub(seconds.saturating_mul(1000));
        if let Some(record) = self.get(key) {
            record.used.touch(used_ms);
        }
    }

    /// Sets the counter of the uses of an existing key. Like its idle time, that is no change of the key.
    pub(crate) fn set_frequency(&mut self, key: Key<'_>, counter: u8) {
        if let Some(record) = self.look(key) {
            record.used.set_frequency(counter, self.now_ms);
        }
    }

    /// Sets or removes the deadline of an existing key; returns false when the key does not exist. When the clock
    /// has reached the deadline, removes the key instead.
    pub fn set_deadline(&mut self, key: Key<'_>, deadline_ms: Option<u64>) -> bool {
        let now_ms = self.now_ms;
        let Some(record) = self.get(key) else { return false };
        // Under an LRM policy, the lookup has not done this.
        record.used.touch(now_ms);
        if deadline_ms.is_some_and(|deadline| deadline <= self.expiry_ms(key)) {
            return self.remove(key);
        }
        self.save(key, Mutation::Retime);
        let sequence = self.advance();
        if deadline_ms.is_none() {
            self.event = Some("persist");
        }
        self.note(&Change { number: deadline_ms, ..Change::of("expire", key.bytes) });
        self.database().set_deadline(key.bytes, key.at, sequence, deadline_ms)
    }

    /// Removes a key; returns false when it did not exist or had expired.
    pub fn remove(&mut self, key: Key<'_>) -> bool {
        let Some(record) = self.keyspace.tables(self.db).get(key.bytes, key.at) else { return false };
        let due = record.deadline_ms.is_some_and(|deadline| deadline <= self.expiry_ms(key));
        self.save(key, Mutation::Replace);
        let sequence = self.advance();
        self.delete(key, sequence);
        self.keyspace.expired_keys += u64::from(due);
        self.notify_waiters(key, None);
        if due && self.rules().follows_8_6() {
            self.event = Some("expired");
        } else if let Some(event) = self.event.take() {
            self.keyspace.notify(self.db, event, key.bytes);
        }
        self.note(&Change::of("del", key.bytes));
        !due
    }

    /// Removes all keys of the database.
    pub fn flush(&mut self) {
        self.flush_database(self.db);
        self.notify("flushdb", b"");
    }

    /// Removes all keys of all databases.
    pub fn flush_all(&mut self) {
        (0..self.keyspace.databases()).for_each(|db| self.flush_database(db));
        self.notify("flushall", b"");
    }

    /// Removes the keys of the slots that `wants` accepts. The staged keys of a slot migration stay.
    pub(crate) fn flush_slots(&mut self, db: u16, wants: &dyn Fn(crate::Slot) -> bool) {
        let tables = self.keyspace.tables(db);
        let filled = tables.slots().filter(|slot| tables.count_in_slot(*slot) > 0);
        let (slots, kept): (Vec<_>, Vec<_>) = filled.partition(|slot| wants(*slot));
        if slots.is_empty() {
            return;
        }
        if kept.is_empty() && !self.keyspace.flushes_staged_keys() {
            return self.flush_database(db);
        }
        self.keyspace.touch(db);
        let sequence = self.advance();
        self.keyspace.wake_database(db, &[db]);
        self.keyspace.before_clear(db, Some(&slots));
        let database = &mut self.keyspace.databases[usize::from(db)];
        let taken = database.take_slots(&slots, sequence);
        match &mut self.keyspace.journal {
            Some(journal) => journal.save_slots(db, taken),
            None => database.discard(taken),
        }
        let numbers: Vec<u8> = slots.iter().flat_map(|slot| slot.number().to_le_bytes()).collect();
        self.keyspace.checksum.note(
            db,
            sequence,
            &Change { detail: &[&numbers], ..Change::of("flushdb", b"") },
        );
    }

    fn flush_database(&mut self, db: u16) {
        if self.keyspace.len(db) == 0 && !self.keyspace.flushes_staged_keys() {
            return;
        }
        self.keyspace.touch(db);
        let sequence = self.advance();
        self.keyspace.wake_database(db, &[db]);
        self.keyspace.before_clear(db, None);
        let before = self.keyspace.databases[usize::from(db)].flush(sequence);
        let unwanted = match (&mut self.undo, &mut self.keyspace.journal) {
            (Some(undo), _) => {
                undo.save_all(db, before);
                None
            }
            (None, Some(journal)) => journal.save_flushed(db, before),
            (None, None) => Some(before),
        };
        if let Some(unwanted) = unwanted {
            self.keyspace.databases[usize::from(db)].discard(unwanted);
        }
        self.keyspace.checksum.note(db, sequence, &Change::of("flushdb", b""));
    }

    /// Gives a database the keys back that a flush has removed.
    pub(crate) fn unflush(&mut self, db: u16, mut before: Database) {
        let sequence = self.advance();
        before.swapped(sequence);
        let database = &mut self.keyspace.databases[usize::from(db)];
        let emptied = std::mem::replace(database, before);
        database.discard(emptied);
        self.keyspace.note(db, sequence, &Change::of("unflushdb", b""));
    }

    /// Notes that commands which wait for this key may go on.
    fn notify_waiters(&mut self, key: Key<'_>, form: Option<Encoding>) {
        if !self.keyspace.waiters.is_empty() {
            self.keyspace.waiters.changed(self.db, key.bytes, form);
        }
    }

    /// Keeps the value of a key that is about to change, for copies, and if changes may have to be taken back.
    fn save(&mut self, key: Key<'_>, mutation: Mutation) {
        if self.keyspace.captures.is_active() {
            let is_patch = self.keyspace.journal.as_ref().is_some_and(|journal| journal.is_patched());
            self.keyspace.before_change(self.db, key, if is_patch { Mutation::Patch } else { mutation });
        }
        if let Some(undo) = &mut self.undo {
            undo.save(&self.keyspace.databases[usize::from(self.db)], self.db, key);
        }
        if let Some(journal) = &mut self.keyspace.journal {
            let database = &self.keyspace.databases[usize::from(self.db)];
            match mutation {
                Mutation::Retime => journal.save_deadline(database, self.db, key),
                Mutation::Replace => journal.save_replaced(database, self.db, key),
                Mutation::Edit | Mutation::Patch => journal.save(database, self.db, key),
            }
        }
    }

    /// Removes the record of a key, if there is one.
    fn delete(&mut self, key: Key<'_>, sequence: u64) {
        let database = &mut self.keyspace.databases[usize::from(self.db)];
        if let Some(journal) = &mut self.keyspace.journal
            && database.tables().get(key.bytes, key.at).is_some()
        {
            journal.save_removed(database, self.db, key);
        }
        database.remove(key.bytes, key.at, sequence);
    }

    /// Approximate bytes of old values that are kept in case that the script is stopped.
    pub(crate) fn kept_bytes(&self) -> u64 {
        self.undo.as_ref().map_or(0, |undo| undo.bytes())
    }

    /// Accounted bytes of a value; 0 for an absent key.
    pub(crate) fn size_of(&self, db: u16, key: &[u8]) -> usize {
        let record = self.keyspace.tables(db).get(key, self.keyspace.locate(key));
        record.map_or(0, |record| record.content.size_at(self.rules().level))
    }

    /// The scripts and libraries of the shard.
    pub(crate) fn scripts(&self) -> &Scripts {
        &self.keyspace.scripts
    }

    /// Changes the scripts or libraries of the shard. `event` and `detail` describe the change for the checksum.
    pub(crate) fn change_scripts<T>(
        &mut self,
        event: &'static str,
        detail: &[&[u8]],
        change: impl FnOnce(&mut Scripts) -> T,
    ) -> T {
        self.note(&Change { detail, ..Change::of(event, b"") });
        change(&mut self.keyspace.scripts)
    }

    /// See [`Keyspace::supersede_incoming`].
    pub(crate) fn supersede_incoming(&mut self, library: Option<&str>) {
        self.keyspace.supersede_incoming(library);
    }

    /// Notes that a script of a log of level 1 runs. Neither reads nor the checksum depend on it.
    pub(crate) fn use_script(&mut self, sha: &Sha) {
        self.keyspace.scripts.touch(sha);
    }

    /// Removes a key that has expired.
    fn expire(&mut self, key: Key<'_>) {
        // In most databases nothing is due, and the key need not be looked up.
        let expiry_ms = self.expiry_ms(key);
        if self.database().next_due().is_none_or(|(deadline_ms, _)| deadline_ms > expiry_ms) {
            return;
        }
        let Some(record) = self.keyspace.tables(self.db).get(key.bytes, key.at) else { return };
        let is_due = record.deadline_ms.is_some_and(|deadline| deadline <= self.expiry_ms(key));
        if is_due || record.value.as_of(Moment::of_entry(self.expiry_ms(key))).is_gone() {
            self.keyspace.before_change(self.db, key, Mutation::Replace);
            let sequence = self.advance();
            self.delete(key, sequence);
            self.keyspace.expired_keys += 1;
            self.notify_waiters(key, None);
            if !is_due {
                // The last field of a hash has expired.
                self.notify("hexpired", key.bytes);
            }
            let named = self.event.replace(if is_due { "expired" } else { "del" });
            self.note(&Change::of("expired", key.bytes));
            self.event = named;
        }
    }

    fn database(&mut self) -> &mut Database {
        &mut self.keyspace.databases[usize::from(self.db)]
    }

    /// Adds a change to the checksum, under the change sequence of the command.
    #[inline]
    pub(super) fn note(&mut self, change: &Change<'_>) {
        let sequence = self.advance();
        if self.keyspace.journal.is_none() {
            self.keyspace.count_use(sequence, self.db, change.key, self.now_ms);
        }
        self.keyspace.checksum.note(self.db, sequence, change);
        self.keyspace.notify(self.db, self.event.take().unwrap_or(change.event), change.key);
    }

    fn advance(&mut self) -> u64 {
        *self.sequence.get_or_insert_with(|| {
            self.keyspace.sequence += 1;
            self.keyspace.sequence
        })
    }
}
