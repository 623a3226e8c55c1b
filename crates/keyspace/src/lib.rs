//! The data model of Kvorum: databases, keys, values, expiry, and the table of commands that act on them.
//!
//! The crate is pure: the same state and the same command with the same clock and seed give the same bytes
//! and the same reply on every replica, in every version. It has no clock, no entropy, no tasks and no IO.
//! The caller passes the time and the seed ([`Writer`], [`Reader`]) and receives the replies through a
//! [`Sink`].

mod access;
pub mod argv;
pub mod command;
mod copies;
pub mod cross_slot;
pub mod glob;
mod keyspace;
mod level;
mod moves;
mod rdb;
mod reply;
mod slot;
mod snapshot;
pub mod value;

pub use access::budget::Budget;
pub use access::context::Context;
pub use access::interruption;
pub use access::last_change::ChangePoint;
pub use access::misses::{KeyMiss, KeyMisses};
pub use access::random::SplitMix64;
pub use access::reader::Reader;
pub use access::supervisor::{Halt, Supervisor, Surroundings};
pub use access::writer::Writer;
pub use argv::append::append;
pub use argv::{ArgVec, Args};
pub use command::introspect::unknown_command;
pub use command::{Command, DatabaseUse, Flags, Run, lookup};
pub use copies::{CaptureGuard, CopyHost, CopyMeter};
pub use keyspace::checksum::Effect;
pub use keyspace::database::Key;
pub use keyspace::eviction::{
    Choice, DatabaseUsage, Evictor, FullDatabases, NoMarks, Order, POLICIES, Policy, Quota,
};
pub use keyspace::hot_keys::HotKey;
pub use keyspace::import_scope::{ImportScope, InvalidScope, ScopeClause};
pub use keyspace::journal::{RECORD_HEAD_BYTES, Recorded, put_record, records};
pub use keyspace::key_sizes::KeySizeHistogram;
pub use keyspace::table::{AccessClock, Record};
pub use keyspace::totals::{Tally, Totals};
pub use keyspace::waiters::WAKE_INTERVAL;
pub use keyspace::{BigKey, Garbage, Keys, Keyspace, Settings, Stats};
pub use kvorum_script::{DebugConsole, quote};
pub use kvorum_value::scratch;
pub use kvorum_value::{
    DecodeError, DefragCounts, DefragCursor, DefragStep, Defragment, ModuleField, ModuleSink, ModuleSource,
};
pub use level::{BASE_LEVEL, FEATURE_LEVEL, Feature, FeatureLevel, OLDEST_SERVED_LEVEL};
pub use moves::export::Export;
pub use moves::pieces::Piece;
pub use moves::staging::{LIBRARY_CONFLICT, Staging, StagingSnapshot};
pub use rdb::convert::{fallback_payload, native_series_to_module};
pub use rdb::decoded::{Decoded, Decoder};
pub use rdb::file::RdbFile;
pub use rdb::length::RdbLength;
pub use rdb::listpack::decode as listpack_decode;
pub use rdb::lzf::decompress as lzf_decompress;
pub use rdb::module::ModuleId;
pub use rdb::series::{head::SeriesHead, rule::SeriesRule};
pub use rdb::{RDB_CRC, RdbChecksum};
pub use reply::error::{Error, Outcome};
pub use reply::sink::{Called, Clients, NullSink, Readable, ScriptSlots, Seen, Severity, Sink, Watched};
pub use slot::pinned::{DATABASES, home_slot, other_database, pinned_databases, placement_slot};
pub use slot::{SLOTS, Slot, slot_of};
pub use snapshot::chunks::{RestoreError, read_number};
pub use snapshot::{Purpose, Snapshot, StoredKey};
pub use value::double::format as format_double;
pub use value::module::filter_settings::{ErrorRate, FilterSettings};
pub use value::series::settings::{SeriesSetting, SeriesSettingError, SeriesSettings};
pub use value::{ClockOffset, Encoding, EncodingLimits, IdempotencyWindow, MAX_STRING_BYTES, ModuleKind};
