//! A local stand-in for a shard. It runs the server's own code, so it rejects the same values and accounts the
//! same bytes, without a write to the target.

use std::collections::HashMap;

use kvorum_keyspace::{
    Budget, EncodingLimits, Error as Rejection, ErrorRate, FEATURE_LEVEL, FilterSettings, Keyspace,
    ModuleKind, NullSink, Outcome, Run, Settings,
};

use super::Target;
use crate::error::Result;
use crate::format::input::Input;
use crate::format::rdb::{self, Entry, Record};
use crate::format::value::{Value, Values};
use crate::net::connection::Connection;
use crate::net::info::Info;
use crate::report::size;

/// A value shares its request with the rest of a batch.
const BATCH_ALLOWANCE_BYTES: u64 = 256 << 10;
/// A decoded value takes up to about this multiple of its serialized size.
const DECODING_FACTOR: u64 = 4;
const MAX_CACHED_SIZES: usize = 1 << 16;

/// The settings of the target that decide which values it accepts, and how large they are.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ValueLimits {
    /// The values of the [`encoding_settings`], where they are known.
    encoding: [Option<usize>; ENCODING_SETTINGS],
    filters: Option<FilterSettings>,
    request_bytes: Option<u64>,
    /// The target's clock when the import began.
    pub(crate) now_ms: u64,
    /// The memory that the importer may use for decoded values.
    pub(crate) validation_bytes: u64,
}

impl ValueLimits {
    pub(crate) fn read(target: &Target, validation_bytes: u64) -> Result<ValueLimits> {
        target.leader(0).run(|connection| {
            let info = Info::read(connection, &["server", "memory"])?;
            let mut encoding = [None; ENCODING_SETTINGS];
            for (value, (name, _)) in
                encoding.iter_mut().zip(encoding_settings(&mut EncodingLimits::default()))
            {
                *value = setting(connection, name)?;
            }
            let by_memory = info.limit("server_memory").map(|bytes| bytes / 8);
            let by_setting: Option<u64> = setting(connection, "client-query-buffer-limit")?;
            Ok(ValueLimits {
                encoding,
                filters: filter_settings(connection)?,
                request_bytes: by_memory.into_iter().chain(by_setting).min(),
                now_ms: info.time_ms(),
                validation_bytes,
            })
        })
    }
}

const ENCODING_SETTINGS: usize = 7;

/// The settings on which the size of a value depends, with their fields.
fn encoding_settings(limits: &mut EncodingLimits) -> [(&'static str, &mut usize); ENCODING_SETTINGS] {
    [
        ("hash-max-listpack-entries", &mut limits.hash_entries),
        ("hash-max-listpack-value", &mut limits.hash_value),
        ("set-max-intset-entries", &mut limits.set_entries),
        ("set-max-listpack-entries", &mut limits.set_texts),
        ("set-max-listpack-value", &mut limits.set_value),
        ("zset-max-listpack-entries", &mut limits.sorted_set_entries),
        ("zset-max-listpack-value", &mut limits.sorted_set_value),
    ]
}

/// The defaults of the filters that replayed commands create; `None` if the target hides or lacks them.
fn filter_settings(connection: &mut Connection) -> Result<Option<FilterSettings>> {
    let Some(reply) = connection.call_if_allowed(&["CONFIG", "GET", "[bc]f-*"])? else { return Ok(None) };
    let (pairs, _) = reply.elements().as_chunks::<2>();
    let value =
        |name: &str| pairs.iter().find(|[own, _]| own.bytes() == name.as_bytes()).map(|[_, value]| value);
    Ok(value("bf-error-rate").and_then(|rate| {
        Some(FilterSettings {
            bloom_error_rate: ErrorRate::parse(rate.bytes())?,
            bloom_capacity: value("bf-initial-size")?.integer()?,
            bloom_expansion: value("bf-expansion-factor")?.integer()?,
            cuckoo_capacity: value("cf-initial-size")?.integer()?,
            cuckoo_bucket_size: value("cf-bucket-size")?.integer()?,
            cuckoo_max_iterations: value("cf-max-iterations")?.integer()?,
            cuckoo_expansion: value("cf-expansion-factor")?.integer()?,
            cuckoo_max_layers: value("cf-max-expansions")?.integer()?,
        })
    }))
}

/// `None` if the user may not read settings.
fn setting<T: TryFrom<i64>>(connection: &mut Connection, name: &str) -> Result<Option<T>> {
    Ok(connection.call_if_allowed(&["CONFIG", "GET", name])?.and_then(|reply| reply.element(1).integer()))
}

/// The accounted bytes of a key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeySize {
    pub(crate) bytes: u64,
    /// The overhead of its slot, which all keys of the slot share.
    pub(crate) slot_bytes: u64,
}

