//! The address of a port: a host and a port number.
//!
//! It is written `host:port`, with an IPv6 address in brackets (`[::1]:7198`), as in a URI. Servers announce addresses in
//! this form, and operators read them. Redis's clients get IPv6 addresses without brackets in `MOVED`, CLUSTER NODES and
//! INFO (`::1:7100`), and split them at the last colon. Parsing accepts both forms, so an operator may copy an address from
//! wherever it is shown.

use serde::{Deserialize, Serialize};
use std::{fmt, net::Ipv6Addr, str::FromStr};

/// The address of a port: a host name or IP address, and the port number.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Address {
    host: String,
    port: u16,
}

/// A text that is not an [`Address`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid address {0:?}: expected host:port")]
pub struct ParseAddressError(pub String);

impl Address {
    /// The address of a port. `host` must be a [valid host](is_host).
    pub fn new(host: impl Into<String>, port: u16) -> Address {
        Address { host: host.into(), port }
    }

    /// The host; an IPv6 address has no brackets here.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The port's number.
    pub fn port(&self) -> u16 {
        self.port
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Address { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

impl FromStr for Address {
    type Err = ParseAddressError;
    fn from_str(text: &str) -> Result<Address, ParseAddressError> {
        let parts = || {
            let (host, port) = text.rsplit_once(':')?;
            let host = match host.strip_prefix('[') {
                Some(rest) => rest.strip_suffix(']').filter(|host| host.contains(':'))?,
                None => host,
            };
            let port = port.parse().ok().filter(|port| *port > 0)?;
            is_host(host).then(|| Address::new(host, port))
        };
        parts().ok_or_else(|| ParseAddressError(text.to_owned()))
    }
}

impl TryFrom<String> for Address {
    type Error = ParseAddressError;
    fn try_from(text: String) -> Result<Address, ParseAddressError> {
        text.parse()
    }
}

impl From<Address> for String {
    fn from(address: Address) -> String {
        address.to_string()
    }
}

/// Whether this is a host name, an IPv4 address, or an IPv6 address without brackets.
pub fn is_host(text: &str) -> bool {
    if text.contains(':') {
        return text.parse::<Ipv6Addr>().is_ok();
    }
    let of_a_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    (1..=253).contains(&text.len()) && text.chars().all(of_a_name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ipv6_address_is_written_in_brackets() {
        assert_eq!(Address::new("::1", 7198).to_string(), "[::1]:7198");
        assert_eq!(Address::new("10.0.0.1", 7198).to_string(), "10.0.0.1:7198");
        assert_eq!(Address::new("server-1.example", 7198).to_string(), "server-1.example:7198");
    }

    #[test]
    fn an_address_is_split_at_its_last_colon_with_brackets_or_without() {
        for (text, host, port) in [
            ("[::1]:7198", "::1", 7198),
            ("::1:7198", "::1", 7198),
            ("2001:db8::7:1:7198", "2001:db8::7:1", 7198),
            ("localhost:65535", "localhost", 65535),
            ("inner_2:1", "inner_2", 1),
            ("127.0.0.1:7100", "127.0.0.1", 7100),
        ] {
            let address: Address = text.parse().unwrap();
            assert_eq!(address, Address::new(host, port));
            assert_eq!(address.to_string().parse(), Ok(address));
        }
    }

    #[test]
    fn a_host_without_a_port_and_a_port_without_a_host_are_refused() {
        let ports = ["", "7198", "host", ":1", "host:", "host:0", "host:65536", "host:+1x"];
        let hosts = ["a b:1", "a:b:1", "[host]:1", "[::1:1", "::1]:1", "é:1", "a/b:1", "a@b:1"];
        for text in ports.into_iter().chain(hosts) {
            assert_eq!(text.parse::<Address>(), Err(ParseAddressError(text.to_owned())));
        }
    }
}
