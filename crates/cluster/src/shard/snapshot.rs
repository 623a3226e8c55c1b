//! The state of a replica at one moment, written as a stream and read back. `crates/cluster/FORMATS.md`, "Snapshot content",
//! describes the bytes, which are persisted and frozen.
//!
//! Contract: a replica restored from a snapshot continues exactly like the original one. Equal states give equal bytes.
//! Reading is strict and total, like that of [entries](crate::shard::entry): any bytes give a replica or an error, and never
//! take more memory than a small multiple of what was read (and of the number of databases). There is no checksum of
//! the bytes here, because files and the transport have their own.

use super::history::{History, TERMS};
use super::{Epochs, NOTES, Note, RoundState, Sessions, ShardMachine, assembly::Assembly};
use crate::settings::{self, limits};
use crate::{
    CHUNKED_BYTES_MAX, Configure, Feature, FeatureLevel, MoveState, NewerLevel, Phase, UnknownSetting,
    VERSION,
};
use kvorum_keyspace::{CopyHost, Keyspace, Purpose, Settings, Snapshot, Staging, StagingSnapshot, argv};
use serde::de::DeserializeOwned;
use std::{
    collections::VecDeque,
    io::{self, BufRead, BufReader, Read, Write},
    sync::Arc,
};

const MAGIC: &[u8; 3] = b"KvS";
const BUFFER_BYTES: usize = 64 * 1024;
const BEFORE_FIRST: &str = "state without an applied entry";
/// Far larger than any possible configuration.
const MAX_CONFIGURATION_BYTES: u64 = 1 << 20;

/// Format 2 with sessions at the end of the head. A state without sessions keeps format 2.
const FORMAT_WITH_SESSIONS: u8 = 3;

/// Format 3, whose sessions may be empty, with a lock or an outbox behind them.
const FORMAT_WITH_EPOCHS: u8 = 4;

/// Format 4 with the extended encoding of the lock and the outbox, and with the staged effects behind them.
const FORMAT_WITH_LONG_EPOCHS: u8 = 5;

/// Format 5 with prepared rounds before the lock and the outbox, which may be empty or have either encoding.
const FORMAT_WITH_ROUNDS: u8 = 6;

/// The format of the snapshots of a level. Format 2 has the history of terms, and the tombstones of each database.
fn format_of(level: u16) -> u8 {
    if level.supports(Feature::TermHistory) { 2 } else { 1 }
}

/// The state of a replica at one moment. Taking it copies the sessions and a few pointers. While it exists, the replica copies the
/// data that it changes, about 256 keys at a time, unless the snapshot is [streamed](Self::streamed).
///
/// Dropping the last clone frees all data that was changed since, up to the whole data set, on the thread that drops
/// it. So drop it on a thread that no client waits for, and never under the replica's lock. The same holds for a
/// replica that another one replaces.
#[derive(Clone, Debug)]
pub struct ShardSnapshot {
    applied: Option<u64>,
    term: u64,
    level: u16,
    clock_ms: u64,
    notes: VecDeque<Note>,
    history: History,
    configuration: Option<Configure>,
    keyspace: Snapshot,
    assembly: Option<Assembly>,
    last_move: Option<MoveState>,
    staging: Option<StagingSnapshot>,
    sessions: Sessions,
    epochs: Epochs,
    rounds: RoundState,
    stopped: bool,
}

