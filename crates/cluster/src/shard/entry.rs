//! Entries of a shard's log: the leader proposes them, and every replica applies them. `crates/cluster/FORMATS.md`, "Shard
//! log entries", describes the bytes, which are persisted and frozen.
//!
//! Contract: the decoder is strict and total. Any bytes give an entry or an error. None makes it panic or reserve more
//! memory than a small multiple of the bytes' length, and nothing unknown is skipped. There is no checksum here,
//! because the write-ahead log and the transport have their own.

use crate::{
    EpochPart, Feature, FeatureLevel, Mode, NewerLevel, RoundPart, SessionPart, SettingValues, Shard,
    ShardId, SlotSet, Step, Topology, VERSION, hex,
};
use kvorum_keyspace::{ArgVec, Budget, DATABASES, argv};
use serde::{Deserialize, Serialize};

/// The largest packed command that may come in chunks: the most that a client may send (1 GiB), and room for the
/// packing.
pub const CHUNKED_BYTES_MAX: u64 = (1 << 30) + (64 << 20);

/// The format of the entries of a level. In format 2, the budget follows the header.
fn format_of(level: u16) -> u8 {
    if level.supports(Feature::MemoryBudget) { 2 } else { 1 }
}

const HEADER_BYTES: usize = 20;
const LEVEL_AT: usize = 2;
const OUT_OF_MEMORY: u8 = 1;

const COMMAND: u8 = 1;
const CONFIGURE: u8 = 2;
const TICK: u8 = 3;
const CHECK: u8 = 4;
const CHUNK: u8 = 5;
const ASSEMBLED: u8 = 6;
const GUARD: u8 = 7;
const EFFECTS: u8 = 8;
const EVICT: u8 = 9;
const USES: u8 = 10;
const MOVE: u8 = 11;
const SHIFT: u8 = 17;
const EXPECT: u8 = 35;

/// The leader's decisions for a whole entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    /// The cluster's active [level](crate::level), as far as the leader knows it. The shard's level is the highest so far.
    pub feature_level: u16,
    /// The leader's clock, in milliseconds since the epoch. The shard's time is the largest clock so far.
    pub clock_ms: u64,
    /// Seed for the randomness of the entry's commands.
    pub seed: u64,
    /// The leader found memory full: commands that may use more of it are refused.
    pub out_of_memory: bool,
    /// The limits of the data. An entry of level 1 has none.
    pub budget: Budget,
}

