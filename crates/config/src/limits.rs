//! The values of the settings that limit clients, and their forms as text.

use crate::units::{debug_as_display, parse_bytes};
use ipnet::IpNet;
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

/// The number of connections that may share an address or a name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Quota {
    /// Any number: `0`.
    None,
    /// At most this many.
    Count(u32),
    /// A percentage of `maxclients`: `90%`.
    Percent(u8),
}

impl Quota {
    /// The number of connections that the quota allows out of `maxclients`.
    pub fn of(self, maxclients: u64) -> u64 {
        match self {
            Quota::None => u64::MAX,
            Quota::Count(count) => count.into(),
            Quota::Percent(percent) => (maxclients.saturating_mul(percent.into()) / 100).max(1),
        }
    }
}

impl fmt::Display for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Quota::None => f.write_str("0"),
            Quota::Count(count) => write!(f, "{count}"),
            Quota::Percent(percent) => write!(f, "{percent}%"),
        }
    }
}

impl FromStr for Quota {
    type Err = String;
    fn from_str(text: &str) -> Result<Quota, String> {
        let quota = match text.strip_suffix('%') {
            Some(percent) => {
                percent.parse().ok().filter(|percent| (1..=100).contains(percent)).map(Quota::Percent)
            }
            None => match text.parse() {
                Ok(0) => Some(Quota::None),
                Ok(count) => Some(Quota::Count(count)),
                Err(_) => None,
            },
        };
        quota.ok_or_else(|| {
            "argument must be a number of connections, a percentage from 1% to 100%, or 0".to_owned()
        })
    }
}

/// A list of addresses and networks.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Networks(Vec<IpNet>);

impl Networks {
    /// The loopback addresses of this machine.
    /// The loopback addresses of IPv4 and IPv6.
    pub fn loopback() -> Networks {
        Networks(vec![IpAddr::from([127, 0, 0, 1]).into(), IpAddr::V6(Ipv6Addr::LOCALHOST).into()])
    }

    /// Whether one of the networks contains this address.
    pub fn contain(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.0.iter().any(|network| network.contains(&address))
    }
}

impl fmt::Display for Networks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, network) in self.0.iter().enumerate() {
            let blank = if index == 0 { "" } else { " " };
            if network.prefix_len() == network.max_prefix_len() {
                write!(f, "{blank}{}", network.addr())?;
            } else {
                write!(f, "{blank}{network}")?;
            }
        }
        Ok(())
    }
}

impl FromStr for Networks {
    type Err = String;
    fn from_str(text: &str) -> Result<Networks, String> {
        // `IpNet::from_str` would reject plain addresses, and accept octets with leading zeros.
        let network = |word: &str| match word.split_once('/') {
            Some((address, prefix_len)) => IpNet::new(address.parse().ok()?, prefix_len.parse().ok()?).ok(),
            None => word.parse::<IpAddr>().ok().map(IpNet::from),
        };
        text.split_ascii_whitespace()
            .map(|word| {
                network(word).ok_or_else(|| {
                    format!("argument must be addresses or networks (10.0.0.0/8), not '{word}'")
                })
            })
            .collect::<Result<_, _>>()
            .map(Networks)
    }
}

/// `client-output-buffer-limit`: how many bytes of replies may wait, for each of Redis's classes of clients.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct OutputLimits([OutputLimit; 3]);

/// How many bytes of replies may wait for a client of a class.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct OutputLimit {
    /// The limit at any time; 0 for no limit.
    pub hard_bytes: u64,
    /// The limit for longer than `soft_seconds`; 0 for no limit.
    pub soft_bytes: u64,
    /// See `soft_bytes`.
    pub soft_seconds: u64,
}

const CLASSES: [&str; 3] = ["normal", "slave", "pubsub"];

impl Default for OutputLimits {
    fn default() -> OutputLimits {
        let limit =
            |hard_bytes, soft_bytes, soft_seconds| OutputLimit { hard_bytes, soft_bytes, soft_seconds };
        OutputLimits([limit(0, 0, 0), limit(256 << 20, 64 << 20, 60), limit(32 << 20, 8 << 20, 60)])
    }
}

impl OutputLimits {
    /// The limits of clients without subscriptions.
    pub(crate) fn normal(&self) -> OutputLimit {
        self.0[0]
    }

    /// The limits of subscribers.
    pub(crate) fn pubsub(&self) -> OutputLimit {
        self.0[2]
    }

    /// Changes the classes that `text` names.
    ///
    /// # Errors
    /// Redis's error text when `text` is not valid.
    pub fn with(mut self, text: &str) -> Result<OutputLimits, String> {
        let words: Vec<&str> = text.split(' ').collect();
        if !words.len().is_multiple_of(4) {
            return Err("Wrong number of arguments in buffer limit configuration.".to_owned());
        }
        for words in words.chunks(4) {
            let class = if words[0].eq_ignore_ascii_case("replica") { "slave" } else { words[0] };
            let Some(class) = CLASSES.iter().position(|name| name.eq_ignore_ascii_case(class)) else {
                return Err("Invalid client class specified in buffer limit configuration.".to_owned());
            };
            let limits = (parse_bytes(words[1]), parse_bytes(words[2]), words[3].parse());
            let (Ok(hard_bytes), Ok(soft_bytes), Ok(soft_seconds)) = limits else {
                return Err(
                    "Error in hard, soft or soft_seconds setting in buffer limit configuration.".to_owned()
                );
            };
            self.0[class] = OutputLimit { hard_bytes, soft_bytes, soft_seconds };
        }
        Ok(self)
    }
}

