//! The server in front of the database: listeners, connections, sessions, RESP.
//!
//! [`serve()`] opens the client ports of a node: one for each shard that has a replica on this server. `kvorum_resp` decodes a
//! client's bytes into requests. `client::session` answers a request itself, or the request joins a batch, which `port::route`
//! routes by the server's view of the cluster. `connection` writes the replies in the order of the requests.
//!
//! Left out: the command line, which the binary adds, and what commands do to data, which is in the keyspace.

mod acl;
mod client;
mod command;
mod connection;
mod memory;
mod monitoring;
mod port;
mod sentinel;
mod serve;
mod settings;
mod stats;
#[cfg(any(test, feature = "fuzzing", feature = "simulation"))]
mod testing;

pub use acl::offer_password_in;
pub use client::leak::{Activity, Suspect};
pub use port::shutdown::Control;
pub use serve::{ServeError, serve};
pub use settings::limits::{MemoryLimit, Networks, OutputLimit, OutputLimits, Quota};
pub use settings::password::Password;
pub use settings::units::Bytes;
pub use settings::{
    AuthClients, Bootstrap, BootstrapDurability, ClusterValues, Config, ConfigError, DebugCommand,
    FollowerReads, HTTP_PORT_OFFSET, HttpPort, LiveSettings, LogFormat, LogLevel, OwnBind, PEER_PORT_OFFSET,
    PeerAddresses, Percentiles, ReadMode, Reloaded, SentinelPort, ServerMemory, Source, TlsMode, reachable,
    replace_file, unknown_variable,
};
pub use stats::process::defer_huge_pages;

/// The commit that this program was built from.
pub const COMMIT: &str = env!("BUILD_COMMIT");

/// The version of this program, with its commit.
pub const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("BUILD_COMMIT"), ")");

#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub use testing::fuzzing;

#[cfg(feature = "simulation")]
#[doc(hidden)]
pub use testing::simulation;
