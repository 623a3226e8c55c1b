//! The slots that a shard is getting: a second keyspace, which no client sees, and in which nothing expires or is evicted by itself.
//!
//! Contract: it is replicated state. The same pieces give the same keys on every replica, also with a snapshot between any two. A piece takes
//! time for its own bytes, however large the value that it belongs to. Any bytes give keys or an error.

use super::{
    COMMAND, DELETIONS, EXPIRED_FIELDS, KEY, REMOVAL, SCRIPTS, SEQUENCE, TOTALS,
    arriving::{ArrivingValue, Head, ValuePrefix},
    deletions,
    export::HAS_DEADLINE,
    is_redone_after_failure,
    libraries::IncomingLibraries,
};
use crate::{
    Context, CopyHost, EncodingLimits, Error, Feature, FeatureLevel, Key, Keyspace, NullSink, Purpose,
    RestoreError, Run, Settings, Slot, Snapshot, argv,
    command::work,
    copies::Mutation,
    keyspace::{scripts::Scripts, table::NewRecord},
    lookup, read_number,
    slot::pinned::homed_in,
    snapshot::chunks::{Chunks, extend_text, read_text},
    value::{Builder, Encoding, NewValue},
};
use kvorum_value::defragment_fields;
use std::{
    io::{self, BufRead, Write},
    sync::Arc,
};

/// The longest text: a command of 1 GiB, and room for its packing.
const TEXT_BYTES_MAX: u64 = (1 << 30) + (128 << 20);
/// Copying a longer text takes long.
const LONG_BYTES: usize = 1 << 20;
/// Half of what a record can hold.
const SEQUENCE_MAX: u64 = 1 << 47;
const MALFORMED: &str = "the stream of the source is malformed";
/// The start of the reason for which a target rejects the libraries of its source. Persisted and frozen.
pub const LIBRARY_CONFLICT: &str = "the shards have different functions";

/// The keys that have arrived, and the record that is incomplete.
#[derive(Debug)]
pub struct Staging {
    keyspace: Keyspace,
    /// The bytes since the last whole record, without those that `value` can repeat. A snapshot has all these bytes instead of `carry`
    /// and `value`.
    unfinished: Vec<Arc<[u8]>>,
    /// The lengths of the pieces in which all bytes since the last whole record have arrived.
    piece_lens: Vec<usize>,
    /// The beginning of a text, with its length.
    carry: Vec<u8>,
    value: Option<Box<ArrivingValue>>,
}

/// A [`Staging`] at one moment.
#[derive(Clone, Debug)]
pub struct StagingSnapshot {
    keys: Snapshot,
    prefix: Option<ValuePrefix>,
    unfinished: Vec<Arc<[u8]>>,
    piece_lens: Vec<usize>,
    libraries: Option<IncomingLibraries>,
}

/// The shard's own keyspace, and the conditions of the entry with a piece.
struct Host<'a> {
    live: &'a mut Keyspace,
    has_slots: bool,
    context: Context<'a>,
}

impl Keyspace {
    /// Whether a flush matters even for an empty database, because keys are on their way into it.
    pub(crate) fn flushes_staged_keys(&self) -> bool {
        self.incoming.is_some() && self.rules.level.supports(Feature::StagedFlush)
    }
}

impl Staging {
    /// No keys yet, for this keyspace. `limits` are those of the source.
    pub fn new(live: &mut Keyspace, limits: EncodingLimits) -> Staging {
        let mut keyspace =
            Keyspace::new(Settings { databases: live.databases(), hash_seed: live.rules.seed });
        keyspace.set_level(live.rules.level);
        keyspace.set_limits(limits);
        keyspace.captures.never_waits = true;
        live.incoming = Some(IncomingLibraries::default());
        if live.flushes_staged_keys() {
            keyspace.sequence = live.sequence;
        }
        Staging { keyspace, unfinished: Vec::new(), piece_lens: Vec::new(), carry: Vec::new(), value: None }
    }

    /// Follows the feature level of the shard, at which [`restore`](Self::restore) reads the staged keys.
    pub fn set_level(&mut self, level: u16) {
        self.keyspace.set_level(level);
    }

    /// Accounted bytes. A value that is arriving counts with the bytes of its stream.
    pub fn used_memory(&self) -> u64 {
        self.keyspace.used_memory() + self.record_bytes()
    }

    fn record_bytes(&self) -> u64 {
        self.piece_lens.iter().sum::<usize>() as u64
    }

