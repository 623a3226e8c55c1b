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
//! - a read after a successful [`Group::lease`] or [`Group::read_index`] is linearizable. All rules that leases depend on are in
//!   `lease.rs`.
//!
//! The caller decides what entries mean and which replicas are members.

pub mod disk;
pub mod metrics;
pub mod wal;

mod clock;
mod engine;
mod followers;
mod group;
mod heartbeats;
mod host;
mod lease;
mod machine;
mod membership;
mod offline;
mod promise;
mod replica;
mod reports;
mod runtime;
mod snapshot;
mod stall;
mod status;
mod threads;
mod timing;
mod transport;
mod types;

pub use clock::{BootClock, Clock, Environment, TokioClock};
pub use group::{Group, InitializeError, Proposal, ReadError, TransferError};
pub use host::{Host, HostConfig, HostError};
pub use lease::{LEASE_MARGIN_PERCENT, NotLeased};
pub use machine::{Committed, Fatal, Image, Machine};
pub use membership::MembershipError;
pub use offline::{Beginning, GroupCopy, OfflineGroups, Reached, Replayed, begin_with};
pub use runtime::{blocking, copying, give_way, next_turn};
pub use snapshot::{SnapshotConfig, SnapshotError, SnapshotStats};
pub use status::{GroupStats, Position, ProposeError, Role, Status};
pub use threads::Threads;
pub use timing::Timing;
pub use transport::{
    Acquaintance, Answer, Append, Connector, ENTRY_BYTES, FRAME_BYTES, GrpcStream, Identity, Inbound, Link,
    LinkError, LocalNetwork, LocalTransport, MeetError, NoteTaker, PeerIncoming, PeerService, TcpConfig,
    TcpTransport, Transport, Weather, peer_port_files,
};
pub use types::Member;
pub use wal::{GroupId, Local, SyncMode};
