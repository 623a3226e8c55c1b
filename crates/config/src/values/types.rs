//! Types of settings that only the configuration has.

use super::{HTTP_PORT_OFFSET, PEER_PORT_OFFSET, Value};
use crate::limits::MemoryLimit;
use crate::memory::budget::{MemoryBudget, less_margin};
use crate::memory::kernel::{kernel_limits, usable_memory_bytes};
use clap::ValueEnum;
use kvorum_cluster::{Address, Durability, ParseAddressError};
use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;

/// Port for HTTP; `None` for the default.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct HttpPort(pub Option<u16>);

impl fmt::Debug for HttpPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(port) => write!(f, "{port}"),
            None => write!(f, "base-port + {HTTP_PORT_OFFSET}"),
        }
    }
}

impl FromStr for HttpPort {
    type Err = std::num::ParseIntError;
    fn from_str(text: &str) -> Result<HttpPort, Self::Err> {
        text.parse().map(|port| HttpPort(Some(port)))
    }
}

/// Port for clients of Redis Sentinel, if it was set.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct SentinelPort(pub Option<u16>);

impl SentinelPort {
    /// The default port of Redis Sentinel.
    pub const DEFAULT: u16 = 26_379;
}

impl fmt::Debug for SentinelPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(port) => write!(f, "{port}"),
            None => write!(f, "{} if available", SentinelPort::DEFAULT),
        }
    }
}

impl FromStr for SentinelPort {
    type Err = std::num::ParseIntError;
    fn from_str(text: &str) -> Result<SentinelPort, Self::Err> {
        text.parse().map(|port| SentinelPort(Some(port)))
    }
}

/// Address on which one port listens; `None` for the address of the other ports.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct OwnBind(pub Option<IpAddr>);

impl fmt::Debug for OwnBind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(address) => write!(f, "{address}"),
            None => f.write_str("bind"),
        }
    }
}

impl FromStr for OwnBind {
    type Err = std::net::AddrParseError;
    fn from_str(text: &str) -> Result<OwnBind, Self::Err> {
        text.parse().map(|address| OwnBind(Some(address)))
    }
}

/// `leader-balance`; `None` for `auto`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct LeaderBalance(pub Option<bool>);

impl fmt::Debug for LeaderBalance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl FromStr for LeaderBalance {
    type Err = std::str::ParseBoolError;
    fn from_str(text: &str) -> Result<LeaderBalance, Self::Err> {
        (!text.eq_ignore_ascii_case("auto")).then(|| text.parse()).transpose().map(LeaderBalance)
    }
}

impl fmt::Display for LeaderBalance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.0 {
            None => "auto",
            Some(true) => "yes",
            Some(false) => "no",
        })
    }
}

/// `server-memory`; `None` for `auto`.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct ServerMemory(pub Option<MemoryLimit>);

impl ServerMemory {
    /// The value in bytes with which this many servers fit into the memory that one takes by default.
    pub fn share_bytes(servers: u64) -> u64 {
        kernel_limits().for_server() / 4 * 3 / servers.max(1)
    }

    /// The limit in bytes; `None` when there is none.
    pub fn bytes(self) -> Option<u64> {
        match self.0 {
            Some(limit) => limit.bytes(usable_memory_bytes),
            None => Some(less_margin(kernel_limits().for_server())),
        }
    }

    /// How the memory is divided under the kernel's present limits.
    pub fn budget(self) -> MemoryBudget {
        MemoryBudget::new(self.0, kernel_limits())
    }
}

impl fmt::Debug for ServerMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(limit) => write!(f, "{limit}"),
            None => f.write_str("auto"),
        }
    }
}

impl FromStr for ServerMemory {
    type Err = String;
    fn from_str(text: &str) -> Result<ServerMemory, String> {
        if text.eq_ignore_ascii_case("auto") {
            Ok(ServerMemory(None))
        } else {
            text.parse().map(Some).map(ServerMemory)
        }
    }
}

impl Value for ServerMemory {
    fn shown(&self) -> Vec<u8> {
        self.bytes().unwrap_or(0).to_string().into_bytes()
    }

    fn written(&self) -> Vec<u8> {
        format!("{self:?}").into_bytes()
    }
}

/// Percentiles, each between 0 and 100, separated by blanks.
#[derive(Clone, PartialEq)]
pub struct Percentiles(pub Vec<f64>);

impl fmt::Debug for Percentiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words: Vec<String> = self.0.iter().map(f64::to_string).collect();
        f.write_str(&words.join(" "))
    }
}

impl FromStr for Percentiles {
    type Err = String;
    /// An empty text turns latencystats off.
    fn from_str(text: &str) -> Result<Percentiles, String> {
        const NAME: &str = "latency-tracking-info-percentiles";
        let one = |word: &str| match word.parse::<f64>() {
            Ok(value) if (0.0..=100.0).contains(&value) => Ok(value),
            Ok(_) => Err(format!("{NAME} parameters should sit between [0.0,100.0]")),
            Err(_) => Err(format!("Invalid {NAME} parameters")),
        };
        text.split_ascii_whitespace().map(one).collect::<Result<_, String>>().map(Percentiles)
    }
}

/// Addresses of other servers, to use instead of the announced ones.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct PeerAddresses(BTreeMap<Address, Address>);

impl PeerAddresses {
    /// The address to use for an announced client port, where the overrides name base ports.
    #[must_use]
    pub fn client_port(&self, announced: &Address) -> Address {
        let replaced = self.0.range(..=announced).next_back().and_then(|(base, used)| {
            let offset = announced.port().checked_sub(base.port())?;
            let port = used.port().checked_add(offset)?;
            (base.host() == announced.host() && offset < PEER_PORT_OFFSET)
                .then(|| Address::new(used.host(), port))
        });
        replaced.unwrap_or_else(|| announced.clone())
    }