    /// What a value that is arriving takes beyond its [accounted bytes](Self::used_memory).
    pub fn overhead_bytes(&self) -> u64 {
        let unfinished: usize = self.unfinished.iter().map(|bytes| bytes.len()).sum();
        // The carry has a copy of these bytes, or a builder that cannot repeat them.
        let arriving = 2 * unfinished + self.value.as_ref().map_or(0, |value| value.prefix().allocated());
        (arriving as u64).saturating_sub(self.record_bytes())
    }

    /// Follows [`Keyspace::grow`].
    pub fn grow(&mut self, databases: u16) {
        self.keyspace.grow(databases);
    }

    /// Whether a database of `live` was flushed since the last piece.
    pub fn is_flushed(&self, live: &Keyspace, db: u16) -> bool {
        live.flushes_staged_keys() && live.tables(db).flushed() > self.keyspace.sequence
    }

    /// Runs the next piece. The keys get sequences of `live`, so that no WATCH there takes one for unchanged.
    /// `has_slots` says whether the shard owns any slot.
    ///
    /// # Errors
    /// Why the keys cannot be used. No piece may follow.
    pub fn stage(
        &mut self,
        live: &mut Keyspace,
        has_slots: bool,
        piece: &[u8],
        context: Context<'_>,
    ) -> Result<(), String> {
        self.keyspace.sequence = live.sequence + 1;
        live.checksum.take(piece);
        let outcome = self.read(piece, &mut Host { live, has_slots, context });
        live.sequence = self.keyspace.sequence;
        for db in 0..self.keyspace.touched {
            live.touch(db as u16);
            live.databases[db].adopt_garbage(&mut self.keyspace.databases[db]);
        }
        outcome.map(drop)
    }

    /// Makes the keys those of `live`, which has none in these slots. It visits no key.
    /// A flush since the last piece came too late to stop the migration, and removes the keys now.
    pub fn activate(mut self, live: &mut Keyspace, slots: &[Slot]) {
        for db in 0..live.databases() {
            if self.is_flushed(live, db) {
                self.keyspace.before_clear(db, None);
                let flushed = self.keyspace.databases[usize::from(db)].flush(live.sequence);
                live.databases[usize::from(db)].discard(flushed);
            }
        }
        // A conflict is with a library that a client has loaded since the last piece, and that one wins.
        let _ = live.incoming.take().unwrap_or_default().install(&self.keyspace.scripts, &mut live.scripts);
        live.scripts.absorb_loaded(&self.keyspace.scripts);
        if live.rules.level.supports(Feature::MigratedEvalScripts) {
            live.scripts.absorb_evaluated(&self.keyspace.scripts);
        }
        live.clear_slots(slots, "moved-in");
        live.checksum.take(&self.keyspace.checksum().to_le_bytes());
        for db in homed_in(live.databases(), slots) {
            // With what it remembers of deleted keys.
            let own = &mut live.databases[usize::from(db)];
            let staged = &mut self.keyspace.databases[usize::from(db)];
            std::mem::swap(own, staged);
            own.adopt_garbage(staged);
        }
        live.databases[0].absorb(self.keyspace.databases.swap_remove(0));
        live.adopt_captures(&mut self.keyspace.captures);
    }

    /// Leaves the keys to those who free the garbage of `live`.
    pub fn discard(mut self, live: &mut Keyspace) {
        for db in 0..self.keyspace.databases() {
            self.keyspace.before_clear(db, None);
        }
        live.adopt_captures(&mut self.keyspace.captures);
        live.incoming = None;
        live.touch(0);
        self.keyspace.databases.into_iter().for_each(|staged| live.databases[0].discard(staged));
        live.databases[0].discard_builder(self.value.and_then(|value| value.builder));
    }

    /// The state at this moment; as cheap as a [`Snapshot`].
    pub fn snapshot(&self, live: &Keyspace) -> StagingSnapshot {
        let libraries = live.incoming.clone().filter(|_| live.rules.level.supports(Feature::StagedLibraries));
        let prefix = self.value.as_ref().map(|value| value.prefix());
        StagingSnapshot {
            keys: self.keyspace.snapshot(),
            prefix,
            unfinished: self.unfinished.clone(),
            piece_lens: self.piece_lens.clone(),
            libraries,
        }
    }

    /// See [`Keyspace::feed_copies`].
    pub fn feed_copies(&self) {
        self.keyspace.feed_copies();
    }