/// Why bytes could not be restored to a state.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// Reading failed.
    #[error("cannot read the snapshot")]
    Io(#[source] io::Error),
    /// The bytes are wrong, for this reason.
    #[error("malformed snapshot: {0}")]
    Malformed(String),
    /// A later version wrote it.
    #[error("snapshot format {0} needs a version after Kvorum {VERSION}")]
    UnknownFormat(u32),
    /// A later version wrote it.
    #[error("the snapshot {0}")]
    NewerLevel(#[from] NewerLevel),
    /// A later version wrote it.
    #[error(transparent)]
    Setting(#[from] UnknownSetting),
}

impl RestoreError {
    fn malformed(what: &str) -> RestoreError {
        RestoreError::Malformed(what.into())
    }
}

impl From<kvorum_keyspace::RestoreError> for RestoreError {
    fn from(error: kvorum_keyspace::RestoreError) -> RestoreError {
        match error {
            kvorum_keyspace::RestoreError::Io(error) => RestoreError::Io(error),
            kvorum_keyspace::RestoreError::Malformed(what) => RestoreError::malformed(what),
            kvorum_keyspace::RestoreError::Value(key) => {
                RestoreError::Malformed(format!("invalid value for key \"{}\"", key.escape_ascii()))
            }
        }
    }
}

impl From<io::Error> for RestoreError {
    fn from(error: io::Error) -> RestoreError {
        kvorum_keyspace::RestoreError::from(error).into()
    }
}

impl ShardMachine {
    /// The state as it is now, between two entries.
    pub fn snapshot(&self) -> ShardSnapshot {
        ShardSnapshot {
            applied: self.applied,
            term: self.term,
            level: self.level,
            clock_ms: self.clock_ms,
            notes: self.notes.clone(),
            history: self.history.clone(),
            configuration: self.configuration.clone(),
            keyspace: self.keyspace.snapshot(),
            assembly: self.assembly.clone(),
            last_move: self.last_move.clone(),
            staging: self.staging.as_deref().map(|staging| staging.snapshot(&self.keyspace)),
            sessions: self.sessions.clone(),
            epochs: self.epochs.clone(),
            rounds: self.rounds.clone(),
            stopped: self.stopped,
        }
    }

    /// See [`Keyspace::feed_copies`].
    pub fn feed_copies(&self) {
        self.keyspace.feed_copies();
        if let Some(staging) = &self.staging {
            staging.feed_copies();
        }
    }

    /// Restores a replica from its snapshot. `content` must contain the snapshot and nothing else.
    pub fn restore(content: &mut dyn Read) -> Result<ShardMachine, RestoreError> {
        Loading::begin(content)?.finish(Purpose::Load)
    }
}

/// A snapshot whose head has been read, and whose data have not.
pub struct Loading<'a> {
    from: BufReader<&'a mut dyn Read>,
    machine: ShardMachine,
}

impl<'a> Loading<'a> {
    /// Reads the head. `content` must contain the snapshot and nothing else.
    pub fn begin(content: &'a mut dyn Read) -> Result<Loading<'a>, RestoreError> {
        let mut from = BufReader::with_capacity(BUFFER_BYTES, content);
        Ok(Loading { machine: read_head(&mut from)?, from })
    }

    /// Whether the snapshot is known to have another entry than the last one that this replica has applied.
    pub fn contradicts(&self, replica: &ShardMachine) -> bool {
        let there = replica.applied.and_then(|index| self.machine.term_at(index));
        there.is_some_and(|term| term != replica.term)
    }

    /// The term of the snapshot's last entry.
    pub fn term(&self) -> u64 {
        self.machine.term
    }

    /// Reads the data.
    pub fn finish(self, purpose: Purpose<'_>) -> Result<ShardMachine, RestoreError> {
        let Loading { mut from, mut machine } = self;
        let is_check = matches!(purpose, Purpose::Check);
        if let Some(configuration) = read_configuration(&mut from)? {
            let settings =
                Settings { databases: configuration.databases, hash_seed: configuration.hash_seed };
            machine.keyspace =
                Keyspace::restore(settings, machine.level, machine.clock_ms, purpose, &mut from)?;
            machine.keyspace.set_limits(limits(&configuration.settings));
            machine.configuration = Some(configuration);
        }
        let epochs = std::mem::take(&mut machine.epochs);
        machine.set_epochs(epochs);
        machine.assembly = read_assembly(is_check, &mut from)?;
        if machine.applied.is_none() && (machine.configuration.is_some() || machine.assembly.is_some()) {
            return Err(RestoreError::malformed(BEFORE_FIRST));
        }
        // The state of a shard that never had a move ends here.
        if machine.level.supports(Feature::SlotMigration)
            && machine.configuration.is_some()
            && !from.fill_buf()?.is_empty()
        {
            read_move(&mut machine, is_check, &mut from)?;
        }
        if from.read(&mut [0])? != 0 {
            return Err(RestoreError::malformed("unexpected length"));
        }
        #[cfg(feature = "bugs")]
        let machine = ShardMachine { restored: true, ..machine };
        Ok(machine)
    }
}

impl ShardSnapshot {
    /// Reads the keys from the replica, which must not have changed since the snapshot: see [`Snapshot::stream_from`].
    #[must_use]
    pub fn streamed(mut self, machine: &ShardMachine, host: Arc<dyn CopyHost>) -> ShardSnapshot {
        if let (Some(snapshot), Some(staging)) = (&mut self.staging, &machine.staging) {
            snapshot.stream_from(staging, Arc::clone(&host));
        }
        self.keyspace.stream_from(&machine.keyspace, host);
        self
    }

    /// Index of the last entry in it; `None` before the first.
    pub fn applied(&self) -> Option<u64> {
        self.applied
    }

    /// Writes the state, in pieces of about 64 KiB or one value. Fails if the replica has stopped in the middle of an
    /// entry.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        if self.stopped {
            return Err(io::Error::other("the replica has stopped in the middle of an entry"));
        }
        let mut head = Vec::new();
        head.extend_from_slice(MAGIC);
        let format = match (self.sessions.is_empty(), self.epochs.is_empty()) {
            _ if !self.rounds.is_empty() => FORMAT_WITH_ROUNDS,
            _ if self.epochs.is_extended() => FORMAT_WITH_LONG_EPOCHS,
            (_, false) => FORMAT_WITH_EPOCHS,
            (false, true) => FORMAT_WITH_SESSIONS,
            (true, true) => format_of(self.level),
        };
        head.push(format);
        head.extend_from_slice(&self.level.to_le_bytes());
        head.push(u8::from(self.applied.is_some()));
        head.extend_from_slice(&self.applied.unwrap_or(0).to_le_bytes());
        head.extend_from_slice(&self.term.to_le_bytes());
        head.extend_from_slice(&self.clock_ms.to_le_bytes());
        argv::put_varint(&mut head, self.notes.len() as u64);
        for note in &self.notes {
            head.extend_from_slice(&note.index.to_le_bytes());
            head.extend_from_slice(&note.checksum.to_le_bytes());
        }
        if self.level.supports(Feature::TermHistory) {
            argv::put_varint(&mut head, self.history.0.len() as u64);
            for number in self.history.0.iter().flat_map(|&(term, first)| [term, first]) {
                argv::put_varint(&mut head, number);
            }
        }
        if format >= FORMAT_WITH_SESSIONS {
            argv::put_text(&mut head, &self.sessions.encode());
        }
        if format >= FORMAT_WITH_ROUNDS {
            argv::put_text(&mut head, &self.rounds.encode());
            head.push(self.epochs.is_extended().into());
        }
        if format >= FORMAT_WITH_EPOCHS {
            argv::put_text(&mut head, &self.epochs.encode());
        }
        if let Some(staged) = self.epochs.staged() {
            out.write_all(&std::mem::take(&mut head))?;
            staged.write_bytes(out)?;
        }
        let Some(configuration) = &self.configuration else {
            argv::put_varint(&mut head, 0);
            out.write_all(&head)?;
            return self.write_assembly(out);
        };
        let json = serde_json::to_vec(configuration).expect("numbers and texts have a JSON form");
        argv::put_varint(&mut head, json.len() as u64);
        head.extend_from_slice(&json);
        out.write_all(&head)?;
        self.keyspace.write(out)?;
        self.write_assembly(out)?;
        let Some(last_move) = &self.last_move else { return Ok(()) };
        let (json, mut len) =
            (serde_json::to_vec(last_move).expect("numbers and texts have a JSON form"), Vec::new());
        argv::put_varint(&mut len, json.len() as u64);
        out.write_all(&[len, json].concat())?;
        self.staging.as_ref().map_or(Ok(()), |staging| staging.write(out))
    }

    fn write_assembly(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut head = Vec::new();
        let Some(assembly) = &self.assembly else {
            argv::put_varint(&mut head, 0);
            return out.write_all(&head);
        };
        argv::put_varint(&mut head, assembly.total());
        argv::put_varint(&mut head, assembly.len());
        out.write_all(&head)?;
        assembly.bytes().chunks(BUFFER_BYTES).try_for_each(|piece| out.write_all(piece))
    }

    /// The output of [`write`](Self::write) as one vector. Two replicas are equal exactly if their dumps are. For
    /// tests.
    pub fn dump(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.write(&mut out).expect("a vector takes everything, and only whole states are dumped");
        out
    }
}

