//! The values of `endpoint-order`, `endpoint-topology`, `endpoint-announce` and `tiebreaker-address`.

use super::live::one_of;
use super::tls::words;
use kvorum_cluster::{Address, Mode, ParseAddressError};
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

/// Whether a connection's commands take effect in order across shards.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EndpointOrder {
    /// Like `Strict` from level 5. Before that, only commands that can wake another client wait, because the others
    /// would need a round trip for each change of shard.
    StrictFromLevel5,
    /// They do.
    Strict,
    /// Order holds only within a slot.
    Slot,
}

impl EndpointOrder {
    /// The inverse of `order as u8`.
    #[inline]
    pub(super) fn from_discriminant(number: u8) -> EndpointOrder {
        [EndpointOrder::StrictFromLevel5, EndpointOrder::Strict, EndpointOrder::Slot][usize::from(number)]
    }
}

impl FromStr for EndpointOrder {
    type Err = String;

    fn from_str(text: &str) -> Result<EndpointOrder, String> {
        // The Compose file of version 0.4 passes its default.
        if text.eq_ignore_ascii_case("signals") {
            return Ok(EndpointOrder::StrictFromLevel5);
        }
        Ok([EndpointOrder::Strict, EndpointOrder::Slot][one_of(&["strict", "slot"], text)?])
    }
}

impl fmt::Display for EndpointOrder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == EndpointOrder::Slot { "slot" } else { "strict" })
    }
}

words! {
    /// Which CLUSTER subcommands the endpoint answers.
    EndpointTopology {
        /// Depends on the cluster's mode.
        Auto = "auto",
        /// None, like a standalone Redis.
        None = "none",
        /// SLOTS, INFO, MYID and KEYSLOT.
        Slots = "slots",
        /// Also NODES and SHARDS.
        Full = "full",
    }
}

impl EndpointTopology {
    /// The effective value in a cluster with this mode; never `Auto`.
    #[must_use]
    pub fn in_mode(self, mode: Mode) -> EndpointTopology {
        match (self, mode) {
            (EndpointTopology::Auto, Mode::Standalone) => EndpointTopology::None,
            (EndpointTopology::Auto, Mode::Cluster) => EndpointTopology::Slots,
            (explicit, _) => explicit,
        }
    }
}

/// An address at which clients reach the endpoint, if it is set.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EndpointAnnounce(pub Option<Address>);

impl FromStr for EndpointAnnounce {
    type Err = String;
    fn from_str(text: &str) -> Result<EndpointAnnounce, String> {
        if text.is_empty() {
            return Ok(EndpointAnnounce(None));
        }
        let address: Address = text.parse().map_err(|error: ParseAddressError| error.to_string())?;
        if address.host().parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()) {
            return Err(format!("{text} is a wildcard address; clients cannot connect to it"));
        }
        Ok(EndpointAnnounce(Some(address)))
    }
}

impl fmt::Display for EndpointAnnounce {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.as_ref().map_or(Ok(()), |address| address.fmt(f))
    }
}