    /// Reads what [`StagingSnapshot::write`] wrote. `is_check` is as for [`Purpose::Check`].
    pub fn restore<R: BufRead>(
        live: &mut Keyspace,
        (limits, now_ms): (EncodingLimits, u64),
        is_check: bool,
        from: &mut R,
    ) -> Result<Staging, RestoreError> {
        let settings = Settings { databases: live.databases(), hash_seed: live.rules.seed };
        let purpose = if is_check { Purpose::Check } else { Purpose::Load };
        let mut staging = Staging::new(live, limits.clone());
        staging.keyspace = Keyspace::restore(settings.clone(), live.rules.level, now_ms, purpose, from)?;
        staging.keyspace.set_limits(limits);
        staging.keyspace.captures.never_waits = true;
        let mut nothing = Keyspace::new(settings);
        for _ in 0..read_number(from)? {
            let bytes = read_text(from)?;
            let host = &mut Host { live: &mut nothing, has_slots: false, context: Context::default() };
            if !is_check && (bytes.is_empty() || staging.read(&bytes, host) != Ok(0)) {
                return Err(RestoreError::Malformed("an incomplete record of a move that cannot be"));
            }
        }
        if live.rules.level.supports(Feature::StagedLibraries) {
            live.incoming = Some(IncomingLibraries::restore(from)?);
        }
        Ok(staging)
    }

    /// Returns the number of records that the piece has completed.
    fn read(&mut self, piece: &[u8], host: &mut Host<'_>) -> Result<usize, String> {
        let (mut rest, mut unfinished) = (piece, piece);
        let mut records = 0;
        let mut piece_len = piece.len();
        while !rest.is_empty() {
            match if self.carry.is_empty() { whole_text(rest)? } else { None } {
                Some((text, after)) => {
                    rest = after;
                    self.text(text, host)?;
                }
                None => {
                    let Some(carried) = self.carry_on(&mut rest)? else { continue };
                    let (text, _) = whole_text(&carried)?.ok_or(MALFORMED)?;
                    let context = host.context;
                    context.run(text.len() > LONG_BYTES, || self.text(text, host))?;
                }
            }
            if self.value.is_none() {
                records += 1;
                self.piece_lens.clear();
                piece_len = rest.len();
            }
            if self.value.as_ref().is_none_or(|value| value.is_repeatable()) {
                self.unfinished.clear();
                unfinished = rest;
            }
        }
        self.unfinished.extend((!unfinished.is_empty()).then(|| unfinished.into()));
        if piece_len > 0 {
            self.piece_lens.push(piece_len);
        }
        Ok(records)
    }

