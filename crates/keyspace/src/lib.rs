//! The data model of Kvorum: databases, keys, values, expiry, and the table of commands that act on them.
//!
//! The crate is pure: the same state and the same command with the same clock and seed give the same bytes
//! and the same reply on every replica, in every version. It has no clock, no entropy, no tasks and no IO.
//! The caller passes the time and the seed ([`Writer`], [`Reader`]) and receives the replies through a
//! [`Sink`].

pub mod argv;
mod big_keys;
mod budget;
mod checksum;
mod chunks;
pub mod command;
mod context;
mod database;
mod decoded;
mod error;
pub mod glob;
mod hot_keys;
mod keyspace;
mod random;
mod reader;
mod scripts;
mod sink;
mod slot;
mod snapshot;
mod table;
mod tombstones;
mod undo;
pub mod value;
mod waiters;
mod writer;

pub use argv::{ArgVec, Args};
pub use budget::Budget;
pub use checksum::Effect;
pub use chunks::{RestoreError, read_number};
pub use command::introspect::unknown_command;
pub use command::{Command, Flags, Run, lookup};
pub use context::{Context, Demand};
pub use database::Key;
pub use decoded::{Decoded, Decoder};
pub use error::{Error, Outcome};
pub use hot_keys::HotKey;
pub use keyspace::{BigKey, Garbage, Keys, Keyspace, Settings, Stats};
pub use random::SplitMix64;
pub use reader::Reader;
pub use sink::{Clients, NullSink, Seen, Severity, Sink, Watched};
pub use slot::{SLOTS, Slot, slot_of};
pub use snapshot::{Purpose, Snapshot};
pub use table::{AccessClock, Record};
pub use value::Limits;
pub use value::double::format as format_double;
pub use writer::Writer;
