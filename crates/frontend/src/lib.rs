//! The Redis-compatible frontend of a node: listeners, connections, sessions and server commands.
//!
//! [`Frontend`] opens a data port for each replica of the node. A connection decodes requests, and either
//! its session answers them or they join a batch that is routed to the replica. Replies leave in request
//! order. Monitoring observes all of this through [`ServerStatus`].
//!
//! Each module imports only those in the rows below it:
//!
//! | Modules | Responsibility |
//! |---|---|
//! | `proxy` | the endpoint in a process without a node |
//! | `serve` | opens and closes the ports; reloads the configuration; snapshots for monitoring |
//! | `sentinel` | the Sentinel port |
//! | `connection` | sockets, pipelining and batching |
//! | `link` | the leader's end of the links from endpoints |
//! | `command` | sessions and their roles, and the commands that do not run in the keyspace |
//! | `executor` | runs a batch of data commands, from any entrance |
//! | `port` | the state of a port and of the server; the replica behind a port |
//! | `client` | the state of a connection that others can see; logins, pub/sub and tracking |
//! | `acl` | permissions |
//! | `stats` | counters, latency and the slow log |
//! | `limits` | limits on connections, on their memory and on that of the process |
//! | `route` | redirections, and the server addresses that a client sees |
//! | `adaptations` | the table of behaviour for particular client libraries |

mod acl;
mod adaptations;
mod client;
mod command;
mod connection;
mod executor;
mod limits;
mod link;
mod port;
mod proxy;
mod route;
mod sentinel;
mod serve;
mod stats;
#[cfg(any(test, feature = "fuzzing", feature = "simulation"))]
mod testing;

// For the binary.
pub use client::auth::offer::offer_password_in;
pub use limits::memory::heap::process_heap;
pub use limits::memory::process::{avoid_huge_pages_if_small, defer_huge_pages};
pub use port::server::shutdown::Control;
pub use proxy::{Proxy, ProxyError, ProxyStatus};
pub use route::addressing::Addressing;
pub use serve::offer::withhold_settings_in;
pub use serve::reload::LiveSettings;
pub use serve::{Frontend, ServeError};

// For monitoring.
pub use acl::DEFAULT as DEFAULT_USER;
pub use client::leak::{Activity, LEAST_LEAK, Suspect};
pub use command::lookup as lookup_command;
pub use connection::accept::listener::open_listener;
pub use kvorum_endpoint::{Stall, StallCause};
pub use kvorum_tls::{CertificateRole, CertificateState, CertificateStatus};
pub use limits::memory::process::set_untouched_bytes;
pub use limits::memory::rejections::{OOM_WINDOW, OomCause};
pub use limits::memory::report::MemoryReport;
pub use port::REDIS_VERSION;
pub use port::long_reads::UnfinishedRead;
pub use port::server::tls::{CertificateGap, TlsSide, TlsStatus};
pub use serve::status::port::{ClientSnapshot, PortSnapshot, PortStatus};
pub use serve::status::{Permissions, ServerSnapshot, ServerStatus};
pub use stats::CommandStats;
pub use stats::clock::{process_start, wall_time};
pub use stats::histogram::Distribution;
pub use stats::keyspace::{DatabaseStats, KeyspaceCounts, KeyspaceStats};
pub use stats::slowlog::SlowLogEntry;

// For the tests that have to cover each of them.
#[doc(hidden)]
pub use adaptations::{ADAPTATIONS, Adaptation};
#[doc(hidden)]
pub use executor::Entrance;

#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub use testing::fuzzing;

#[cfg(feature = "simulation")]
#[doc(hidden)]
pub use testing::simulation;