impl fmt::Display for OutputLimits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let classes: Vec<String> = CLASSES
            .iter()
            .zip(&self.0)
            .map(|(name, limit)| {
                format!("{name} {} {} {}", limit.hard_bytes, limit.soft_bytes, limit.soft_seconds)
            })
            .collect();
        f.write_str(&classes.join(" "))
    }
}

impl FromStr for OutputLimits {
    type Err = String;
    fn from_str(text: &str) -> Result<OutputLimits, String> {
        OutputLimits::default().with(text)
    }
}

/// A limit of memory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum MemoryLimit {
    /// A number of bytes; 0 for no limit.
    Bytes(u64),
    /// A percentage of the memory that the server can use.
    Percent(u8),
}

impl MemoryLimit {
    /// The limit; `None` when there is none.
    pub fn bytes(self, usable: impl FnOnce() -> u64) -> Option<u64> {
        match self {
            MemoryLimit::Bytes(0) | MemoryLimit::Percent(0) => None,
            MemoryLimit::Bytes(bytes) => Some(bytes),
            MemoryLimit::Percent(percent) => Some(usable() / 100 * u64::from(percent)),
        }
    }
}

impl fmt::Display for MemoryLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MemoryLimit::Bytes(bytes) => write!(f, "{bytes}"),
            MemoryLimit::Percent(percent) => write!(f, "{percent}%"),
        }
    }
}

impl FromStr for MemoryLimit {
    type Err = String;
    fn from_str(text: &str) -> Result<MemoryLimit, String> {
        let memory = match text.strip_suffix('%') {
            Some(percent) => percent.parse().ok().filter(|percent| *percent <= 100).map(MemoryLimit::Percent),
            None => parse_bytes(text).ok().map(MemoryLimit::Bytes),
        };
        memory.ok_or_else(|| "argument must be a memory or percent value".to_owned())
    }
}

debug_as_display!(Quota, Networks, OutputLimits, MemoryLimit);

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn settings_are_written_as_they_are_read() {
        for text in ["0", "5", "90%", "100%"] {
            assert_eq!(text.parse::<Quota>().unwrap().to_string(), text);
        }
        for text in ["", "-1", "0%", "101%", "x", "5 %"] {
            assert!(text.parse::<Quota>().is_err(), "{text}");
        }
        for text in ["0", "1048576", "5%", "100%"] {
            assert_eq!(text.parse::<MemoryLimit>().unwrap().to_string(), text);
        }
        assert_eq!("1gb".parse(), Ok(MemoryLimit::Bytes(1 << 30)));
        for text in ["", "-1", "101%", "x%", "1 gb"] {
            assert!(text.parse::<MemoryLimit>().is_err(), "{text}");
        }
        for text in ["", "127.0.0.1 ::1", "10.0.0.0/8 2001:db8::/32", "10.1.2.3/8"] {
            assert_eq!(text.parse::<Networks>().unwrap().to_string(), text);
        }
        for text in ["x", "10.0.0.0/33", "::1/129", "010.0.0.0/8", "10.0.0.1,10.0.0.2"] {
            assert!(text.parse::<Networks>().is_err(), "{text}");
        }
        let networks: Networks = "10.0.0.0/8 0.0.0.0/32 ::/0".parse().unwrap();
        assert!(networks.contain(address("10.9.8.7")) && networks.contain(address("2001:db8::1")));
        assert!(!networks.contain(address("11.0.0.1")));
        assert!("0.0.0.0/0".parse::<Networks>().unwrap().contain(address("1.2.3.4")));
    }

    /// The texts are Redis's.
    #[test]
    fn output_limits_are_those_of_redis() {
        let limits = OutputLimits::default();
        assert_eq!(limits.to_string(), "normal 0 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60");
        let changed = limits.with("normal 10mb 5MB 60 replica 1 2 3").unwrap();
        assert_eq!(changed.to_string(), "normal 10485760 5242880 60 slave 1 2 3 pubsub 33554432 8388608 60");
        for (text, error) in [
            ("", "Wrong number of arguments in buffer limit configuration."),
            ("normal 1 2", "Wrong number of arguments in buffer limit configuration."),
            ("master 1 2 3", "Invalid client class specified in buffer limit configuration."),
            ("normal x 2 3", "Error in hard, soft or soft_seconds setting in buffer limit configuration."),
            ("normal 1 2 -1", "Error in hard, soft or soft_seconds setting in buffer limit configuration."),
        ] {
            assert_eq!(limits.with(text), Err(error.to_owned()), "{text}");
        }
    }
}