/// What the target would do with a key.
#[derive(Debug)]
pub(crate) enum KeyVerdict {
    Accepted(KeySize),
    /// Too large to decode here. The size is a lower bound.
    Unchecked(KeySize),
    /// The reason, in the plural.
    Rejected(String),
}

pub(crate) struct ShardModel {
    keyspace: Keyspace,
    limits: ValueLimits,
    /// The size of a string depends only on the lengths of key and value, and on whether it has a TTL.
    string_sizes: HashMap<(usize, usize, bool), KeySize>,
}

impl ShardModel {
    pub(crate) fn new(limits: ValueLimits, databases: u32) -> ShardModel {
        let databases = u16::try_from(databases.max(1)).unwrap_or(u16::MAX);
        let mut keyspace = Keyspace::new(Settings { databases, hash_seed: rand::random() });
        keyspace.set_level(FEATURE_LEVEL);
        let mut encoding =
            EncodingLimits { import: Some(kvorum_keyspace::ImportScope::all()), ..EncodingLimits::default() };
        for ((_, limit), value) in encoding_settings(&mut encoding).into_iter().zip(limits.encoding) {
            *limit = value.unwrap_or(*limit);
        }
        encoding.filters = limits.filters.unwrap_or(encoding.filters);
        keyspace.set_limits(encoding);
        let most = limits.validation_bytes;
        keyspace.set_budget(Budget { ceiling: most, room: most, ..Budget::NONE });
        ShardModel { keyspace, limits, string_sizes: HashMap::new() }
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.keyspace.used_memory()
    }

    /// Stores a key and removes it again. The model must hold no other keys.
    pub(crate) fn measure(&mut self, entry: &Entry) -> Result<KeyVerdict> {
        let shape = match &entry.value {
            Value::Text(text) => Some((entry.key.len(), text.len(), entry.deadline_ms.is_some())),
            _ => None,
        };
        if let Some(size) = shape.and_then(|shape| self.string_sizes.get(&shape)) {
            return Ok(KeyVerdict::Accepted(*size));
        }
        let verdict = self.insert(0, entry)?;
        self.remove(0, &entry.key);
        if let (Some(shape), KeyVerdict::Accepted(size)) = (shape, &verdict)
            && self.string_sizes.len() < MAX_CACHED_SIZES
        {
            self.string_sizes.insert(shape, *size);
        }
        Ok(verdict)
    }

