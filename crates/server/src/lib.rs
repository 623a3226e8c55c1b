//! The server in front of the database: listeners, connections, sessions, RESP.
//!
//! [`serve()`] opens the client ports of a node: one for each shard that has a replica on this server. `resp` decodes a
//! client's bytes into requests. `session` answers a request itself, or the request joins a batch, which `dispatch`
//! routes by the server's view of the cluster. `connection` writes the replies in the order of the requests.
//!
//! Left out: the command line, which the binary adds, and what commands do to data, which is in the keyspace.

mod allowance;
mod clients;
mod clock;
mod command;
mod connection;
mod console;
mod control;
mod crowd;
mod dispatch;
mod eviction;
mod forward;
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzzing;
mod gate;
mod histogram;
mod http;
mod latency;
mod limits;
mod listener;
mod memory;
mod metrics;
mod monitor;
mod notify;
mod password;
mod port;
mod process;
mod pubsub;
mod reign;
mod replica;
mod resp;
mod saves;
mod sentinel;
mod serve;
mod session;
mod settings;
#[cfg(feature = "simulation")]
#[doc(hidden)]
pub mod simulation;
mod slowlog;
mod stats;
#[cfg(any(test, feature = "fuzzing", feature = "simulation"))]
mod testing;
mod tracking;
mod watches;
mod word;

pub use control::Control;
pub use limits::{MemoryLimit, Networks, OutputLimit, OutputLimits, Quota};
pub use password::Password;
pub use process::defer_huge_pages;
pub use serve::{ServeError, serve};
pub use settings::{
    Config, ConfigError, DebugCommand, EventClasses, HTTP_PORT_OFFSET, HttpBind, HttpPort, LogFormat,
    MAX_SHARDS, PEER_PORT_OFFSET, PeerAddresses, Percentiles, ReadMode, SentinelPort, ServerMemory, Source,
    log_filter,
};
pub use word::Bytes;

/// The commit that this program was built from.
pub const COMMIT: &str = env!("BUILD_COMMIT");

/// The version of this program, with its commit.
pub const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("BUILD_COMMIT"), ")");