fn read_head<R: BufRead>(from: &mut R) -> Result<ShardMachine, RestoreError> {
    let [m0, m1, m2, format] = array(from)?;
    if [m0, m1, m2] != *MAGIC {
        return Err(RestoreError::malformed("invalid magic number"));
    }
    if !(1..=FORMAT_WITH_ROUNDS).contains(&format) {
        return Err(RestoreError::UnknownFormat(u32::from(format)));
    }
    let level = u16::from_le_bytes(array(from)?);
    NewerLevel::check(level)?;
    if level == 0 {
        return Err(RestoreError::malformed("invalid feature level"));
    }
    let has_sessions = format == FORMAT_WITH_SESSIONS && level.supports(Feature::Sessions);
    let has_rounds = format == FORMAT_WITH_ROUNDS && level.supports(Feature::PreparedRounds);
    let mut is_extended = format == FORMAT_WITH_LONG_EPOCHS && level.supports(Feature::LongRequests);
    let has_epochs =
        has_rounds || is_extended || format == FORMAT_WITH_EPOCHS && level.supports(Feature::CrossSlot);
    if format != format_of(level) && !has_sessions && !has_epochs {
        return Err(RestoreError::malformed("the format does not match the feature level"));
    }
    let has_applied = match array(from)? {
        [0] => false,
        [1] => true,
        _ => return Err(RestoreError::malformed("invalid applied flag")),
    };
    let index = u64::from_le_bytes(array(from)?);
    let mut machine = ShardMachine {
        applied: has_applied.then_some(index),
        term: u64::from_le_bytes(array(from)?),
        clock_ms: u64::from_le_bytes(array(from)?),
        notes: read_notes(from, index)?,
        ..ShardMachine::new()
    };
    machine.raise_level(level);
    if level.supports(Feature::TermHistory) {
        machine.history = read_history(from)?;
    }
    if has_sessions || has_epochs {
        let bytes = read_text(from)?;
        if has_sessions || !bytes.is_empty() {
            machine.sessions = Sessions::decode(&bytes, machine.applied)
                .ok_or_else(|| RestoreError::malformed("invalid sessions"))?;
        }
    }
    if has_rounds {
        let rounds = RoundState::decode(&read_text(from)?);
        let [encoding] = array(from)?;
        machine.rounds = rounds
            .filter(|_| encoding <= 1)
            .ok_or_else(|| RestoreError::malformed("invalid prepared rounds"))?;
        is_extended = encoding == 1;
    }
    if has_epochs {
        let bytes = read_text(from)?;
        if !has_rounds || is_extended || !bytes.is_empty() {
            machine.epochs = Epochs::decode(&bytes, is_extended)
                .ok_or_else(|| RestoreError::malformed("invalid lock or outbox"))?;
        }
    }
    if let Some(staged) = machine.epochs.staged_mut() {
        staged.set_bytes(read_bytes(from, staged.arrived_bytes())?);
    }
    let blank = (machine.term, machine.clock_ms, index) == (0, 0, 0) && machine.notes.is_empty();
    if !has_applied && !blank {
        return Err(RestoreError::malformed(BEFORE_FIRST));
    }
    Ok(machine)
}

