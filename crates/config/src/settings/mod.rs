//! The settings of a server.
//!
//! The list below is the one place that defines a setting: its name, type, default and range, and whether CONFIG SET can change it. The
//! configuration file, the environment, the flags of `kvorum server`, CONFIG GET, SET and REWRITE, and the tables in `docs/reference/settings.md` follow from it. A setting is
//! called `base-port` in the file, `KVORUM_BASE_PORT` in the environment and `--base-port` on the command line.
//!
//! Settings of the whole cluster are defined in the crate `cluster`, because the meta group's log has their values. Durability, mode, shards and slots
//! are properties of the cluster that do not change; the settings that begin with `bootstrap` count only when it is created.

mod bootstrap;
mod check;
pub(crate) mod client_limits;
pub(crate) mod cluster;
pub(crate) mod name;
pub(crate) mod redis;
pub(crate) mod reload;
mod tls;

use self::cluster::ClusterValues;
use crate::limits::{MemoryLimit, Networks, OutputLimits, Quota};
use crate::units::Bytes;
use crate::values::live::Changeable;
use crate::values::spelling::{Form, Spelled};
use crate::values::{
    AuthClients, Bootstrap, BootstrapDurability, DebugCommand, EndpointAnnounce, EndpointOrder,
    EndpointTopology, EventClasses, FailoverHold, FollowerReads, HTTP_PORT_OFFSET, HttpPort, InternalClients,
    KeyBrowserAccess, LeaderBalance, Live, LogFormat, LogLevel, OwnBind, PEER_PORT_OFFSET, Password,
    PeerAddresses, Percentiles, ReadMode, SentinelPort, ServerMemory, SlotMetrics, TlsMode, Value,
};
use kvorum_cluster::{Address, Durability, NOTIFY_EVENTS, Topology};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

/// The limits of numbers, which are compared as `i128`.
const HIGHEST_BASE_PORT: i128 = (u16::MAX - HTTP_PORT_OFFSET) as i128;
const I32_MAX: i128 = i32::MAX as i128;
const U32_MAX: i128 = u32::MAX as i128;
const I64_MAX: i128 = i64::MAX as i128;

/// A row of the settings table: a setting that each server has its own value for.
pub struct ServerSetting {
    /// The name of its field, with `_` instead of `-`.
    pub(crate) field: &'static str,
    /// Its meaning and its default.
    pub(crate) help: &'static str,
    /// The kind of its type.
    pub(crate) form: Form,
    /// Gives it the value of this exact text.
    read: fn(&mut Config, &str) -> Result<(), String>,
    /// Whether two configurations have different values.
    differs: fn(&Config, &Config) -> bool,
    /// The numbers that it can have.
    range: Option<RangeInclusive<i128>>,
    /// Its value, if it is a number.
    number: fn(&Config) -> Option<i128>,
    /// Its value as CONFIG GET shows it.
    shown: fn(&Settings) -> Vec<u8>,
    /// Its functions for CONFIG SET, if that can change it.
    pub(crate) live: Option<LiveRow>,
}

impl ServerSetting {
    /// All rows of the table.
    pub fn all() -> &'static [ServerSetting] {
        ROWS
    }

    /// The setting's name in the file and in CONFIG GET.
    pub fn name(&self) -> String {
        self.field.replace('_', "-")
    }

    /// The name that the chart and the Compose files of Kvorum 0.4 use. Until 0.6, it is valid in every source and in CONFIG GET.
    pub fn former_name(&self) -> Option<&'static str> {
        match self.field {
            "endpoint_port" => Some("leader-port"),
            "endpoint_port_optional" => Some("leader-port-optional"),
            _ => None,
        }
    }

    /// The current value, as CONFIG GET shows it.
    pub fn value(&self, settings: &Settings) -> Vec<u8> {
        (self.shown)(settings)
    }

    /// Parses a value for CONFIG SET. Returns `None` if the setting is immutable and already has this value.
    ///
    /// # Errors
    /// Redis's error text, if the value is invalid or the setting is immutable.
    pub fn change(&self, text: &[u8], settings: &Settings) -> Result<Option<SettingChange>, String> {
        match &self.live {
            Some(live) => (live.parse)(settings, text, self.range.as_ref()).map(Some),
            None if text == self.value(settings) => Ok(None),
            None => Err(redis::IMMUTABLE.to_owned()),
        }
    }
}

/// A setting that CONFIG SET can change.
pub(crate) struct LiveRow {
    parse: Parse,
    /// Takes over the value of a configuration.
    take: fn(&Settings, &Config),
    /// Whether it has another value than at the start.
    has_changed: fn(&Settings) -> bool,
    /// The value for the configuration file.
    pub(crate) in_file: fn(&Settings) -> toml_edit::Value,
}