    /// Stores a key in a database that the target has.
    pub(crate) fn insert(&mut self, db: u32, entry: &Entry) -> Result<KeyVerdict> {
        let key = &entry.key[..];
        let before = self.used_bytes();
        let deadline = entry.deadline_ms.map_or(0, |deadline| deadline.max(1)).to_string();
        let mut lower_bound = KeySize { bytes: key.len() as u64, slot_bytes: 0 };
        let outcome = match &entry.value {
            Value::Unsupported(kind) => return Ok(KeyVerdict::Rejected(kind.clone())),
            Value::Text(text) if entry.deadline_ms.is_none() => self.run(db, &[b"SET", key, text]),
            Value::Text(text) => self.run(db, &[b"SET", key, text, b"PXAT", deadline.as_bytes()]),
            Value::Dump(dump) => {
                lower_bound.bytes += dump.body.len();
                let request_bytes = lower_bound.bytes + BATCH_ALLOWANCE_BYTES;
                if let Some(limit) = self.limits.request_bytes.filter(|limit| request_bytes > *limit) {
                    return Ok(KeyVerdict::Rejected(format!(
                        "values above the target's request limit of {} (client-query-buffer-limit, or an eighth of \
                         server-memory)",
                        size(limit)
                    )));
                }
                if let Some(module) = dump.module.filter(|module| module.kind != ModuleKind::Json) {
                    lower_bound.bytes = lower_bound.bytes.max(module.content_bytes);
                }
                if dump.body.len() > self.limits.validation_bytes / DECODING_FACTOR {
                    return self.diagnose(entry, KeyVerdict::Unchecked(lower_bound));
                }
                self.run(
                    db,
                    &[b"RESTORE", key, deadline.as_bytes(), &dump.to_bytes()?, b"REPLACE", b"ABSTTL"],
                )
            }
        };
        Ok(match outcome {
            Ok(()) => {
                let reader = self.keyspace.reader(db as u16, 0, 0);
                let bytes = reader.peek(key).map_or(0, |record| record.used_memory(key, FEATURE_LEVEL));
                KeyVerdict::Accepted(KeySize {
                    bytes,
                    slot_bytes: self.used_bytes().saturating_sub(before + bytes),
                })
            }
            Err(rejection) if is_out_of_memory(&rejection) => {
                self.diagnose(entry, KeyVerdict::Unchecked(lower_bound))?
            }
            Err(_) => self.diagnose(entry, KeyVerdict::Rejected("corrupt or empty values".to_owned()))?,
        })
    }

    /// Asks the decoder of a module type, which names the cause and needs less memory than RESTORE.
    fn diagnose(&self, entry: &Entry, otherwise: KeyVerdict) -> Result<KeyVerdict> {
        let Value::Dump(dump) = &entry.value else { return Ok(otherwise) };
        Ok(dump.module_rejection(self.limits.validation_bytes)?.map_or(otherwise, KeyVerdict::Rejected))
    }

    /// The reason why the target would reject a function library, in the plural.
    pub(crate) fn load_library(&mut self, source: &[u8]) -> Option<String> {
        let rejection = self.run(0, &[b"FUNCTION", b"LOAD", b"REPLACE", source]).err()?;
        Some(format!("function libraries that fail to load ({})", rejection.text().escape_ascii()))
    }

    /// Runs a write in a database that the target has. Other commands are ignored.
    pub(crate) fn run(&mut self, db: u32, words: &[&[u8]]) -> Outcome {
        let Some(command) = kvorum_keyspace::lookup(words[0]) else { return Ok(()) };
        let command = command.resolve(words)?;
        command.check_arity(words)?;
        let Run::Write(write) = command.run else { return Ok(()) };
        let outcome = self.keyspace.writer(db as u16, self.limits.now_ms, 0).run(
            (command, write),
            words,
            &mut NullSink,
        );
        drop(self.keyspace.take_garbage());
        outcome
    }

    /// All keys, expired or not. They pass through an RDB file, because DUMP would omit compaction rules.
    pub(crate) fn into_entries(self) -> Result<Vec<Entry>> {
        let mut bytes = Vec::new();
        self.keyspace.rdb_file(0, true, None).write(&mut bytes).expect("a vector takes everything");
        drop(self);
        let mut input = Input::with_checksum(&bytes[..]);
        let mut reader = rdb::Reader::open(&mut input, Values::Keep)?;
        let mut entries = Vec::new();
        while let Some(record) = reader.next()? {
            if let Record::Key(entry) = record {
                entries.push(entry);
            }
        }
        Ok(entries)
    }

    fn remove(&mut self, db: u16, key: &[u8]) {
        let mut writer = self.keyspace.writer(db, self.limits.now_ms, 0);
        writer.remove(writer.key(key));
        drop(self.keyspace.take_garbage());
    }
}

/// Whether the model has reached [`ValueLimits::validation_bytes`], which says nothing about the target.
pub(crate) fn is_out_of_memory(rejection: &Rejection) -> bool {
    rejection.text().starts_with(b"OOM ")
}
