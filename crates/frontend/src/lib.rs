//! The Redis-compatible frontend of a node: listeners, connections, sessions and server commands.
//!
//! [`Frontend`] opens a client port for each replica of the node. A connection decodes requests, and either
//! its session answers them or they join a batch that is routed to the replica. Replies leave in request
//! order. Monitoring observes all of this through [`ServerStatus`].
//!
//! Each module imports only those in the rows below it:
//!
//! | Modules | Responsibility |
//! |---|---|
//! | `proxy` | the endpoint in a process without a node |
//! | `serve` | opens and closes the ports; reloads the configuration |
//! | `sentinel`, `status` | the Sentinel port; snapshots for monitoring |
//! | `connection` | sockets, pipelining and batching |
//! | `link` | the leader's end of the links from endpoints |
//! | `command` | sessions, and the commands that do not run in the keyspace |
//! | `executor` | runs a batch of data commands, from any entrance |
//! | `port` | the state of a port and of the server; the replica behind a port |
//! | `auth` | logins, and changes to users |
//! | `client` | the state of a connection that others can see; pub/sub and tracking |
//! | `acl`, `limits` | permissions; limits on connections and their memory |
//! | `stats` | counters, latency and the slow log |
//! | `memory`, `route`, `shutdown`, `tls` | the memory guard, redirections, SHUTDOWN, TLS handshakes |
//! | `addressing` | the server addresses that a client sees |

mod acl;
mod addressing;
mod auth;
mod client;
mod command;
mod connection;
mod executor;
mod limits;
mod link;
mod memory;
mod port;
mod proxy;
mod route;
mod sentinel;
mod serve;
mod shutdown;
mod stats;
mod status;
#[cfg(any(test, feature = "fuzzing", feature = "simulation"))]
mod testing;
mod tls;

// For the binary.
pub use addressing::Addressing;
pub use auth::offer::offer_password_in;
pub use memory::heap::process_heap;
pub use memory::process::{avoid_huge_pages_if_small, defer_huge_pages};
pub use proxy::{Proxy, ProxyError, ProxyStatus};
pub use serve::offer::withhold_settings_in;
pub use serve::reload::LiveSettings;
pub use serve::{Frontend, ServeError};
pub use shutdown::Control;

// For monitoring.
pub use acl::DEFAULT as DEFAULT_USER;
pub use client::leak::{Activity, LEAST_LEAK, Suspect};
pub use command::lookup as lookup_command;
pub use connection::listener::open_listener;
pub use kvorum_tls::{CertificateRole, CertificateState, CertificateStatus};
pub use memory::process::set_untouched_bytes;
pub use memory::rejections::{OOM_WINDOW, OomCause};
pub use memory::report::MemoryReport;
pub use port::redis_version;
pub use stats::CommandStats;
pub use stats::clock::{process_start, wall_time};
pub use stats::histogram::Distribution;
pub use stats::keyspace::{DatabaseStats, KeyspaceCounts, KeyspaceStats};
pub use stats::slowlog::SlowLogEntry;
pub use status::port::{ClientSnapshot, PortSnapshot, PortStatus};
pub use status::{Permissions, ServerSnapshot, ServerStatus};
pub use tls::{CertificateGap, TlsSide, TlsStatus};

// For the test that has to cover each of them.
#[doc(hidden)]
pub use executor::Entrance;

#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub use testing::fuzzing;

#[cfg(feature = "simulation")]
#[doc(hidden)]
pub use testing::simulation;