fn read_text<R: BufRead>(from: &mut R) -> Result<Vec<u8>, RestoreError> {
    let len = number(from)?;
    Ok(read_bytes(from, len)?)
}

/// Allocates only for the bytes that arrive.
fn read_bytes<R: BufRead>(from: &mut R, len: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if from.take(len).read_to_end(&mut bytes)? as u64 != len {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(bytes)
}

fn read_history<R: BufRead>(from: &mut R) -> Result<History, RestoreError> {
    let count = number(from)?;
    if count > TERMS as u64 {
        return Err(RestoreError::malformed("too many terms"));
    }
    (0..count).map(|_| Ok((number(from)?, number(from)?))).collect::<Result<_, _>>().map(History)
}

fn read_notes<R: BufRead>(from: &mut R, applied: u64) -> Result<VecDeque<Note>, RestoreError> {
    let count = number(from)?;
    if count > NOTES as u64 {
        return Err(RestoreError::malformed("too many checksum records"));
    }
    let mut notes = VecDeque::new();
    for _ in 0..count {
        let note =
            Note { index: u64::from_le_bytes(array(from)?), checksum: u64::from_le_bytes(array(from)?) };
        let ascending = notes.back().is_none_or(|last: &Note| last.index < note.index);
        if !ascending || note.index > applied {
            return Err(RestoreError::malformed("checksum records out of order"));
        }
        notes.push_back(note);
    }
    Ok(notes)
}

/// Reads the chunks of an incomplete large write; a 0 stands for none.
fn read_assembly<R: BufRead>(is_check: bool, from: &mut R) -> Result<Option<Assembly>, RestoreError> {
    let total = number(from)?;
    if total == 0 {
        return Ok(None);
    }
    let len = number(from)?;
    if total > CHUNKED_BYTES_MAX || len > total {
        return Err(RestoreError::malformed("a chunked command exceeds its declared length"));
    }
    let mut bytes = Vec::new();
    let mut chunks = from.by_ref().take(len);
    let read = if is_check {
        io::copy(&mut chunks, &mut io::sink())?
    } else {
        chunks.read_to_end(&mut bytes)? as u64
    };
    if read != len {
        return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
    }
    Ok(Some(Assembly::new(total, bytes)))
}

/// Reads the last move, and the keys that are arriving.
fn read_move<R: BufRead>(
    machine: &mut ShardMachine,
    is_check: bool,
    from: &mut R,
) -> Result<(), RestoreError> {
    let last: MoveState = read_json(from)?.ok_or_else(|| RestoreError::malformed("unexpected length"))?;
    if let Phase::Receiving { settings, .. } = &last.phase {
        settings::check(settings)?;
        let staging =
            Staging::restore(&mut machine.keyspace, (limits(settings), machine.clock_ms), is_check, from)?;
        machine.staging = Some(Box::new(staging));
    }
    machine.last_move = Some(last);
    Ok(())
}

/// Reads JSON behind its length; a 0 stands for none.
fn read_json<R: BufRead, T: DeserializeOwned>(from: &mut R) -> Result<Option<T>, RestoreError> {
    let len = number(from)?;
    if len == 0 {
        return Ok(None);
    }
    if len > MAX_CONFIGURATION_BYTES {
        return Err(RestoreError::malformed("the configuration is too long"));
    }
    let json = read_bytes(from, len)?;
    serde_json::from_slice(&json).map(Some).map_err(|error| RestoreError::Malformed(error.to_string()))
}

fn read_configuration<R: BufRead>(from: &mut R) -> Result<Option<Configure>, RestoreError> {
    let Some(configuration) = read_json::<R, Configure>(from)? else { return Ok(None) };
    if configuration.databases == 0 {
        return Err(RestoreError::malformed("no database"));
    }
    settings::check(&configuration.settings)?;
    Ok(Some(configuration))
}

fn number<R: BufRead>(from: &mut R) -> Result<u64, RestoreError> {
    Ok(kvorum_keyspace::read_number(from)?)
}

fn array<R: BufRead, const N: usize>(from: &mut R) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}