    /// Moves bytes of an incomplete text to the carry. Returns that when the text is complete.
    fn carry_on(&mut self, rest: &mut &[u8]) -> Result<Option<Vec<u8>>, &'static str> {
        let missing = |carry: &[u8]| -> Result<usize, &'static str> {
            Ok(length(carry)?.map_or(1, |(len, text)| len - text.len()))
        };
        let missing_bytes = missing(&self.carry)?;
        let (now, later) = rest.split_at(missing_bytes.min(rest.len()));
        extend_text(&mut self.carry, now, missing_bytes);
        *rest = later;
        Ok((missing(&self.carry)? == 0).then(|| std::mem::take(&mut self.carry)))
    }

    fn text(&mut self, text: &[u8], host: &mut Host<'_>) -> Result<(), String> {
        let Some(mut value) = self.value.take() else { return self.record(text, host) };
        let is_last = value.lacks_one_text();
        if is_last {
            // Otherwise a long string or a document would exist three times.
            self.unfinished.clear();
        }
        if value.builder.is_none() {
            self.put(value.head, value.key(), NewValue::Bytes(text));
            return Ok(());
        }
        if !value.push(text) {
            return Err(MALFORMED.into());
        }
        if is_last {
            let mut data = value.builder.take().and_then(Builder::finish).ok_or(MALFORMED)?;
            self.put(value.head, value.key(), NewValue::of(&mut data));
        } else {
            self.value = Some(value);
        }
        Ok(())
    }

    fn put(&mut self, Head { db, form, used, deadline_ms, .. }: Head, key: &[u8], value: NewValue<'_>) {
        let (at, sequence) = (self.keyspace.locate(key), self.keyspace.sequence);
        self.keyspace.before_change(db, Key { bytes: key, at }, Mutation::Replace);
        let database = &mut self.keyspace.databases[usize::from(db)];
        database.put(key, at, NewRecord { value, form, sequence, deadline_ms, now_ms: 0 });
        database.tables().get(key, at).inspect(|record| record.used.set_bytes(used));
    }

    fn record(&mut self, head: &[u8], host: &mut Host<'_>) -> Result<(), String> {
        let (&kind, mut rest) = head.split_first().ok_or(MALFORMED)?;
        if kind == SCRIPTS {
            let scripts = Scripts::restore(self.keyspace.rules.level, &mut rest).map_err(|_| MALFORMED)?;
            return self.scripts(scripts, host).map_err(|error| {
                let text = String::from_utf8_lossy(error.text());
                format!("{LIBRARY_CONFLICT} ({})", text.trim_start_matches("ERR "))
            });
        }
        let has_pinned = self.keyspace.databases() > 1;
        if kind == SEQUENCE && has_pinned {
            let sequence = Some(number(&mut rest)?).filter(|it| *it <= SEQUENCE_MAX).ok_or(MALFORMED)?;
            self.keyspace.sequence = self.keyspace.sequence.max(sequence);
            return Ok(());
        }
        if kind == TOTALS {
            let theirs = [number(&mut rest)?, number(&mut rest)?, number(&mut rest)?];
            let tables = self.keyspace.databases.iter().map(|database| database.tables());
            let own = tables.fold([0; 3], |[keys, expiring, bytes], tables| {
                [
                    keys + tables.len() as u64,
                    expiring + tables.expiring() as u64,
                    bytes + tables.tally().nominal,
                ]
            });
            let differs =
                || format!("the copy has {own:?} keys, deadlines and bytes, and the source has {theirs:?}");
            return if own == theirs { Ok(()) } else { Err(differs()) };
        }
        let db = u16::try_from(number(&mut rest)?).ok().filter(|db| *db < self.keyspace.databases());
        let (db, sequence) = (db.ok_or(MALFORMED)?, self.keyspace.sequence);
        self.keyspace.touch(db);
        match kind {
            KEY => self.begin_value(db, head, rest).ok_or(MALFORMED)?,
            COMMAND => self.command(db, rest, host.context).ok_or(MALFORMED)?,
            REMOVAL => {
                let at = self.keyspace.locate(rest);
                self.keyspace.before_change(db, Key { bytes: rest, at }, Mutation::Replace);
                self.keyspace.databases[usize::from(db)].remove(rest, at, sequence);
            }
            DELETIONS if db > 0 => {
                let database = &mut self.keyspace.databases[usize::from(db)];
                deletions::load(rest, database, sequence).map_err(|_| MALFORMED)?;
            }
            EXPIRED_FIELDS => {
                let (now_ms, limit) = (number(&mut rest)?, number(&mut rest)?);
                let key = Key { bytes: rest, at: self.keyspace.locate(rest) };
                let record = self.keyspace.tables(db).get(key.bytes, key.at);
                record
                    .filter(|record| {
                        record.form == Encoding::Stream
                            || matches!(record.form, Encoding::Hash | Encoding::SmallExpiringHash)
                    })
                    .ok_or(MALFORMED)?;
                self.keyspace.expire_fields(
                    db,
                    key,
                    (sequence, now_ms),
                    usize::try_from(limit).unwrap_or(usize::MAX),
                );
            }
            _ => return Err(MALFORMED.into()),
        }
        Ok(())
    }

    /// Takes the present scripts and libraries of the source.
    fn scripts(&mut self, scripts: Scripts, host: &mut Host<'_>) -> Result<(), Error> {
        let live = &mut *host.live;
        if !live.rules.level.supports(Feature::StagedLibraries) {
            return live.scripts.absorb(&scripts);
        }
        let before = std::mem::replace(&mut self.keyspace.scripts, scripts);
        let incoming = live.incoming.get_or_insert_default();
        incoming.update([&before, &self.keyspace.scripts], &live.scripts, host.has_slots)
    }

    fn begin_value(&mut self, db: u16, record: &[u8], head: &[u8]) -> Option<()> {
        let (&[kind, a, b, c, d], mut rest) = head.split_first_chunk()?;
        let form = Encoding::at_level(kind & !HAS_DEADLINE, self.keyspace.rules.level)?;
        let deadline_ms = if kind & HAS_DEADLINE == 0 { None } else { Some(number(&mut rest).ok()?) };
        let texts =
            number(&mut rest).ok().filter(|texts| *texts == 1 || *texts > 1 && form.is_collection())?;
        let head = Head { db, form, used: [a, b, c, d], deadline_ms, texts };
        self.value = Some(Box::new(ArrivingValue::new(head, record, rest.len(), &self.keyspace.rules)));
        deadline_ms.is_none_or(|deadline| i64::try_from(deadline).is_ok()).then_some(())
    }

    fn command(&mut self, db: u16, mut rest: &[u8], context: Context<'_>) -> Option<()> {
        let [now_ms, seed, serving] = [(); 3].map(|()| number(&mut rest).ok());
        let serving = usize::try_from(serving?).ok()?.checked_sub(1);
        let (key, mut packed) = rest.split_at_checked(serving.unwrap_or(0))?;
        let (now_ms, args) = (now_ms?, argv::unpack(&mut packed).ok()?);
        let command = lookup(args[0])?.resolve(&args).ok().filter(|row| row.check_arity(&args).is_ok())?;
        let Run::Write(run) = command.run else { return None };
        if command.transaction || command.runs_lua(&args) || command.level > self.keyspace.rules.level {
            return None;
        }
        let is_long = command.estimate(&args, || self.keyspace.reader(db, now_ms, now_ms)) > work::SHORT;
        // The source has run it in cluster mode.
        let context = match db {
            0 => Context { owns: Some(&|_| true), ..context },
            _ => Context { is_pinned: true, ..context },
        };
        let writer = self.keyspace.writer(db, now_ms, seed?).within(context);
        let mut writer = if serving.is_some() { writer.serving(key) } else { writer };
        let outcome = context.run(is_long, || run(&mut writer, &args, &mut NullSink));
        // Any other command has worked on the source.
        (outcome.is_ok() || is_redone_after_failure(command, writer.rules())).then_some(())
    }
}

