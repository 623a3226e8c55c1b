//! Raft groups of a server over opaque bytes: consensus by openraft, log, transport.
//!
//! A [`Host`] runs the groups of one server. It owns a write-ahead log ([`wal`]) that all groups share, a [`Transport`] to the
//! other servers, and an [`Environment`] that provides time and randomness. [`Host::open`] starts one replica of a group on the
//! caller's [`Machine`] and returns a [`Group`]: the handle to propose entries, to ask whether reads are linearizable, to watch
//! the [`Status`], and to transfer the leadership.
//!
//! ```text
//! Group::propose ─ openraft ┬─ wal ─ disk                        Machine::apply
//!                           ├─ Transport ─ peers                       ▲
//!                           ├─ committed ──────────────────────────────┤
//!                           └─ snapshot ─ disk, peers ─────────────────┘
//! Group::lease ─ one load, one look at the clock
//! ```
//!
//! Contract:
//! - every replica applies the entries in order, each exactly once per start;
//! - an entry whose [`Proposal`] succeeded is on the disks of a majority, as far as the group's durability setting asks for that;
//! - a read after a successful [`Group::read_lease`] or [`Group::read_index`] is linearizable. All rules that leases depend on are in
//!   `lease/mod.rs`.
//!
//! The caller decides what entries mean and which replicas are members.

pub mod wal;

mod engine;
mod env;
mod group;
mod host;
mod lease;
mod replica;
mod snapshot;
mod state_machine;
mod transport;
mod types;

pub use env::clock::{BootClock, Clock, Environment, TokioClock};
pub use env::future_set::FutureSet;
pub use env::runtime::{block_in_place, blocking, copying, next_turn};
pub use env::threads::Threads;
pub use group::applied_log::{AppliedEntry, AppliedLog, LogReadError};
pub use group::follower_reads::CatchUpError;
pub use group::mandate::Mandate;
pub use group::membership::MembershipError;
pub use group::pause::ApplyPause;
pub use group::{Group, InitializeError, Proposal, ReadError, TransferError};
pub use host::offline::{Beginning, GroupCopy, OfflineGroups, Reached, Replayed, begin_with};
pub use host::{Host, HostConfig, HostError};
pub use lease::{LEASE_MARGIN_PERCENT, NotLeased};
pub use replica::visibility::{EAGER_COMMITS, LeaderCheck};
pub use snapshot::{SnapshotConfig, SnapshotError, SnapshotStats};
pub use state_machine::{ApplyError, Committed, Fatal, Image, Machine, MachineError};
pub use transport::{
    AddressBook, Answer, Append, Connector, Departure, ENTRY_BYTES, Ends, FRAME_BYTES, GrpcCaller,
    GrpcStream, Handshake, Identity, Inbound, Link, LinkDirection, LinkError, LinkStats, LocalNetwork,
    LocalTransport, MeetError, NetworkFaults, NoteError, NoteTaker, PeerIncoming, PeerService,
    PlaintextGuard, RELAY_TAKEN, TcpConfig, TcpTransport, Transport, WrongServer, open_relay,
    peer_port_files,
};
pub use types::status::{GroupStats, Position, ProposeError, Role, Status};
pub use types::timing::RaftTiming;
pub use types::{EntryContent, Member};
pub use wal::{GroupId, Local, SyncMode};

pub use env::disk;

pub use host::metrics;
