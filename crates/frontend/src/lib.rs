//! The client ports of a server: it joins the connections of `kvorum-connection` to a node.
//!
//! [`Frontend`] opens a data port for each replica of the node, the endpoint and the Sentinel port. Monitoring observes
//! them through [`ServerStatus`].
//!
//! | Modules | Responsibility |
//! |---|---|
//! | `serve` | opens and closes the ports; snapshots for monitoring |
//! | `sentinel` | the shards that the Sentinel port monitors |
//! | `link` | the leader's end of the links from endpoints |
//! | `command` | the roles of a data port and of the endpoint, and the commands that only a server runs |
//! | `executor` | the ways of running a batch that need a shard |
//! | `backend` | the replica behind a port |
//! | `pubsub` | notifications, and what endpoints tell each other about subscribers |
//! | `peers` | carries the requests between endpoints |
//! | `users` | offers users to the cluster, and confirms their commands |
//! | `memory` | keeps the process within its memory budget |

mod backend;
mod command;
mod executor;
mod link;
mod memory;
mod peers;
mod pubsub;
mod sentinel;
mod serve;
#[cfg(any(test, feature = "fuzzing", feature = "simulation"))]
mod testing;
mod users;

// For the binary.
pub use kvorum_connection::limits::memory::process::{avoid_huge_pages_if_small, defer_huge_pages};
pub use kvorum_connection::port::server::shutdown::Control;
pub use kvorum_connection::process::listeners::ServeError;
pub use kvorum_connection::process::reload::LiveSettings;
pub use kvorum_connection::route::addressing::Addressing;
pub use memory::heap::process_heap;
pub use serve::Frontend;
pub use serve::offer::withhold_settings_in;
pub use users::offer::offer_password_in;

// For monitoring.
pub use kvorum_connection::acl::DEFAULT as DEFAULT_USER;
pub use kvorum_connection::client::leak::{Activity, LEAST_LEAK, Suspect};
pub use kvorum_connection::command::lookup as lookup_command;
pub use kvorum_connection::limits::memory::process::set_untouched_bytes;
pub use kvorum_connection::limits::memory::rejections::{OOM_WINDOW, OomCause};
pub use kvorum_connection::limits::memory::report::MemoryReport;
pub use kvorum_connection::port::long_reads::UnfinishedRead;
pub use kvorum_connection::port::server::tls::{CertificateGap, ClientTls, TlsSide, TlsStatus};
pub use kvorum_connection::port::status::{ClientSnapshot, PortSnapshot, PortStatus};
pub use kvorum_connection::stats::CommandStats;
pub use kvorum_connection::stats::clock::{process_start, wall_time};
pub use kvorum_connection::stats::histogram::Distribution;
pub use kvorum_connection::stats::keyspace::{DatabaseStats, KeyspaceCounts, KeyspaceStats};
pub use kvorum_connection::stats::slowlog::SlowLogEntry;
pub use kvorum_endpoint::{Stall, StallCause};
pub use kvorum_tls::{CertificateRole, CertificateState, CertificateStatus};
pub use serve::status::{Permissions, ServerSnapshot, ServerStatus};

// For the tests that have to cover each of them.
#[doc(hidden)]
pub use kvorum_connection::adaptations::{ADAPTATIONS, Adaptation};
#[doc(hidden)]
pub use kvorum_connection::executor::Entrance;

#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub use testing::fuzzing;

#[cfg(feature = "simulation")]
#[doc(hidden)]
pub use testing::{simulated_proxy, simulation};
