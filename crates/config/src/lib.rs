//! The configuration of a server: the table of settings, its sources, and validation.
//!
//! [`Config::load`] reads a file, the environment and the flags into a [`Config`]. [`Settings`] holds the
//! current values of a running server, which CONFIG SET and reloads change. The CONFIG command itself is in
//! `kvorum-connection`.

mod error;
mod limits;
mod memory;
mod settings;
mod sources;
mod units;
mod values;

pub use error::ConfigError;
pub use limits::{MemoryLimit, Networks, OutputLimit, OutputLimits, Quota};
pub use memory::budget::{KernelLimits, MIB, MemoryBudget, less_margin, memory_for, setting_for};
pub use memory::kernel::{KernelMemory, usable_memory_bytes};
pub use settings::client_limits::ClientLimitValues;
pub use settings::cluster::{ClusterValues, parse_cluster_value, show_cluster_value};
pub use settings::redis::{IMMUTABLE, PortProperties, RedisSetting};
pub use settings::reload::Reloaded;
pub use settings::{Config, ServerSetting, SettingChange, Settings, is_secret_setting, reachable};
pub use sources::proxy::{ProxyConfig, ProxyFlags, UpstreamTls};
pub use sources::rewrite::{RewriteError, RewriteScope, replace_file, rewrite_users};
pub use sources::{DataDirectory, Source, unknown_variable, whitespace_warning};
pub use units::{Bytes, parse_bytes};
pub use values::{
    AuthClients, Bootstrap, BootstrapDurability, DebugCommand, EndpointAnnounce, EndpointOrder,
    EndpointTopology, EventClasses, FailoverHold, FollowerReads, HTTP_PORT_OFFSET, HttpPort, InternalClients,
    KeyBrowserAccess, LeaderBalance, Live, LogFormat, LogLevel, OwnBind, PEER_PORT_OFFSET, Password,
    PeerAddresses, Percentiles, ReadMode, SentinelPort, ServerMemory, SlotMetrics, TlsMode, UserLine,
};