/// Parses a new value of a setting that has this range, or returns Redis's error text.
type Parse = fn(&Settings, &[u8], Option<&RangeInclusive<i128>>) -> Result<SettingChange, String>;

/// A checked change of a setting.
pub type SettingChange = Box<dyn FnOnce(&Settings)>;

/// Makes three things of the list of settings: [`Config`], the values at the start of a server; [`Settings`], the current values; and the rows.
macro_rules! settings {
    (
        at_start { $($(#[doc = $start_doc:literal])* $start:ident: $start_type:ty = $start_default:expr $(, $start_range:expr)?;)* }
        live { $($(#[doc = $doc:literal])* $name:ident: $type:ty = $default:expr $(, $range:expr)?;)* }
    ) => {
        /// The settings at the start of a server.
        #[derive(Clone, PartialEq, Debug)]
        #[allow(rustdoc::broken_intra_doc_links, reason = "`[default: ]` is no link")]
        pub struct Config {
            $($(#[doc = $start_doc])* pub $start: $start_type,)*
            $($(#[doc = $doc])* pub $name: $type,)*
            /// Its values for settings of the whole cluster.
            pub cluster: ClusterValues,
            /// The `user` lines of a redis.conf.
            pub users: Vec<crate::values::UserLine>,
            /// Lines for the log about values that do not count as they are written.
            pub warnings: Vec<String>,
            /// Whether a source has set `peer-bind`.
            pub has_own_peer_bind: bool,
        }

        impl Default for Config {
            fn default() -> Config {
                Config {
                    $($start: $start_default,)*
                    $($name: $default,)*
                    cluster: ClusterValues::default(),
                    users: Vec::new(),
                    warnings: Vec::new(),
                    has_own_peer_bind: false,
                }
            }
        }

        /// The settings of a running server, shared by its ports.
        #[derive(Debug)]
        #[allow(rustdoc::broken_intra_doc_links, reason = "`[default: ]` is no link")]
        pub struct Settings {
            /// The values at the start. Settings without a field of their own below keep them.
            pub start: Config,
            /// The server's configuration file, if it has one.
            pub file: Option<PathBuf>,
            $($(#[doc = $doc])* pub $name: Live<$type>,)*
            /// `notify-keyspace-events`: the cluster's value, and this server's own while the cluster has none.
            pub notify_keyspace_events: Live<EventClasses>,
            /// The values that clients have given to settings without an effect.
            stored: parking_lot::Mutex<BTreeMap<&'static str, String>>,
        }

        impl Settings {
            /// The settings of a server that starts with this configuration, which was read from `file`.
            pub fn new(config: Config, file: Option<PathBuf>) -> Settings {
                let events = EventClasses::of(config.cluster.0.get(NOTIFY_EVENTS).map_or(0, |classes| classes.number()));
                Settings {
                    $($name: Live::new(config.$name.clone()),)*
                    notify_keyspace_events: Live::new(events),
                    stored: Default::default(),
                    start: config,
                    file,
                }
            }
        }

        pub(crate) static ROWS: &[ServerSetting] = &[
            $(ServerSetting {
                field: stringify!($start),
                help: concat!($($start_doc),*),
                form: <$start_type>::FORM,
                read: |config, text| read(&mut config.$start, text),
                differs: |one, other| one.$start != other.$start,
                range: settings!(@range $($start_range)?),
                number: |config| config.$start.number(),
                shown: |settings| settings.start.$start.shown(),
                live: None,
            },)*
            $(ServerSetting {
                field: stringify!($name),
                help: concat!($($doc),*),
                form: <$type>::FORM,
                read: |config, text| read(&mut config.$name, text),
                differs: |one, other| one.$name != other.$name,
                range: settings!(@range $($range)?),
                number: |config| config.$name.number(),
                shown: |settings| settings.$name.get().shown(),
                live: Some(LiveRow {
                    parse: |settings, text, range| {
                        let value = settings.$name.get().changed(text, range)?;
                        Ok(Box::new(move |settings| settings.$name.set(value)))
                    },
                    take: |settings, config| settings.$name.set(config.$name.clone()),
                    has_changed: |settings| settings.$name.get() != settings.start.$name,
                    in_file: |settings| settings.$name.get().in_file(),
                }),
            },)*
        ];
    };
    (@range) => { None };
    (@range $range:expr) => { Some($range) };
}

settings! {
    at_start {
        /// Host name or IP address that clients use to reach this server, as shown in `MOVED` and CLUSTER
        /// NODES [default: 127.0.0.1]
        announce_host: String = "127.0.0.1".to_owned();
        /// First data port to announce when ports are mapped, as in a container; 0 uses `base-port`
        /// [default: 0]
        announce_port: u16 = 0;
        /// Highest announced data port that clients can reach, if only some are published; 0 means all
        /// [default: 0]
        announce_last_port: u16 = 0;
        /// Check that the announced address is reachable. Turn this off if only clients can reach it
        /// [default: true]
        announce_check: bool = true;
        /// Host name or IP address that other servers use to reach this server; empty uses `announce-host`
        /// [default: ]
        peer_host: String = String::new();
        /// Clients that are redirected to `peer-host` and `base-port` instead of the announced address: a list of
        /// networks, `subnet`, `none`, or `auto` for `subnet` if `announce-host` is a loopback address.
        /// Use the same value on all servers [default: none]
        internal_clients: InternalClients = InternalClients::None;
        /// Overrides for other servers' addresses: comma-separated `announced:port=used:port` pairs, or a
        /// TOML table [default: ]
        peer_addresses: PeerAddresses = PeerAddresses::default();
        /// Comma-separated peer addresses through which to join a cluster, or to find it after addresses
        /// change. The port defaults to this server's peer port [default: ]
        seeds: String = String::new();
        /// Mode of the cluster to create when all seeds respond and none has one: `cluster`, `standalone` or
        /// `off`. Use the same value on all seeds [default: off]
        bootstrap: Bootstrap = Bootstrap::Off;
        /// Number of shards in a new cluster; 0 means 3, or 1 in standalone mode [default: 0]
        bootstrap_shards: u16 = 0, 0..=kvorum_cluster::MAX_SHARDS as i128;
        /// Replicas per shard in a new cluster; 0 means 3, or one per seed until there are three servers
        /// [default: 0]
        bootstrap_replicas: u16 = 0;
        /// Durability for `bootstrap` and `standalone`: `quorum-fsync`, `quorum-memory`, or `none` for a
        /// single server [default: quorum-fsync]
        bootstrap_durability: BootstrapDurability = BootstrapDurability(Durability::QuorumFsync);
        /// Run as a single Redis-compatible server, unless already in a cluster [default: false]
        standalone: bool = false;
        /// Backup location from which `bootstrap` and `standalone` restore the cluster, instead of creating an
        /// empty one. Use the same value on all seeds [default: ]
        restore_from: String = String::new();
        /// Keep replaying the log archive in `restore-from`, and form a cluster only after `kvorum standby
        /// promote`. Use the same value on all seeds [default: false]
        standby: bool = false;
        /// Rack or availability zone of this server. Given enough zones, none holds a majority of a shard's
        /// replicas [default: ]
        zone: String = String::new();
        /// Machine on which this server's container runs, such as a Kubernetes node. It is the default `zone`, and
        /// a majority on one machine is reported [default: ]
        node_name: String = String::new();
        /// Default listen address for all ports [default: 127.0.0.1]
        bind: IpAddr = Ipv4Addr::LOCALHOST.into();
        /// Listen address for other servers and `kvorum cluster`. Without a cluster secret, it must be a loopback
        /// address, and is 127.0.0.1 by default if `peer-host` is one [default: bind]
        peer_bind: OwnBind = OwnBind::default();
        /// First of 98 data ports. The peer port is base-port + 98 [default: 7100]
        base_port: u16 = 7100, 1..=HIGHEST_BASE_PORT;
        /// Port for the web console, health checks and metrics; 0 disables it [default: base-port + 99]
        http_port: HttpPort = HttpPort::default();
        /// Listen address for HTTP [default: bind]
        http_bind: OwnBind = OwnBind::default();
        /// HTTP port to announce when ports are mapped; 0 uses `http-port` [default: 0]
        http_announce_port: u16 = 0;
        /// `host:port` of a proxy, which the web console then offers for connection strings [default: ]
        announce_proxy: EndpointAnnounce = EndpointAnnounce::default();
        /// Additional host names allowed for the web console, comma-separated [default: ]
        http_hosts: String = String::new();
        /// Port on which plain clients reach all shards, and that hides failovers; 0 disables it. Alias:
        /// `leader-port` [default: 0]
        endpoint_port: u16 = 0;
        /// Start without `endpoint-port` if that port is in use. Alias: `leader-port-optional`
        /// [default: false]
        endpoint_port_optional: bool = false;
        /// `host:port` of this server's endpoint in StackExchange.Redis's connection strings. With it, those
        /// clients switch to another endpoint before this one stops [default: ]
        tiebreaker_address: EndpointAnnounce = EndpointAnnounce::default();
        /// Path of a Unix socket that works like `endpoint-port` [default: ]
        unixsocket: String = String::new();
        /// Permissions of `unixsocket`, as an octal string [default: 700]
        unixsocketperm: String = "700".to_owned();
        /// Port for Sentinel clients; 0 disables it. If the default port is in use, the server starts without
        /// it and logs a warning [default: 26379]
        sentinel_port: SentinelPort = SentinelPort::default();
        /// Sentinel port to announce when ports are mapped; 0 uses `sentinel-port` [default: 0]
        sentinel_announce_port: u16 = 0;
        /// Sentinel master name of a single-shard cluster. Use the same value on all servers
        /// [default: mymaster]
        sentinel_master_name: String = "mymaster".to_owned();
        /// Data directory. In a TOML file, it is relative to that file [default: the TOML file's directory]
        dir: PathBuf = PathBuf::new();
        /// How a leader keeps reads linearizable: `quorum` needs a round trip per batch of reads, and `auto`
        /// means the same. `lease` needs none, but can return stale data if a hypervisor pauses a server with
        /// its clocks [default: auto]
        read_mode: ReadMode = ReadMode::Auto;
        /// Never use transparent huge pages [default: false]
        disable_thp: bool = false;
        /// Interval between leader heartbeats [default: 100]
        heartbeat_ms: u64 = 100, 10..=10_000;
        /// Minimum election timeout; at least 1.5 times `heartbeat-ms`. When a leader's lease expires,
        /// followers start elections half of this time apart [default: 150]
        election_timeout_min_ms: u64 = 150, 15..=60_000;
        /// Maximum election timeout, and the duration of a leader's lease. Lower values shorten failovers but
        /// cause spurious elections under load. Use the same heartbeat and timeouts on all servers
        /// [default: 500]
        election_timeout_max_ms: u64 = 500, 16..=120_000;
        /// Time after which an uncommitted write returns `UNKNOWN`, or `CLUSTERDOWN` if it was not proposed.
        /// A leader that cannot replicate to a majority for this long transfers leadership [default: 5000]
        write_timeout_ms: u64 = 5000, 100..=600_000;
        /// Consistency of follower reads: `linearizable` gets a read index from the leader, or returns
        /// `MASTERDOWN`; `fresh` falls back to stale data instead; `local` skips the round trip. Redis's
        /// `replica-serve-stale-data yes` selects `fresh` [default: linearizable]
        follower_reads: FollowerReads = FollowerReads::Linearizable;
        /// Maximum staleness of a follower read without a read index; beyond it, reads return `MASTERDOWN`
        /// [default: 10000]
        stale_read_limit_ms: u64 = 10_000;
        /// Seconds of downtime after which a server's replicas are rebuilt on servers with spare capacity; 0
        /// disables this. The meta group leader's value applies, so use the same on all servers
        /// [default: 600]
        server_replace_after: u64 = 600;
        /// Transfer leadership back to the preferred leaders once the cluster has been healthy for 15 seconds:
        /// `yes`, `no`, or `auto` for cluster mode only [default: auto]
        leader_balance: LeaderBalance = LeaderBalance(None);
        /// Log growth that triggers a snapshot and log compaction; at least half the last snapshot's size is
        /// used. Five seconds of apply time also trigger one. Lower values speed up restarts and save disk
        /// space, but write more [default: 67108864]
        snapshot_log_bytes: Bytes = Bytes(64 << 20), 1 << 20..=1 << 40;
        /// Maximum snapshot write rate; 0 is unlimited. Routine snapshots slow down to as little as 4 MiB/s.
        /// A snapshot that retains too much memory ignores the limit [default: 67108864]
        snapshot_bytes_per_second: Bytes = Bytes(64 << 20);
        /// Disk space reserved at first start for operating with a full disk; at least 128 MiB
        /// [default: 268435456]
        disk_reserve_bytes: Bytes = Bytes(256 << 20), 128 << 20..=1 << 40;
        /// Retention of the console's metrics, events and slow commands; 0 disables on-disk history
        /// [default: 7]
        history_days: u64 = 7, 0..=31;
        /// Directory, `s3://…` or `az://…` URL for scheduled backups. The meta group leader takes them, so use
        /// the same value on all servers [default: ]
        backup_to: String = String::new();
        /// Seconds between scheduled backups [default: 3600]
        backup_interval: u64 = 3600, 1..=31_536_000;
        /// Number of scheduled backups to keep [default: 48]
        backup_keep: u64 = 48, 1..=100_000;
        /// Archive the log in `backup-to`, for point-in-time recovery. Use the same value on all servers
        /// [default: false]
        backup_log: bool = false;
        /// Disk space for log entries that are not archived yet; beyond it, the archive gets a gap
        /// [default: 1073741824]
        backup_log_backlog_bytes: Bytes = Bytes(1 << 30), 1..=1 << 40;
        /// Allow DEBUG: `no`, `yes`, or `local` for clients on this machine [default: local]
        enable_debug_command: DebugCommand = DebugCommand::Local;
        /// Threads for clients and replication; 0 means one per two CPUs. A shard uses one thread, so using
        /// many CPUs requires several shards [default: 0]
        threads: u16 = 0, 0..=1024;
        /// Log format: `human` or `json` [default: human]
        log_format: LogFormat = LogFormat::Human;
        /// File whose first line is the password, instead of `requirepass`. In a TOML file, it is relative to
        /// that file [default: ]
        requirepass_file: String = String::new();
        /// File of users in ACL LIST format. It is applied like a cluster-wide setting, and by ACL LOAD
        /// [default: ]
        aclfile: String = String::new();
        /// File from `kvorum secret`, with which servers and `kvorum cluster` authenticate over mutual TLS
        /// (mTLS) [default: ]
        cluster_secret_file: String = String::new();
        /// Peer port certificate, instead of a cluster secret. It must be valid for `peer-host` [default: ]
        tls_peer_cert_file: String = String::new();
        /// Private key for `tls-peer-cert-file` [default: ]
        tls_peer_key_file: String = String::new();
        /// CA certificates for servers and administrators. Any certificate that they issue grants full
        /// control of the cluster [default: ]
        tls_peer_ca_cert_file: String = String::new();
    }
    live {
        /// Password of the `default` user, applied like a cluster-wide setting. Prefer the file or the
        /// environment, because other local users can see flags [default: ]
        requirepass: Password = Password::default();
        /// Refuse remote clients while no password is set. It is off by default in the image, whose published ports
        /// look remote, and if clients need certificates [default: true]
        protected_mode: bool = true;
        /// Require authentication for the console and `/metrics`. `/healthz` and `/readyz` stay open
        /// [default: false]
        http_auth: bool = false;
        /// Access to the console's key browser: `off`, `protected` (without a password, only on loopback) or
        /// `open` (also remotely without a password) [default: protected]
        http_key_browser: KeyBrowserAccess = KeyBrowserAccess::Protected;
        /// Log level: `error`, `warn`, `info`, `debug`, `trace`, a Redis level, or a filter such as
        /// `info,kvorum_raft=debug`. CONFIG alias: `loglevel` [default: info]
        log_level: LogLevel = LogLevel::default();
        /// Maximum number of ACL LOG entries [default: 128]
        acllog_max_len: u64 = 128, 0..=100_000;
        /// TLS for new connections to the data, endpoint, Sentinel and HTTP ports: `off`, `optional` or
        /// `required` [default: off]
        tls: TlsMode = TlsMode::Off;
        /// PEM certificate chain presented to clients. All TLS files are reloaded when they change
        /// [default: ]
        tls_cert_file: String = String::new();
        /// Unencrypted private key for `tls-cert-file` [default: ]
        tls_key_file: String = String::new();
        /// CA certificates for verifying clients [default: ]
        tls_ca_cert_file: String = String::new();
        /// Directory of additional CA certificates, in `.pem`, `.crt` or `.0` files [default: ]
        tls_ca_cert_dir: String = String::new();
        /// Require client certificates (mTLS): `yes`, `no`, `optional`, or `auto` to require them if a CA is
        /// set [default: auto]
        tls_auth_clients: AuthClients = AuthClients::Auto;
        /// Allowed versions, space-separated: `TLSv1.2`, `TLSv1.3`; empty allows both [default: ]
        tls_protocols: String = String::new();
        /// TLS 1.2 cipher suites, as an OpenSSL cipher list; empty allows all supported suites
        /// [default: ]
        tls_ciphers: String = String::new();
        /// TLS 1.3 cipher suites, colon-separated; empty allows all supported suites [default: ]
        tls_ciphersuites: String = String::new();
        /// Prefer the server's cipher suite order to the client's [default: false]
        tls_prefer_server_ciphers: bool = false;
        /// Allow TLS session resumption [default: true]
        tls_session_caching: bool = true;
        /// Maximum number of cached TLS sessions [default: 20480]
        tls_session_cache_size: u64 = 20_480, 0..=1_000_000;
        /// Maximum number of client connections per port. The open file limit caps the total [default: 10000]
        maxclients: u64 = 10_000, 1..=U32_MAX;
        /// Maximum connections per client address: a number or a percentage of `maxclients`; 0 is unlimited
        /// [default: 0]
        maxclients_per_address: Quota = Quota::None;
        /// Maximum connections per client name: a number or a percentage of `maxclients` [default: 90%]
        maxclients_per_name: Quota = Quota::Percent(90);
        /// Part of `maxclients` reserved for clients with few connections: a number or a percentage, at most
        /// half [default: 10%]
        maxclients_fair_reserve: Quota = Quota::Percent(10);
        /// Connections reserved for `trusted-addresses`; at most 1% of `maxclients` [default: 16]
        maxclients_reserve: u64 = 16, 0..=U32_MAX;
        /// Addresses and CIDR networks that may use `maxclients-reserve` and are exempt from per-address
        /// limits [default: 127.0.0.1 ::1]
        trusted_addresses: Networks = Networks::loopback();
        /// Maximum new connections per second on a port; 0 is unlimited [default: 0]
        accept_rate: u64 = 0, 0..=U32_MAX;
        /// Maximum new connections per second on a port from one address; 0 is unlimited [default: 0]
        accept_rate_per_address: u64 = 0, 0..=U32_MAX;
        /// Maximum argument size in bytes [default: 536870912]
        proto_max_bulk_len: Bytes = Bytes(512 << 20), 1 << 20..=I64_MAX;
        /// Maximum request size in bytes; a client that exceeds it is disconnected [default: 1073741824]
        client_query_buffer_limit: Bytes = Bytes(1 << 30), 1 << 20..=I64_MAX;
        /// Limits on unread replies before a client is disconnected, as in Redis. Without a limit, a slow
        /// reader's requests are paused
        /// [default: normal 0 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60]
        client_output_buffer_limit: OutputLimits = OutputLimits::default();
        /// Memory limit for all clients: bytes or a percentage of server memory, capped at what the data
        /// leaves free; 0 is unlimited. Above it, the largest clients without CLIENT NO-EVICT are
        /// disconnected [default: 50%]
        maxmemory_clients: MemoryLimit = MemoryLimit::Percent(50);
        /// Memory budget that determines the data limit and buffer sizes: `auto`, bytes, or a percentage of
        /// the lowest of RAM, the cgroup limit and `ulimit -v`; 0 disables the data limit [default: auto]
        server_memory: ServerMemory = ServerMemory::default();
        /// When a replica becomes leader, close the connections that know it as a follower, so that clients
        /// rediscover its role [default: true]
        close_on_promotion: bool = true;
        /// Idle timeout for client connections in seconds; 0 disables it [default: 0]
        timeout: u64 = 0, 0..=I32_MAX;
        /// Idle seconds before TCP keepalive probes; 0 disables them [default: 300]
        tcp_keepalive: u64 = 300, 0..=I32_MAX;
        /// How long a command waits for a leader before it returns `CLUSTERDOWN`. A server that cannot reach
        /// a majority waits at most `election-timeout-max-ms`. Setting it overrides `adaptive-failover-hold`
        /// [default: 5000]
        failover_hold_ms: FailoverHold = FailoverHold::default(), 0..=600_000;
        /// After a longer pause, a server or proxy disconnects its clients and discards their requests. It is at
        /// least `failover-hold-ms` minus a second. 0 disables this, also for a partitioned server [default: 4000]
        stall_limit_ms: u64 = 4000, 0..=600_000;
        /// With `strict`, a connection's commands take effect in order across shards. With `slot`, they do so only
        /// within a slot, as in Redis Cluster [default: strict]
        endpoint_order: EndpointOrder = EndpointOrder::StrictFromLevel5;
        /// After a rejected SELECT, reject all data commands of that connection, and not only FLUSHDB, until a
        /// SELECT succeeds. It also applies to data ports in standalone mode [default: true]
        endpoint_strict_select: bool = true;
        /// Disconnect subscribers that may have missed messages, so that they notice it [default: true]
        pubsub_disconnect_on_gap: bool = true;
        /// CLUSTER subcommands that the endpoint answers: `none`, `slots`, or `full` to add NODES and SHARDS.
        /// `auto` means `none` in standalone mode and after a conversion, and otherwise `slots` [default: auto]
        endpoint_topology: EndpointTopology = EndpointTopology::Auto;
        /// `host:port` in the endpoint's CLUSTER replies, for cluster clients behind NAT or a load balancer
        /// [default: ]
        endpoint_announce: EndpointAnnounce = EndpointAnnounce::default();
        /// Maximum time that a stopping server keeps redirecting its clients before it closes their
        /// connections [default: 2000]
        shutdown_drain_ms: u64 = 2000, 0..=600_000;
        /// Seconds for which a server keeps serving after SIGTERM while its exit would cost a majority [default: 0]
        shutdown_quorum_wait: u64 = 0, 0..=86_400;
        /// Milliseconds a write script can run before PING and data commands on its shard return `BUSY`; 0
        /// disables this. CONFIG alias: `lua-time-limit` [default: 5000]
        busy_reply_threshold: u64 = 5000, 0..=I64_MAX;
        /// Slow log threshold in microseconds; -1 disables the slow log [default: 10000]
        slowlog_log_slower_than: i64 = 10_000, -1..=I64_MAX;
        /// Maximum number of slow log entries per port [default: 128]
        slowlog_max_len: u64 = 128, 0..=I64_MAX;
        /// Threshold for LATENCY events in milliseconds; 0 disables them [default: 0]
        latency_monitor_threshold: u64 = 0, 0..=I64_MAX;
        /// Optional metrics of CLUSTER SLOT-STATS: `yes`, `no`, or any of `cpu`, `net` and `mem` [default: no]
        cluster_slot_stats_enabled: SlotMetrics = SlotMetrics::default();
        /// Record command latency for LATENCY HISTOGRAM, INFO latencystats and `/metrics` [default: true]
        latency_tracking: bool = true;
        /// Percentiles in INFO latencystats [default: 50 99 99.9]
        latency_tracking_info_percentiles: Percentiles = Percentiles(vec![50.0, 99.0, 99.9]);
        /// Maximum number of CLIENT TRACKING keys per port; 0 is unlimited. Excess keys are invalidated
        /// [default: 1000000]
        tracking_table_max_keys: u64 = 1_000_000, 0..=I64_MAX;
    }
}

fn read<T: std::str::FromStr<Err: ToString>>(value: &mut T, text: &str) -> Result<(), String> {
    *value = text.parse().map_err(|error: T::Err| error.to_string())?;
    Ok(())
}

/// The address at which this machine reaches a port that listens on `bind`.
#[must_use]
pub fn reachable(bind: IpAddr) -> IpAddr {
    match bind {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    }
}

impl Config {
    /// First client port at which clients reach this server.
    pub fn announced_port(&self) -> u16 {
        if self.announce_port == 0 { self.base_port } else { self.announce_port }
    }

    /// The announced client port at this offset from the first, if it exceeds `announce-last-port`.
    pub fn unpublished_port(&self, offset: u16) -> Option<u16> {
        let port = self.announced_port().saturating_add(offset);
        (self.announce_last_port > 0 && port > self.announce_last_port).then_some(port)
    }

    /// Host at which the other servers reach this server.
    pub fn peer_host(&self) -> &str {
        if self.peer_host.is_empty() { &self.announce_host } else { &self.peer_host }
    }

    /// Port at which the other servers and `kvorum cluster` reach this server.
    pub fn peer_port(&self) -> u16 {
        self.base_port + PEER_PORT_OFFSET
    }

    /// Address of the HTTP port; `None` if there is none.
    pub fn http(&self) -> Option<SocketAddr> {
        let port = self.http_port.0.unwrap_or(self.base_port + HTTP_PORT_OFFSET);
        (port > 0).then(|| SocketAddr::new(self.http_bind.0.unwrap_or(self.bind), port))
    }

    /// Further host names of the HTTP port.
    pub fn http_hosts(&self) -> impl Iterator<Item = String> {
        self.http_hosts.split([',', ' ']).filter(|name| !name.is_empty()).map(str::to_owned)
    }

    /// The permissions of the unix socket; `None` if they are not valid.
    pub fn unix_socket_mode(&self) -> Option<u32> {
        u32::from_str_radix(&self.unixsocketperm, 8).ok().filter(|mode| *mode <= 0o777)
    }

    /// Address of the Sentinel port; `None` if there is none.
    pub fn sentinel(&self) -> Option<SocketAddr> {
        let port = self.sentinel_port.0.unwrap_or(SentinelPort::DEFAULT);
        (port > 0).then(|| SocketAddr::new(self.bind, port))
    }

    /// Port at which clients of Redis Sentinel reach this server, if it is not the port that the server listens on.
    pub fn announced_sentinel_port(&self) -> Option<u16> {
        (self.sentinel_announce_port > 0).then_some(self.sentinel_announce_port)
    }

    /// The address on which the peer port listens.
    #[must_use]
    pub fn peer(&self) -> SocketAddr {
        SocketAddr::new(self.peer_bind.0.unwrap_or(self.bind), self.peer_port())
    }

    /// The `host:port` at which this machine reaches the peer port.
    #[must_use]
    pub fn local_peer(&self) -> String {
        // A certificate of a PKI names the host that the peers use.
        match self.tls_peer_cert_file.is_empty() {
            true => SocketAddr::new(reachable(self.peer().ip()), self.peer_port()).to_string(),
            false => Address::new(self.peer_host(), self.peer_port()).to_string(),
        }
    }
}

impl Settings {
    /// Takes over the settings of the cluster that connections read with each command.
    pub fn follow(&self, topology: &Topology) {
        if let Some(classes) = topology.settings.get(NOTIFY_EVENTS) {
            self.notify_keyspace_events.set(EventClasses::of(classes.number()));
        }
    }

    /// How long a connection may be idle.
    pub fn idle_timeout(&self) -> Option<Duration> {
        match self.timeout.get() {
            0 => None,
            seconds => Some(Duration::from_secs(seconds)),
        }
    }

    /// How long a script may run before other clients get BUSY.
    #[inline]
    pub fn busy_after(&self) -> Duration {
        match self.busy_reply_threshold.get() {
            0 => Duration::MAX,
            ms => Duration::from_millis(ms),
        }
    }

    /// How long a client may be held.
    #[inline]
    pub fn failover_hold(&self) -> Duration {
        Duration::from_millis(self.failover_hold_ms.get().ms())
    }

    /// The longest pause after which the process keeps its clients. A long hold implies patient clients.
    pub fn stall_limit(&self) -> Option<Duration> {
        let limit = Duration::from_millis(self.stall_limit_ms.get());
        let least = self.failover_hold().saturating_sub(Duration::from_secs(1));
        (!limit.is_zero()).then_some(limit.max(least))
    }

    /// Commands that run for at least this long enter the slow log.
    #[inline]
    pub fn slowlog_slower_than(&self) -> Option<Duration> {
        u64::try_from(self.slowlog_log_slower_than.get()).ok().map(Duration::from_micros)
    }

    /// Most entries of a slow log.
    pub fn slowlog_max_len(&self) -> usize {
        usize::try_from(self.slowlog_max_len.get()).unwrap_or(usize::MAX)
    }

    /// Events that take at least this long are noted for LATENCY.
    #[inline]
    pub fn latency_threshold(&self) -> Option<Duration> {
        match self.latency_monitor_threshold.get() {
            0 => None,
            ms => Some(Duration::from_millis(ms)),
        }
    }

    /// Commands that run for at least this long concern the slow log or LATENCY.
    #[inline]
    pub fn slow_after(&self) -> Option<Duration> {
        [self.slowlog_slower_than(), self.latency_threshold()].into_iter().flatten().min()
    }
}

/// Whether the value of this setting is a password, or the user name beside one.
pub fn is_secret_setting(name: &[u8]) -> bool {
    const SECRETS: [&[u8]; 6] = [
        b"requirepass",
        b"masterauth",
        b"primaryauth",
        b"masteruser",
        b"tls-key-file-pass",
        b"tls-client-key-file-pass",
    ];
    SECRETS.iter().any(|secret| name.eq_ignore_ascii_case(secret))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_cluster::SETTINGS;
    use std::fmt::Write;

    /// The settings of a server, those of the cluster, and those without an effect, in Markdown.
    fn documented() -> [String; 3] {
        let mut own = "| Setting | Default | CONFIG SET | Description |\n|---|---|---|---|\n".to_owned();
        for row in ROWS {
            let (about, default) = row.help.trim().rsplit_once(" [default: ").unwrap();
            let default = default.trim_end_matches(']');
            let change = if row.live.is_some() { "yes" } else { "" };
            writeln!(own, "| `{}` | {default} | {change} | {about} |", row.name()).unwrap();
        }
        let mut of_cluster = "| Setting | Default | Description |\n|---|---|---|\n".to_owned();
        for setting in SETTINGS {
            writeln!(
                of_cluster,
                "| `{}` | {} | {} |",
                setting.name,
                cluster::show_cluster_value(setting, &setting.default_value()),
                setting.about
            )
            .unwrap();
        }
        let stored: Vec<String> = redis::stored().map(|name| format!("`{name}`")).collect();
        [own, of_cluster, stored.join(", ") + ".\n"]
    }

    #[test]
    fn the_documentation_lists_the_settings() {
        const BEGIN: &str = "<!-- From the list of settings. UPDATE_DOCS=1 cargo test -p kvorum-config documentation_lists -->\n\n";
        const END: &str = "\n<!-- End of the settings -->";
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/settings.md");
        let text = std::fs::read_to_string(path).unwrap();
        let mut parts = text.split(BEGIN);
        let mut wanted = parts.next().unwrap().to_owned();
        for (part, table) in parts.zip(documented()) {
            let (_, after) = part.split_once(END).unwrap();
            wanted += &[BEGIN, &table, END, after].concat();
        }
        if std::env::var_os("UPDATE_DOCS").is_some() {
            std::fs::write(path, wanted).unwrap();
        } else {
            assert!(
                text == wanted,
                "docs/reference/settings.md is not what the list says: see the comment there"
            );
        }
    }
}
