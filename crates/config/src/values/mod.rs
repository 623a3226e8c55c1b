//! The value types of settings: how they are parsed, displayed, and changed at run time.

mod endpoint;
mod event_classes;
mod failover_hold;
mod internal_clients;
mod key_browser;
pub(crate) mod live;
mod log_level;
pub(crate) mod password;
mod slot_metrics;
pub(crate) mod spelling;
mod tls;
mod types;
mod user_line;

pub use endpoint::{EndpointAnnounce, EndpointOrder, EndpointTopology};
pub use event_classes::EventClasses;
pub use failover_hold::FailoverHold;
pub use internal_clients::InternalClients;
pub use key_browser::KeyBrowserAccess;
pub use live::Live;
pub(crate) use live::Value;
pub use log_level::LogLevel;
pub use password::Password;
pub use slot_metrics::SlotMetrics;
pub use tls::{AuthClients, TlsMode};
pub use types::{
    Bootstrap, BootstrapDurability, DebugCommand, FollowerReads, HttpPort, LeaderBalance, LogFormat, OwnBind,
    PeerAddresses, Percentiles, ReadMode, SentinelPort, ServerMemory,
};
pub use user_line::UserLine;

/// Peer port of a server = base port + this.
pub const PEER_PORT_OFFSET: u16 = 98;

/// HTTP port of a server = base port + this, unless it is set.
pub const HTTP_PORT_OFFSET: u16 = 99;
