//! The settings of a server.
//!
//! The list below is the one place that defines a setting: its name, type, default and range, and whether CONFIG SET can change it. The
//! configuration file, the environment, the flags of `kvorum server`, CONFIG GET, SET and REWRITE, and the tables in `docs/configuration.md` follow from it. A setting is
//! called `base-port` in the file, `KVORUM_BASE_PORT` in the environment and `--base-port` on the command line.
//!
//! Settings of the whole cluster are defined in the crate `cluster`, because the meta group's log has their values. Durability, mode, shards and slots
//! are properties of the cluster that do not change; the settings that begin with `bootstrap` count only when it is created.

mod bootstrap;
mod check;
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
    AuthClients, Bootstrap, BootstrapDurability, DebugCommand, EventClasses, FollowerReads, HTTP_PORT_OFFSET,
    HttpPort, Live, LogFormat, LogLevel, OwnBind, PEER_PORT_OFFSET, Password, PeerAddresses, Percentiles,
    ReadMode, SentinelPort, ServerMemory, TlsMode, Value,
};
use kvorum_cluster::{Address, Durability, NOTIFY_EVENTS, Topology};
use kvorum_node::{Build, LEADER_CALM, NodeConfig, SnapshotConfig, Timing, WalConfig};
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
            /// Lines for the log about values that do not count as they are written.
            pub warnings: Vec<String>,
        }

        impl Default for Config {
            fn default() -> Config {
                Config {
                    $($start: $start_default,)*
                    $($name: $default,)*
                    cluster: ClusterValues::default(),
                    warnings: Vec::new(),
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
                let events = EventClasses::of(config.cluster.0.get(NOTIFY_EVENTS).copied().unwrap_or(0));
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
        /// Host name or address at which clients reach this server. Clients get it in `MOVED` and CLUSTER NODES, so they must be able to connect to it
        /// [default: 127.0.0.1]
        announce_host: String = "127.0.0.1".to_owned();
        /// First client port at which clients reach this server, when a container engine or a firewall maps ports; 0 for `base-port` [default: 0]
        announce_port: u16 = 0;
        /// Whether this server checks that its announced address answers. Turn it off where only clients can reach that address [default: true]
        announce_check: bool = true;
        /// Host name or address at which the other servers reach this server, when that is not `announce-host`. In a container network, for example,
        /// servers inside and clients outside use different addresses [default: ]
        peer_host: String = String::new();
        /// Addresses to use for other servers instead of the announced ones: a table of "announced:port" = "used:port", or announced:port=used:port
        /// joined by commas [default: ]
        peer_addresses: PeerAddresses = PeerAddresses::default();
        /// Peer addresses of servers of the cluster, joined by commas; a host alone has this server's peer port. A server without a cluster joins
        /// theirs. They are also asked when the other servers do not answer at their known addresses [default: ]
        seeds: String = String::new();
        /// The mode of the cluster that the seeds create when all of them answer and none has one: `cluster`, `standalone`, or `off` for no such
        /// cluster. Give all seeds the same [default: off]
        bootstrap: Bootstrap = Bootstrap::Off;
        /// Shards of that cluster; 0 for 3, and for 1 in standalone mode [default: 0]
        bootstrap_shards: u16 = 0, 0..=kvorum_cluster::MAX_SHARDS as i128;
        /// Replicas of each of its shards; 0 for 3, or for one per seed until there are three servers [default: 0]
        bootstrap_replicas: u16 = 0;
        /// Its durability, and that of `standalone`: `quorum-fsync`, `quorum-memory`, or `none` for one server [default: quorum-fsync]
        bootstrap_durability: BootstrapDurability = BootstrapDurability(Durability::QuorumFsync);
        /// Whether a server without a cluster serves alone, as one plain Redis [default: false]
        standalone: bool = false;
        /// The zone of this server, such as a rack or an availability zone. No zone gets a majority of a shard's replicas, if there are enough zones
        /// [default: ]
        zone: String = String::new();
        /// Address to listen on, for all ports that have no address of their own [default: 127.0.0.1]
        bind: IpAddr = Ipv4Addr::LOCALHOST.into();
        /// Address to listen on for other servers and `kvorum cluster` [default: bind]
        peer_bind: OwnBind = OwnBind::default();
        /// First client port: replicas have it and the 97 above it, shard n usually base-port + n; other servers connect to base-port + 98, HTTP has base-port + 99 [default: 7100]
        base_port: u16 = 7100, 1..=HIGHEST_BASE_PORT;
        /// Port for HTTP: the web console, /healthz, /readyz, /metrics and /events; 0 for none [default: base-port + 99]
        http_port: HttpPort = HttpPort::default();
        /// Address to listen on for HTTP [default: bind]
        http_bind: OwnBind = OwnBind::default();
        /// Port at which browsers reach this server, when a container engine or a firewall maps ports; 0 for `http-port` [default: 0]
        http_announce_port: u16 = 0;
        /// Further host names under which browsers may open the web console, joined by commas [default: ]
        http_hosts: String = String::new();
        /// Port that always reaches the leader of a cluster in standalone mode, for clients that know one plain address; 0 for none [default: 0]
        leader_port: u16 = 0;
        /// Whether the server runs without its `leader-port` when another program has that port [default: false]
        leader_port_optional: bool = false;
        /// Path of a unix socket that works like `leader-port`; empty for none [default: ]
        unixsocket: String = String::new();
        /// Permissions of `unixsocket`, as an octal number in a text [default: 700]
        unixsocketperm: String = "700".to_owned();
        /// Port for clients of Redis Sentinel; 0 for none. If you did not set it and another program uses 26379, the server logs a warning and runs
        /// without a Sentinel port [default: 26379, unless another program has it]
        sentinel_port: SentinelPort = SentinelPort::default();
        /// Port at which clients of Redis Sentinel reach this server, when a container engine or a firewall maps ports; 0 for `sentinel-port`. SENTINEL
        /// SENTINELS and events show it with `announce-host` [default: 0]
        sentinel_announce_port: u16 = 0;
        /// The name of the shard for clients of Redis Sentinel, in a cluster of one shard; give all servers the same name [default: mymaster]
        sentinel_master_name: String = "mymaster".to_owned();
        /// Data directory; in the file, relative to the file's folder [default: the folder of the file]
        dir: PathBuf = PathBuf::new();
        /// How a leader makes sure that a read is current: `lease` without a round trip, `quorum` with one round trip per batch of reads [default:
        /// lease]
        read_mode: ReadMode = ReadMode::Lease;
        /// Milliseconds between two heartbeats of a leader [default: 100]
        heartbeat_ms: u64 = 100, 10..=10_000;
        /// When the lease of a silent leader is over, its followers start elections one after the other, half of this time apart. A follower that knows
        /// no leader waits for at least this long. At least one and a half heartbeats [default: 150]
        election_timeout_min_ms: u64 = 150, 15..=60_000;
        /// The length of a leader's lease; also the longest time that a follower without a known leader waits. A smaller value makes failovers shorter,
        /// but causes needless elections on a loaded machine. Give all servers the same heartbeats and election time-outs [default: 500]
        election_timeout_max_ms: u64 = 500, 16..=120_000;
        /// A write that no majority has confirmed after this time is answered with `UNKNOWN`, or with `CLUSTERDOWN` if it was not proposed yet. A
        /// leader whose entries have not arrived at a majority for this long transfers its leadership [default: 5000]
        write_timeout_ms: u64 = 5000, 100..=600_000;
        /// Reads on a follower: `fresh` asks the leader for a read index, and serves stale data when no leader answers;
        /// `linearizable` answers `MASTERDOWN` instead; `local` skips the round trip [default: fresh]
        follower_reads: FollowerReads = FollowerReads::Fresh;
        /// How old the data may be that a follower returns without a read index. A follower with older data answers `MASTERDOWN` [default: 10000]
        stale_read_limit_ms: u64 = 10_000;
        /// How many seconds a server must be down before its replicas are replaced by new ones on other servers, where there is room; 0 for never. The
        /// value of the server that leads the meta group counts, so give all servers the same [default: 600]
        server_replace_after: u64 = 600;
        /// Whether leaderships return to the preferred leaders when all has been well in the cluster for 15 seconds [default: true]
        leader_balance: bool = true;
        /// When a shard's log has grown by this many bytes, a snapshot of the shard's state is written, and the log before the snapshot is deleted. If
        /// half the size of the last snapshot is larger, that counts instead. Five seconds of applying make one due, too. Smaller: faster restarts, less disk space, more writing [default:
        /// 67108864]
        snapshot_log_bytes: Bytes = Bytes(64 << 20), 1 << 20..=1 << 40;
        /// How fast a snapshot is written at most, so that it does not slow down other writes; 0 for no limit. A snapshot that nobody waits for is
        /// written as slowly as the growth of the log allows, down to 4 MiB a second. One that retains too much memory ignores the limit [default: 67108864]
        snapshot_bytes_per_second: Bytes = Bytes(64 << 20);
        /// How much disk space is allocated at the first start, for the operations that continue when the disk is full; at least 128 MiB [default:
        /// 268435456]
        disk_reserve_bytes: Bytes = Bytes(256 << 20), 128 << 20..=1 << 40;
        /// For how many days the web console keeps figures, events and slow commands; 0 for no history on the disk [default: 7]
        history_days: u64 = 7, 0..=31;
        /// A directory, or `s3://BUCKET/PREFIX`, for regular backups of the cluster; empty for none. The server that leads the meta group makes
        /// them, so give all servers the same [default: ]
        backup_to: String = String::new();
        /// Seconds from one of these backups to the next [default: 3600]
        backup_interval: u64 = 3600, 1..=31_536_000;
        /// How many of these backups are kept [default: 48]
        backup_keep: u64 = 48, 1..=100_000;
        /// Which clients may use DEBUG: `no` for none, `local` for clients on this machine, `yes` for all [default: local]
        enable_debug_command: DebugCommand = DebugCommand::Local;
        /// Threads that serve clients and replicate; 0 for one per two CPUs. Each shard uses one of them, so a server with many CPUs needs several
        /// shards [default: 0]
        threads: u16 = 0, 0..=1024;
        /// Has no effect; see `threads` [default: 0]
        client_threads: u16 = 0, 0..=1024;
        /// Has no effect; see `threads` [default: 0]
        raft_threads: u16 = 0, 0..=1024;
        /// Format of log lines: `human` or `json` [default: human]
        log_format: LogFormat = LogFormat::Human;
        /// File whose first line is `requirepass`, which must not be set beside it; in the file, relative to the file's folder [default: ]
        requirepass_file: String = String::new();
        /// File with users, one line each as ACL LIST shows them. It counts like a setting of the whole cluster, and at ACL LOAD [default: ]
        aclfile: String = String::new();
        /// File with the cluster's secret, from `kvorum secret`. With it, servers and `kvorum cluster` prove themselves by mutual TLS [default: ]
        cluster_secret_file: String = String::new();
        /// In place of a secret: this server's certificate for the peer port, which names its `peer-host` [default: ]
        tls_peer_cert_file: String = String::new();
        /// The key of `tls-peer-cert-file` [default: ]
        tls_peer_key_file: String = String::new();
        /// The authorities of all servers and administrators. Each of their certificates controls the cluster [default: ]
        tls_peer_ca_cert_file: String = String::new();
    }
    live {
        /// Password of the user `default`; empty for none. It counts like a setting of the whole cluster. Set it in the file or the environment,
        /// because all users of the machine can see the command line [default: ]
        requirepass: Password = Password::default();
        /// Whether clients of other machines are refused while there is no password [default: false]
        protected_mode: bool = false;
        /// Whether the console and `/metrics` need a user's password, too. `/healthz` and `/readyz` never do [default: false]
        http_auth: bool = false;
        /// Level of the log: `error`, `warn`, `info`, `debug`, `trace`, a level of Redis, or a filter such as `info,kvorum_raft=debug`. CONFIG also
        /// knows it as `loglevel` [default: info]
        log_level: LogLevel = LogLevel::default();
        /// Entries of ACL LOG [default: 128]
        acllog_max_len: u64 = 128, 0..=100_000;
        /// TLS on the data, leader, Sentinel and HTTP ports: `off`, `optional` or `required`. A change concerns new connections [default: off]
        tls: TlsMode = TlsMode::Off;
        /// The server's certificate for clients, in PEM format, followed by its intermediates. All files of TLS are read again when they change
        /// [default: ]
        tls_cert_file: String = String::new();
        /// The key of `tls-cert-file`, without a passphrase [default: ]
        tls_key_file: String = String::new();
        /// The authorities of clients' certificates [default: ]
        tls_ca_cert_file: String = String::new();
        /// A folder with further authorities, in files that end with `.pem`, `.crt` or `.0` [default: ]
        tls_ca_cert_dir: String = String::new();
        /// Whether clients with TLS need a certificate: `yes`, `no`, `optional`, or `auto` for yes when an authority is set [default: auto]
        tls_auth_clients: AuthClients = AuthClients::Auto;
        /// `TLSv1.2` and `TLSv1.3`, separated by blanks; empty for both [default: ]
        tls_protocols: String = String::new();
        /// The cipher suites of TLS 1.2 by their full names in OpenSSL, joined by colons; empty for all that are safe [default: ]
        tls_ciphers: String = String::new();
        /// The same for TLS 1.3 [default: ]
        tls_ciphersuites: String = String::new();
        /// Whether the server's order of cipher suites counts, not the client's [default: false]
        tls_prefer_server_ciphers: bool = false;
        /// Whether clients can resume sessions [default: true]
        tls_session_caching: bool = true;
        /// Sessions that the server keeps for that [default: 20480]
        tls_session_cache_size: u64 = 20_480, 0..=1_000_000;
        /// Most client connections of one port. The limit of open files bounds those of all ports together [default: 10000]
        maxclients: u64 = 10_000, 1..=U32_MAX;
        /// How many of `maxclients` one address may have: a number, a percentage such as `20%`, or 0 for no limit [default: 0]
        maxclients_per_address: Quota = Quota::None;
        /// How many of `maxclients` may have the same client name [default: 90%]
        maxclients_per_name: Quota = Quota::Percent(90);
        /// The last part of `maxclients`, which only clients with few connections get: a number or a percentage, at most half; 0 for none [default: 10%]
        maxclients_fair_reserve: Quota = Quota::Percent(10);
        /// How many of `maxclients` are reserved for trusted addresses; at most one in a hundred [default: 16]
        maxclients_reserve: u64 = 16, 0..=U32_MAX;
        /// Addresses and networks (`10.1.0.0/16`) of operators: they may use the reserve, and limits by address do not apply to them [default: 127.0.0.1 ::1]
        trusted_addresses: Networks = Networks::loopback();
        /// New connections that one port accepts per second; 0 for no limit [default: 0]
        accept_rate: u64 = 0, 0..=U32_MAX;
        /// New connections that one port accepts from one address per second; 0 for no limit [default: 0]
        accept_rate_per_address: u64 = 0, 0..=U32_MAX;
        /// The largest argument of a request, in bytes [default: 536870912]
        proto_max_bulk_len: Bytes = Bytes(512 << 20), 1 << 20..=I64_MAX;
        /// The largest request, in bytes; a client that sends more is disconnected [default: 1073741824]
        client_query_buffer_limit: Bytes = Bytes(1 << 30), 1 << 20..=I64_MAX;
        /// How many bytes of replies may wait for a client before it is disconnected; as in Redis. Without a limit, the requests of a client that does
        /// not read its replies wait [default: normal 0 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60]
        client_output_buffer_limit: OutputLimits = OutputLimits::default();
        /// How much memory all clients may use together: bytes, or a percentage of the server's memory; 0 for no limit. It is never more than the
        /// data leave. Above the limit, the clients that hold most are disconnected, except those that sent CLIENT NO-EVICT [default: 50%]
        maxmemory_clients: MemoryLimit = MemoryLimit::Percent(50);
        /// Sets the data limit of the server, and the size of its buffers: `auto` to follow the container or machine, bytes, or a percentage of
        /// the machine, the cgroup or `ulimit -v`, whichever is least; 0 for no data limit [default: auto]
        server_memory: ServerMemory = ServerMemory::default();
        /// Whether a replica that begins to lead closes the connections that know it as a follower, so that their clients look at its role again
        /// [default: true]
        close_on_promotion: bool = true;
        /// Close a client connection that was idle for this many seconds; 0 for never [default: 0]
        timeout: u64 = 0, 0..=I32_MAX;
        /// Seconds of silence after which TCP checks whether a client is still there; 0 for never [default: 300]
        tcp_keepalive: u64 = 300, 0..=I32_MAX;
        /// How long a client is held while its shard has no leader, before it gets `CLUSTERDOWN`. A server that hears too few of the others to have a
        /// leader among them holds clients for at most `election-timeout-max-ms`, because by then other servers may be able to serve them [default:
        /// 5000]
        failover_hold_ms: u64 = 5000, 0..=600_000;
        /// When a script that writes has run for this many milliseconds, other commands on its shard's data, and PING, get BUSY; 0 for never. CONFIG
        /// also knows it as `lua-time-limit` [default: 5000]
        busy_reply_threshold: u64 = 5000, 0..=I64_MAX;
        /// SLOWLOG lists commands that run for at least this many microseconds; -1 for none [default: 10000]
        slowlog_log_slower_than: i64 = 10_000, -1..=I64_MAX;
        /// Entries of a port's slow log [default: 128]
        slowlog_max_len: u64 = 128, 0..=I64_MAX;
        /// LATENCY records events that take at least this many milliseconds; 0 for none [default: 0]
        latency_monitor_threshold: u64 = 0, 0..=I64_MAX;
        /// Whether the latencies of commands are counted, for LATENCY HISTOGRAM, INFO latencystats and `/metrics` [default: true]
        latency_tracking: bool = true;
        /// Percentiles in INFO latencystats [default: 50 99 99.9]
        latency_tracking_info_percentiles: Percentiles = Percentiles(vec![50.0, 99.0, 99.9]);
        /// Most keys that CLIENT TRACKING remembers on a port; 0 for any number. Above it, clients are told to forget some [default: 1000000]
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

    /// The settings of an earlier version that are set, and have no effect.
    pub fn without_effect(&self) -> impl Iterator<Item = &'static str> {
        let retired = [("client-threads", self.client_threads), ("raft-threads", self.raft_threads)];
        retired.into_iter().filter(|(_, threads)| *threads > 0).map(|(name, _)| name)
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

    /// The configuration of the node, the part of the server that stores and replicates data.
    pub fn node(&self, build: Build) -> NodeConfig {
        let budget = self.server_memory.budget();
        NodeConfig {
            bind: self.peer().ip().to_string(),
            standalone: self.standalone,
            timing: Timing {
                heartbeat_ms: self.heartbeat_ms,
                election_min_ms: self.election_timeout_min_ms,
                election_max_ms: self.election_timeout_max_ms,
                ..Timing::default()
            },
            read_mode: match self.read_mode {
                ReadMode::Lease => kvorum_node::ReadMode::Lease,
                ReadMode::Quorum => kvorum_node::ReadMode::Quorum,
            },
            write_timeout: Duration::from_millis(self.write_timeout_ms),
            follower_reads: match self.follower_reads {
                FollowerReads::Fresh => kvorum_node::FollowerReads::Fresh,
                FollowerReads::Linearizable => kvorum_node::FollowerReads::Linearizable,
                FollowerReads::Local => kvorum_node::FollowerReads::Local,
            },
            stale_bound: Duration::from_millis(self.stale_read_limit_ms),
            server_replace_after: Duration::from_secs(self.server_replace_after),
            leader_balance: self.leader_balance.then_some(LEADER_CALM),
            threads: match self.threads {
                0 => (std::thread::available_parallelism().map_or(1, usize::from) / 2).max(1),
                threads => threads.into(),
            },
            build,
            data_memory: budget.data,
            pool_limits: budget.pool(0),
            announced_port: self.announced_port(),
            peer_host: self.peer_host().to_owned(),
            master_name: self.sentinel_master_name.clone(),
            zone: Some(self.zone.clone()).filter(|zone| !zone.is_empty()),
            seeds: self.seeds(),
            snapshots: SnapshotConfig {
                log_bytes: self.snapshot_log_bytes.0,
                bytes_per_second: self.snapshot_bytes_per_second.0,
                ..budget.snapshots()
            },
            wal: WalConfig { reserve_bytes: self.disk_reserve_bytes.0, ..budget.wal() },
            peer_addresses: self.peer_addresses.announced_to_used(),
            ..NodeConfig::new(self.dir.clone(), &self.announce_host, self.base_port)
        }
    }
}

impl Settings {
    /// Takes over the settings of the cluster that connections read with each command.
    pub fn follow(&self, topology: &Topology) {
        if let Some(classes) = topology.settings.get(NOTIFY_EVENTS) {
            self.notify_keyspace_events.set(EventClasses::of(*classes));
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
        Duration::from_millis(self.failover_hold_ms.get())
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
    const SECRETS: [&[u8]; 4] = [b"requirepass", b"masterauth", b"masteruser", b"tls-key-file-pass"];
    SECRETS.iter().any(|secret| name.eq_ignore_ascii_case(secret))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_cluster::SETTINGS;
    use std::fmt::Write;

    /// The settings of a server, those of the cluster, and those without an effect, in Markdown.
    fn documented() -> [String; 3] {
        let mut own = "| setting | default | CONFIG SET | meaning |\n|---|---|---|---|\n".to_owned();
        for row in ROWS {
            let (about, default) = row.help.trim().rsplit_once(" [default: ").unwrap();
            let default = default.trim_end_matches(']');
            let change = if row.live.is_some() { "yes" } else { "" };
            writeln!(own, "| `{}` | {default} | {change} | {about} |", row.name()).unwrap();
        }
        let mut of_cluster = "| setting | default | meaning |\n|---|---|---|\n".to_owned();
        for setting in SETTINGS {
            writeln!(
                of_cluster,
                "| `{}` | {} | {} |",
                setting.name,
                cluster::show_cluster_value(setting, setting.default),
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
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/configuration.md");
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
            assert!(text == wanted, "docs/configuration.md is not what the list says: see the comment there");
        }
    }
}