/// One part of an entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Part<'a> {
    /// A write.
    Command {
        /// Number of the database.
        db: u16,
        /// Name and arguments.
        argv: ArgVec<'a>,
    },
    /// The configuration of the shard from here on.
    Configure(Box<Configure>),
    /// Removes expired keys.
    Tick {
        /// Largest number of keys to remove.
        limit: u64,
    },
    /// Every replica takes a checksum note here, so that the replicas can be compared.
    Check,
    /// The next bytes of a write too large for one entry. Other entries may lie between the chunks of a command, but a
    /// chunk of another command discards the earlier chunks. Chunks belong to one term: a new leader does not continue
    /// them.
    Chunk {
        /// Length of the chunks before this one; 0 begins a command.
        offset: u64,
        /// Length of the whole command, as [`argv::pack`] packed it; at most [`CHUNKED_BYTES_MAX`].
        total: u64,
        /// The bytes.
        bytes: &'a [u8],
    },
    /// The write whose chunks came before. It is refused unless all of them came in this term.
    Assembled {
        /// Number of the database.
        db: u16,
        /// Length of the whole command.
        total: u64,
    },
    /// The rest of the entry comes from a [trial](crate::Trial), and counts only directly behind the state that the trial saw. From level 2 on.
    Guard {
        /// The index that the entry must have.
        index: u64,
        /// Length of further parts that came in chunks before; 0 for none.
        chunked: u64,
    },
    /// Follows the guard of a trial that has run on top of entries in flight. The rest of the entry counts only if the
    /// shard has this [fingerprint](crate::Trial::predicted_state). From level 5 on.
    Expect(u64),
    /// Moves the clock and all stored times forward together, unless the shard has this clock offset already.
    Shift {
        /// The offset in the configuration that follows.
        offset_ms: u64,
        /// How far the clock is behind the wall clocks plus that offset.
        by_ms: u64,
    },
    /// The writes of a command that has run Lua, as [records](kvorum_keyspace::records). They count as one command. From level 2 on.
    Effects(&'a [u8]),
    /// [Removes](kvorum_keyspace::Keyspace::evict) the keys that the leader has chosen, unless they have changed. From level 2 on.
    Evict(&'a [u8]),
    /// [Counters](kvorum_keyspace::Keyspace::learn_uses) that reads have raised on the leader. They change no data. From level 2 on.
    Uses(&'a [u8]),
    /// A step of a move of slots. From level 2 on.
    Move {
        /// The step.
        step: Box<Step>,
        /// The data of [`Step::Stage`]; otherwise empty.
        piece: &'a [u8],
    },
    /// A part that belongs to a session. From level 3 on.
    Session(SessionPart<'a>),
    /// A step of cross-slot requests. From level 4 on.
    Epoch(Box<EpochPart<'a>>),
    /// A step of a prepared round. From level 5 on.
    Round(Box<RoundPart<'a>>),
}

/// The configuration of a shard, as its own log has it: the only authority on the slots that the shard owns.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Configure {
    /// Version of the topology that this was taken from. A shard applies only versions higher than its own.
    pub version: u64,
    /// The shard; never changes.
    pub shard: ShardId,
    /// Its Raft group; never changes.
    pub group: u64,
    /// How the cluster looks to clients; in standalone mode the shard owns all slots. It may change to cluster mode.
    pub mode: Mode,
    /// Number of databases, at least one. In cluster mode, it may grow from 1 to [`DATABASES`].
    pub databases: u16,
    /// Secret key of the hash that orders keys; never changes.
    #[serde(with = "hex")]
    pub hash_seed: [u8; 16],
    /// The slots it owns.
    pub slots: SlotSet,
    /// Changed settings of the whole cluster on which the effect of commands depends; see [`SETTINGS`](crate::SETTINGS).
    pub settings: SettingValues,
}

impl Configure {
    /// The configuration that a topology has for one of its shards.
    pub fn of(topology: &Topology, shard: &Shard) -> Configure {
        Configure {
            version: topology.version,
            shard: shard.id,
            group: shard.group,
            mode: topology.mode,
            databases: topology.databases,
            hash_seed: topology.hash_seed,
            slots: shard.slots.clone(),
            settings: topology.settings_in_shards(),
        }
    }

    /// Whether a shard can get this configuration after `old`, in the same Raft group or a new one.
    pub(super) fn may_follow(&self, old: &Configure) -> bool {
        let constant = |is: &Configure| (is.shard, is.hash_seed);
        let enables = self.mode == Mode::Cluster && (old.databases, self.databases) == (1, DATABASES);
        constant(self) == constant(old)
            && (self.mode == old.mode || self.mode == Mode::Cluster)
            && (self.databases == old.databases || enables)
    }
}

/// Writes an entry part by part.
#[derive(Clone, Debug)]
pub struct EntryBuilder {
    bytes: Vec<u8>,
    header_bytes: usize,
}

impl EntryBuilder {
    /// An entry without parts, which only moves the clock.
    pub fn new(header: Header) -> EntryBuilder {
        EntryBuilder::with_capacity(header, 256)
    }

    /// Like [`EntryBuilder::new`], with room for this many bytes.
    pub fn with_capacity(header: Header, bytes: usize) -> EntryBuilder {
        let mut bytes = Vec::with_capacity(bytes);
        bytes.push(format_of(header.feature_level));
        bytes.push(if header.out_of_memory { OUT_OF_MEMORY } else { 0 });
        bytes.extend_from_slice(&header.feature_level.to_le_bytes());
        bytes.extend_from_slice(&header.clock_ms.to_le_bytes());
        bytes.extend_from_slice(&header.seed.to_le_bytes());
        if header.feature_level.supports(Feature::MemoryBudget) {
            let Budget { max_memory, ceiling, room } = header.budget;
            // "No limit" becomes 0.
            [max_memory, ceiling, room]
                .into_iter()
                .for_each(|limit| argv::put_varint(&mut bytes, limit.wrapping_add(1)));
        }
        EntryBuilder { header_bytes: bytes.len(), bytes }
    }

    /// Adds one write, packed by [`argv::pack`]. The caller has checked its name, arity and database.
    pub fn command(&mut self, db: u16, packed: &[u8]) -> &mut EntryBuilder {
        debug_assert!(is_one_command(packed), "exactly one packed command");
        self.command_prefix(db).extend(packed)
    }

    /// Starts a [command](Self::command), whose packed bytes must follow.
    pub fn command_prefix(&mut self, db: u16) -> &mut EntryBuilder {
        self.bytes.push(COMMAND);
        argv::put_varint(&mut self.bytes, u64::from(db));
        self
    }

    /// Adds the configuration of the shard from here on.
    pub fn configure(&mut self, configure: &Configure) -> &mut EntryBuilder {
        let json = serde_json::to_vec(configure).expect("numbers and texts have a JSON form");
        self.bytes.push(CONFIGURE);
        argv::put_varint(&mut self.bytes, json.len() as u64);
        self.bytes.extend_from_slice(&json);
        self
    }

    /// Adds the removal of at most `limit` expired keys.
    pub fn tick(&mut self, limit: u64) -> &mut EntryBuilder {
        self.bytes.push(TICK);
        argv::put_varint(&mut self.bytes, limit);
        self
    }

    /// Adds a comparison of the replicas.
    pub fn check(&mut self) -> &mut EntryBuilder {
        self.bytes.push(CHECK);
        self
    }

    /// Adds the next bytes of a large write.
    pub fn chunk(&mut self, offset: u64, total: u64, bytes: &[u8]) -> &mut EntryBuilder {
        self.bytes.push(CHUNK);
        for number in [offset, total, bytes.len() as u64] {
            argv::put_varint(&mut self.bytes, number);
        }
        self.bytes.extend_from_slice(bytes);
        self
    }

    /// Adds the write whose chunks are in the log.
    pub fn assembled(&mut self, db: u16, total: u64) -> &mut EntryBuilder {
        self.bytes.push(ASSEMBLED);
        argv::put_varint(&mut self.bytes, u64::from(db));
        argv::put_varint(&mut self.bytes, total);
        self
    }

    /// Adds a [`Part::Shift`].
    pub fn shift(&mut self, offset_ms: u64, by_ms: u64) -> &mut EntryBuilder {
        self.bytes.push(SHIFT);
        argv::put_varint(&mut self.bytes, offset_ms);
        argv::put_varint(&mut self.bytes, by_ms);
        self
    }

    /// Adds the guard of a trial.
    pub fn guard(&mut self, index: u64, chunked: u64) -> &mut EntryBuilder {
        self.bytes.push(GUARD);
        argv::put_varint(&mut self.bytes, index);
        argv::put_varint(&mut self.bytes, chunked);
        self
    }

    /// Adds a [`Part::Expect`].
    pub fn expect(&mut self, fingerprint: u64) -> &mut EntryBuilder {
        self.bytes.push(EXPECT);
        self.extend(&fingerprint.to_le_bytes())
    }

    /// Adds the records of one command.
    pub fn effects(&mut self, records: &[u8]) -> &mut EntryBuilder {
        self.sized(EFFECTS, records)
    }

    /// Adds counters of uses and victims, as far as there are any.
    pub fn eviction(&mut self, uses: &[u8], victims: &[u8]) -> &mut EntryBuilder {
        for (kind, bytes) in [(USES, uses), (EVICT, victims)] {
            if !bytes.is_empty() {
                self.sized(kind, bytes);
            }
        }
        self
    }

    /// Adds a step of a move, with the data of [`Step::Stage`].
    pub fn step(&mut self, step: &Step, piece: &[u8]) -> &mut EntryBuilder {
        self.sized(MOVE, &serde_json::to_vec(step).expect("numbers and texts have a JSON form"));
        argv::put_varint(&mut self.bytes, piece.len() as u64);
        self.bytes.extend_from_slice(piece);
        self
    }

    /// Adds a part that belongs to a session.
    pub fn session(&mut self, part: SessionPart<'_>) -> &mut EntryBuilder {
        part.put(&mut self.bytes);
        self
    }

    /// Adds a step of cross-slot requests.
    pub fn epoch(&mut self, part: &EpochPart<'_>) -> &mut EntryBuilder {
        part.put(&mut self.bytes);
        self
    }

    /// Like [`session`](Self::session), behind so many bytes of the parts. They must end with a part.
    pub(super) fn insert_session(&mut self, bytes: usize, part: SessionPart<'_>) {
        let end = self.bytes.len();
        part.put(&mut self.bytes);
        let part_bytes = self.bytes.len() - end;
        self.bytes[self.header_bytes + bytes..].rotate_right(part_bytes);
    }

    fn sized(&mut self, kind: u8, bytes: &[u8]) -> &mut EntryBuilder {
        self.bytes.push(kind);
        argv::put_varint(&mut self.bytes, bytes.len() as u64);
        self.bytes.extend_from_slice(bytes);
        self
    }

    /// The parts so far, without the header.
    pub fn parts(&self) -> &[u8] {
        &self.bytes[self.header_bytes..]
    }

    /// Adds the [parts](Self::parts) of another builder.
    pub fn extend(&mut self, parts: &[u8]) -> &mut EntryBuilder {
        self.bytes.extend_from_slice(parts);
        self
    }

    /// Keeps only so many bytes of the parts. They must end with a part.
    pub(super) fn truncate(&mut self, bytes: usize) {
        self.bytes.truncate(self.header_bytes + bytes);
    }

    /// Length of the entry so far.
    pub fn len_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// The finished entry.
    pub fn finish(self) -> Vec<u8> {
        self.bytes
    }
}

fn is_one_command(mut packed: &[u8]) -> bool {
    argv::unpack(&mut packed).is_ok() && packed.is_empty()
}

/// An entry as it is stored in the log.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    /// The leader's decisions for all its parts.
    pub header: Header,
    bytes: &'a [u8],
    /// The bytes behind the header.
    parts: &'a [u8],
}

impl<'a> Entry<'a> {
    /// Reads the header. The parts are read, and their errors found, one by one.
    pub fn decode(bytes: &'a [u8]) -> Result<Entry<'a>, EntryError> {
        // The format comes first, because nothing else is known about an entry of a later format.
        let (&format, _) = bytes.split_first().ok_or(EntryError::Malformed { offset: 0 })?;
        if !(1..=2).contains(&format) {
            return Err(EntryError::UnknownFormat(format));
        }
        let (header, mut parts) =
            bytes.split_first_chunk::<HEADER_BYTES>().ok_or(EntryError::Malformed { offset: bytes.len() })?;
        let &[_, flags, l0, l1, c0, c1, c2, c3, c4, c5, c6, c7, s0, s1, s2, s3, s4, s5, s6, s7] = header;
        let feature_level = u16::from_le_bytes([l0, l1]);
        NewerLevel::check(feature_level)?;
        if feature_level == 0 || format != format_of(feature_level) {
            return Err(EntryError::Malformed { offset: LEVEL_AT });
        }
        if flags & !OUT_OF_MEMORY != 0 {
            return Err(EntryError::Malformed { offset: 1 });
        }
        let mut limit = || {
            let limit = argv::take_varint(&mut parts).map(|limit| limit.wrapping_sub(1));
            limit.map_err(|_| EntryError::Malformed { offset: HEADER_BYTES })
        };
        let budget = match format {
            1 => Budget::default(),
            _ => Budget { max_memory: limit()?, ceiling: limit()?, room: limit()? },
        };
        let header = Header {
            feature_level,
            clock_ms: u64::from_le_bytes([c0, c1, c2, c3, c4, c5, c6, c7]),
            seed: u64::from_le_bytes([s0, s1, s2, s3, s4, s5, s6, s7]),
            out_of_memory: flags & OUT_OF_MEMORY != 0,
            budget,
        };
        Ok(Entry { header, bytes, parts })
    }

    /// An entry whose parts stand alone.
    pub(super) fn of_parts(header: Header, parts: &'a [u8]) -> Entry<'a> {
        Entry { header, bytes: parts, parts }
    }

    /// An entry that has the effect of the parts before the first one that `stops` accepts.
    pub fn truncated(&self, stops: impl Fn(&Part<'_>) -> bool) -> Vec<u8> {
        let mut rest = self.parts;
        let mut kept_bytes = 0;
        let mut batch_parts_left: u64 = 0;
        while let Some(part) = take_part(&mut rest, self.header.feature_level).filter(|part| !stops(part)) {
            kept_bytes = self.parts.len() - rest.len();
            batch_parts_left = match part {
                Part::Session(SessionPart::Batch { parts, .. }) => parts.min(rest.len() as u64),
                Part::Session(SessionPart::End) => 0,
                _ => batch_parts_left.saturating_sub(1),
            };
        }
        let mut entry = EntryBuilder::new(self.header);
        entry.extend(&self.parts[..kept_bytes]);
        // A batch must have as many parts as it has announced.
        for _ in 0..batch_parts_left {
            entry.session(SessionPart::Reply(crate::LoggedReply::Withheld));
        }
        entry.finish()
    }

    /// The parts in order. An error is the last item.
    pub fn parts(&self) -> impl Iterator<Item = Result<Part<'a>, EntryError>> + use<'a> {
        let (bytes, level) = (self.bytes, self.header.feature_level);
        let mut rest = self.parts;
        std::iter::from_fn(move || {
            if rest.is_empty() {
                return None;
            }
            let part =
                take_part(&mut rest, level).ok_or(EntryError::Malformed { offset: bytes.len() - rest.len() });
            if part.is_err() {
                rest = &[];
            }
            Some(part)
        })
    }
}

/// Takes one part off the front. If it returns `None`, `rest` begins where the fault was found.
fn take_part<'a>(rest: &mut &'a [u8], level: u16) -> Option<Part<'a>> {
    let (&kind, after) = rest.split_first()?;
    match kind {
        COMMAND => {
            *rest = after;
            let db = u16::try_from(argv::take_varint(rest).ok()?).ok()?;
            Some(Part::Command { db, argv: argv::unpack(rest).ok()? })
        }
        CONFIGURE => {
            *rest = after;
            let len = usize::try_from(argv::take_varint(rest).ok()?).ok()?;
            let (json, after) = rest.split_at_checked(len)?;
            let configure: Configure = serde_json::from_slice(json).ok()?;
            if configure.databases == 0 {
                return None;
            }
            *rest = after;
            Some(Part::Configure(Box::new(configure)))
        }
        TICK => {
            *rest = after;
            Some(Part::Tick { limit: argv::take_varint(rest).ok()? })
        }
        CHECK => {
            *rest = after;
            Some(Part::Check)
        }
        CHUNK => {
            *rest = after;
            let offset = argv::take_varint(rest).ok()?;
            let total = argv::take_varint(rest).ok()?;
            let len = argv::take_varint(rest).ok()?;
            if total > CHUNKED_BYTES_MAX || offset.checked_add(len)? > total {
                return None;
            }
            let (bytes, after) = rest.split_at_checked(usize::try_from(len).ok()?)?;
            *rest = after;
            Some(Part::Chunk { offset, total, bytes })
        }
        ASSEMBLED => {
            *rest = after;
            let db = u16::try_from(argv::take_varint(rest).ok()?).ok()?;
            Some(Part::Assembled { db, total: argv::take_varint(rest).ok()? })
        }
        GUARD if level.supports(Feature::ScriptEffects) => {
            *rest = after;
            Some(Part::Guard { index: argv::take_varint(rest).ok()?, chunked: argv::take_varint(rest).ok()? })
        }
        EXPECT if level.supports(Feature::OverlappingTrials) => {
            let (fingerprint, after) = after.split_first_chunk()?;
            *rest = after;
            Some(Part::Expect(u64::from_le_bytes(*fingerprint)))
        }
        SHIFT if level.supports(Feature::ClockOffset) => {
            *rest = after;
            Some(Part::Shift {
                offset_ms: argv::take_varint(rest).ok()?,
                by_ms: argv::take_varint(rest).ok()?,
            })
        }
        MOVE if level.supports(Feature::SlotMigration) => {
            *rest = after;
            Some(Part::Move {
                step: serde_json::from_slice(take_sized(rest)?).ok()?,
                piece: take_sized(rest)?,
            })
        }
        EFFECTS if level.supports(Feature::ScriptEffects) => {
            *rest = after;
            take_sized(rest).map(Part::Effects)
        }
        EVICT | USES if level.supports(Feature::Eviction) => {
            *rest = after;
            take_sized(rest).map(if kind == EVICT { Part::Evict } else { Part::Uses })
        }
        _ if EpochPart::feature_of(kind).is_some_and(|feature| level.supports(feature)) => {
            EpochPart::take(rest).map(|part| Part::Epoch(Box::new(part)))
        }
        _ if RoundPart::has_kind(kind) && level.supports(Feature::PreparedRounds) => {
            RoundPart::take(rest).map(|part| Part::Round(Box::new(part)))
        }
        _ if level.supports(Feature::Sessions) => SessionPart::take(rest, level).map(Part::Session),
        _ => None,
    }
}

/// Takes a length and as many bytes off the front.
fn take_sized<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(argv::take_varint(rest).ok()?).ok()?;
    let (bytes, after) = rest.split_at_checked(len)?;
    *rest = after;
    Some(bytes)
}

/// Why a replica must stop instead of applying an entry. Another replica might apply the entry differently, and a wrong
/// replica is worse than a stopped one.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[expect(missing_docs, reason = "each message says it")]
pub enum EntryError {
    #[error("malformed entry, at byte {offset}")]
    Malformed { offset: usize },
    #[error("entry format {0} needs a version after Kvorum {VERSION}")]
    UnknownFormat(u8),
    #[error("the entry {0}")]
    NewerLevel(#[from] NewerLevel),
    #[error("expected entry {expected}, got entry {got}")]
    IndexGap { expected: u64, got: u64 },
    #[error("term went back from {term} to {got}")]
    TermWentBack { term: u64, got: u64 },
    #[error("malformed chunked command")]
    NoCommand,
    #[error("malformed script effects")]
    NoEffects,
    #[error("malformed session batch")]
    MalformedBatch,
    #[error("malformed list of evicted or accessed keys")]
    NoKeys,
    #[error("command '{0}' needs a version after Kvorum {VERSION}")]
    UnknownCommand(String),
    #[error("command '{0}' requires a higher feature level than its shard has")]
    AboveLevel(String),
    #[error(transparent)]
    Setting(#[from] crate::UnknownSetting),
    #[error("command '{0}' is not a write and must not be in the log")]
    NotAWrite(String),
    #[error("wrong number of arguments for command '{0}'")]
    WrongArity(String),
    #[error("database {0} does not exist")]
    UnknownDatabase(u16),
    #[error("configuration version {version} changes an immutable field")]
    Reconfigured { version: u64 },
    #[error("the replica has stopped at an earlier entry")]
    Stopped,
}
