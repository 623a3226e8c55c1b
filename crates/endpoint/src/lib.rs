//! The part of the endpoint that talks to shard leaders. Servers and `kvorum proxy` share it.
//!
//! Guarantee: a write never runs twice. It is resent only when the shard's log proves that it did not run.
//!
//! The simulation runs this crate, so it uses only tokio's clock, and has no entropy and no sockets.

mod batch;
mod cache;
mod link;
mod pacing;
mod replies;
pub mod round;
mod router;
mod routes;
mod script_routes;
mod stalls;
mod stats;
mod transport;
mod view;
pub mod wire;

pub use batch::{
    BatchCommand, BatchOptions, Caller, MAX_BATCH_BYTES, MAX_BATCH_COMMANDS, PartOptions, Scope, ShardBatch,
};
pub use cache::{CacheFeed, CacheHit, CachedRead, MAX_STALENESS, NearCache};
pub use link::{PING_INTERVAL, Retry, is_router_silent};
pub use pacing::RoundPacing;
pub use replies::{Message, Outcome, Positions, Provisos, Replies, reply_len};
pub use router::{PendingBatch, Router};
pub use routes::Routes;
pub use script_routes::ScriptRoutes;
pub use stalls::{ClientGeneration, Stall, StallCause, StallGuard};
pub use stats::LinkStats;
pub use transport::{ConnectError, PushListener, Transport};
pub use view::{ClusterView, LeaderView, ReplicaView, ShardView, Views};
pub use wire::{ByteStream, LINK_VERSION, LinkError, LinkStream, SizeLimit};