impl StagingSnapshot {
    /// See [`Snapshot::stream_from`].
    pub fn stream_from(&mut self, staging: &Staging, host: std::sync::Arc<dyn CopyHost>) {
        self.keys.stream_from(&staging.keyspace, host);
    }

    /// Writes the keys, the incomplete record, and the names of the libraries to install.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        self.keys.write(out)?;
        let mut out = Chunks::new(out);
        let mut pieces = 0;
        self.repeat_pieces(&mut |_| pieces += 1)?;
        out.number(pieces);
        self.repeat_pieces(&mut |bytes| _ = out.text(bytes))?;
        if let Some(libraries) = &self.libraries {
            libraries.write(&mut out);
        }
        out.pass_on(0)
    }

    /// Passes the bytes of the incomplete record to `take`, in the pieces in which they have arrived.
    fn repeat_pieces(&self, take: &mut dyn FnMut(&[u8])) -> io::Result<()> {
        let mut lens = self.piece_lens.iter().copied().peekable();
        let mut pending = Vec::new();
        let mut add = |bytes: &[u8]| {
            pending.extend_from_slice(bytes);
            while let Some(len) = lens.next_if(|len| *len <= pending.len()) {
                take(&pending[..len]);
                pending.drain(..len);
            }
        };
        if let Some(prefix) = &self.prefix {
            prefix.repeat(&mut |piece| {
                add(&piece.bytes);
                Ok(())
            })?;
        }
        self.unfinished.iter().for_each(|bytes| add(bytes));
        // A source of another release may have spelled a text differently.
        if !pending.is_empty() {
            take(&pending);
        }
        Ok(())
    }
}

fn number(rest: &mut &[u8]) -> Result<u64, &'static str> {
    argv::take_varint(rest).map_err(|_| MALFORMED)
}

/// A text, and the bytes behind it.
type Split<'a> = (&'a [u8], &'a [u8]);

/// The length of the first text and the bytes behind that number; `None` while the number is incomplete.
fn length(mut bytes: &[u8]) -> Result<Option<(usize, &[u8])>, &'static str> {
    if bytes.len() < 5 && bytes.iter().all(|byte| byte & 0x80 != 0) {
        return Ok(None);
    }
    let len = Some(number(&mut bytes)?).filter(|len| *len <= TEXT_BYTES_MAX).ok_or(MALFORMED)?;
    Ok(Some((len as usize, bytes)))
}

fn whole_text(bytes: &[u8]) -> Result<Option<Split<'_>>, &'static str> {
    Ok(length(bytes)?.and_then(|(len, rest)| rest.split_at_checked(len)))
}

defragment_fields!(Staging: keyspace);