    /// Maps each announced address to the address to use, both as `host:port`.
    pub fn announced_to_used(&self) -> BTreeMap<String, String> {
        self.0.iter().map(|(announced, used)| (announced.to_string(), used.to_string())).collect()
    }
}

impl fmt::Debug for PeerAddresses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs: Vec<String> = self.0.iter().map(|(from, to)| format!("{from}={to}")).collect();
        f.write_str(&pairs.join(","))
    }
}

impl FromStr for PeerAddresses {
    type Err = String;
    fn from_str(text: &str) -> Result<PeerAddresses, String> {
        let pairs = text.split(',').filter(|pair| !pair.trim().is_empty());
        let pair = |pair: &str| {
            let (announced, used) = pair.split_once('=').ok_or("expected host:port=host:port,…")?;
            let address =
                |text: &str| text.trim().parse().map_err(|error: ParseAddressError| error.to_string());
            Ok((address(announced)?, address(used)?))
        };
        pairs.map(pair).collect::<Result<_, String>>().map(PeerAddresses)
    }
}

/// How a leader makes sure that a read is current.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum ReadMode {
    /// `Quorum` on a platform that is known to freeze clocks, otherwise `Lease`.
    Auto,
    /// By a lease, which the followers' replies to heartbeats extend.
    Lease,
    /// By a round trip to a majority, once per batch of reads.
    Quorum,
}

/// How current the data of a read on a follower must be.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum FollowerReads {
    /// Current while a leader answers; otherwise within `stale-read-limit-ms`.
    Fresh,
    /// Current, or the read fails.
    Linearizable,
    /// Within `stale-read-limit-ms`, without a round trip to the leader.
    Local,
}

/// Which clients may use DEBUG.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum)]
pub enum DebugCommand {
    /// No client.
    No,
    /// Clients on this machine.
    #[default]
    Local,
    /// All clients.
    Yes,
}

impl DebugCommand {
    /// Whether a client may use DEBUG. `is_local` says that it runs on this machine.
    pub fn allows(self, is_local: bool) -> bool {
        match self {
            DebugCommand::No => false,
            DebugCommand::Local => is_local,
            DebugCommand::Yes => true,
        }
    }
}

impl FromStr for DebugCommand {
    type Err = String;
    fn from_str(text: &str) -> Result<DebugCommand, String> {
        variant(text)
    }
}

/// The mode of the cluster that the seeds create by themselves.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Bootstrap {
    /// They create none.
    Off,
    /// A Redis Cluster.
    Cluster,
    /// One plain Redis with replicas.
    Standalone,
}

impl FromStr for Bootstrap {
    type Err = String;
    fn from_str(text: &str) -> Result<Bootstrap, String> {
        variant(text)
    }
}

/// Format of log lines.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum LogFormat {
    /// One line of text for people.
    Human,
    /// One JSON object per line.
    Json,
}

impl FromStr for ReadMode {
    type Err = String;
    fn from_str(text: &str) -> Result<ReadMode, String> {
        variant(text)
    }
}

impl FromStr for FollowerReads {
    type Err = String;
    fn from_str(text: &str) -> Result<FollowerReads, String> {
        variant(text)
    }
}

impl FromStr for LogFormat {
    type Err = String;
    fn from_str(text: &str) -> Result<LogFormat, String> {
        variant(text)
    }
}

fn variant<T: ValueEnum>(text: &str) -> Result<T, String> {
    T::from_str(text, false).map_err(|_| {
        let names: Vec<String> = T::value_variants()
            .iter()
            .filter_map(|v| Some(format!("`{}`", v.to_possible_value()?.get_name())))
            .collect();
        format!("expected {}", names.join(" or "))
    })
}

/// Types whose `Debug` is the text of CONFIG GET.
macro_rules! shown_as_debug {
    ($($type:ty),*) => {$(
        impl Value for $type {
            fn shown(&self) -> Vec<u8> {
                format!("{self:?}").into_bytes()
            }
        }
    )*};
}

shown_as_debug!(Percentiles, PeerAddresses);

/// Types with a list of possible values.
macro_rules! shown_by_name {
    ($($type:ty),*) => {$(
        impl Value for $type {
            fn shown(&self) -> Vec<u8> {
                self.to_possible_value().map_or_else(Vec::new, |value| value.get_name().into())
            }
        }
    )*};
}

shown_by_name!(Bootstrap, ReadMode, FollowerReads, DebugCommand, LogFormat);

impl Value for PathBuf {
    fn shown(&self) -> Vec<u8> {
        self.display().to_string().into_bytes()
    }
}

impl Value for HttpPort {
    fn shown(&self) -> Vec<u8> {
        self.0.map_or_else(Vec::new, |port| port.to_string().into_bytes())
    }
}

impl Value for OwnBind {
    fn shown(&self) -> Vec<u8> {
        self.0.map_or_else(Vec::new, |address| address.to_string().into_bytes())
    }
}

impl Value for SentinelPort {
    fn shown(&self) -> Vec<u8> {
        self.0.unwrap_or(SentinelPort::DEFAULT).to_string().into_bytes()
    }
}

/// `bootstrap-durability`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct BootstrapDurability(pub Durability);

impl FromStr for BootstrapDurability {
    type Err = <Durability as FromStr>::Err;
    fn from_str(text: &str) -> Result<BootstrapDurability, Self::Err> {
        text.parse().map(BootstrapDurability)
    }
}

impl fmt::Debug for BootstrapDurability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl Value for BootstrapDurability {
    fn shown(&self) -> Vec<u8> {
        self.0.to_string().into_bytes()
    }
}
