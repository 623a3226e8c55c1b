//! The part of the console that needs the password: names and addresses of clients, and slow commands, cut off after the first key.
//!
//! Values never leave this module: of a slow command only its name and its first key are taken.

pub(crate) mod keys;

use crate::details::keys::Keys;
use kvorum_frontend::{Activity, ClientSnapshot, LEAST_LEAK, PortStatus, Suspect, lookup_command};
use kvorum_keyspace::Command;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Most characters shown of a name or key.
const SHOWN: usize = 80;

/// Most groups of clients, and most groups of slow commands, of one answer.
const GROUPS: usize = 50;

/// Slow commands, clients and keys of one server, or of all.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Details {
    /// Slow commands, the slowest first.
    pub(crate) slow: Vec<Slow>,
    /// Clients, those that leak connections and those with the most connections first.
    pub(crate) clients: Vec<ClientGroup>,
    /// Big and hot keys.
    #[serde(default)]
    pub(crate) keys: Keys,
    /// Calls of unknown commands, by name.
    #[serde(default)]
    pub(crate) unknown_commands: BTreeMap<String, u64>,
}

/// Slow commands of one client on keys that differ only in their numbers.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Slow {
    /// Name of the command, in upper case.
    pub(crate) command: String,
    /// First key of the slowest of them, shortened; empty for a command without keys.
    pub(crate) key: String,
    /// Name of the client; empty when it has none.
    pub(crate) client: String,
    /// Address of the client, without its port.
    pub(crate) address: String,
    /// The real address of the proxy that has claimed `address`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) proxy: Option<IpAddr>,
    /// Number of commands.
    pub(crate) count: u64,
    /// Time that the slowest took, in milliseconds.
    pub(crate) worst_ms: f64,
    /// When the last one ended, in milliseconds since the Unix epoch.
    pub(crate) last_ms: u64,
}

/// Connections with the same client name, address and proxy.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ClientGroup {
    /// Name of the client; empty when it has none.
    pub(crate) name: String,
    /// Its address, without the port.
    pub(crate) address: String,
    /// The real address of the proxy that has claimed `address`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) proxy: Option<IpAddr>,
    /// Number of connections.
    pub(crate) connections: u64,
    /// Connections that are [unused](Activity::Unused).
    pub(crate) unused: u64,
    /// Commands per second since they connected.
    pub(crate) commands_per_second: f64,
    /// Whether connections are opened and not used again and again.
    pub(crate) leaks: bool,
}

/// A text that a client chose, shortened and without control characters.
pub(crate) fn shown(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let mut letters = text.chars().map(|letter| if letter.is_control() { '\u{fffd}' } else { letter });
    let mut shown: String = letters.by_ref().take(SHOWN).collect();
    if letters.next().is_some() {
        shown.push('…');
    }
    shown
}

/// Name and first key of a command.
fn name_and_key(args: &[Vec<u8>]) -> (String, String) {
    let words: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
    let row = words.first().and_then(|name| lookup_command(name)).and_then(|row| row.resolve(&words).ok());
    let Some(row) = row else { return (String::new(), String::new()) };
    let key = first_key(row, &words).map_or_else(String::new, shown);
    (row.name.to_uppercase().replace('|', " "), key)
}

fn first_key<'a>(row: &Command, words: &[&'a [u8]]) -> Option<&'a [u8]> {
    let index = row.keys.iter().find_map(|keys| keys.find(words).next())?;
    words.get(index).copied()
}

/// The key without its numbers, so that `user:1` and `user:2` are the same.
fn pattern(key: &str) -> String {
    let mut pattern = String::new();
    for letter in key.chars() {
        match letter {
            '0'..='9' if pattern.ends_with('0') => {}
            '0'..='9' => pattern.push('0'),
            other => pattern.push(other),
        }
    }
    pattern
}

/// Clients of these ports, and their slow commands after a time.
pub(crate) fn of_ports<'a>(ports: impl Iterator<Item = &'a PortStatus>, after_ms: u64) -> Details {
    let mut details = Details::default();
    for port in ports {
        details.add(Details {
            slow: slow_commands(port, after_ms),
            clients: groups_of_port(port),
            unknown_commands: port.unknown_commands(),
            ..Details::default()
        });
    }
    details
}

impl Details {
    /// Adds those of others.
    pub(crate) fn add(&mut self, others: Details) {
        self.keys.add(others.keys);
        for (name, calls) in others.unknown_commands {
            *self.unknown_commands.entry(shown(name.as_bytes())).or_default() += calls;
        }
        for other in others.slow {
            let is_same = |known: &&mut Slow| {
                (&known.command, pattern(&known.key), &known.client, &known.address, known.proxy)
                    == (&other.command, pattern(&other.key), &other.client, &other.address, other.proxy)
            };
            match self.slow.iter_mut().find(is_same) {
                Some(known) => known.add(other),
                None => self.slow.push(other),
            }
        }
        for other in others.clients {
            let is_same = |known: &&mut ClientGroup| {
                (&known.name, &known.address, known.proxy) == (&other.name, &other.address, other.proxy)
            };
            match self.clients.iter_mut().find(is_same) {
                Some(known) => {
                    known.connections += other.connections;
                    known.unused += other.unused;
                    known.commands_per_second += other.commands_per_second;
                    known.leaks |= other.leaks;
                }
                None => self.clients.push(other),
            }
        }
        self.slow.sort_by(|one, other| other.worst_ms.total_cmp(&one.worst_ms));
        self.slow.truncate(GROUPS);
        keep_largest(&mut self.clients);
    }
}

impl Slow {
    fn add(&mut self, other: Slow) {
        let (count, last_ms) = (self.count + other.count, self.last_ms.max(other.last_ms));
        if other.worst_ms > self.worst_ms {
            *self = other;
        }
        (self.count, self.last_ms) = (count, last_ms);
    }
}

/// The slow commands of a port after a time, each by itself.
pub(crate) fn slow_commands(port: &PortStatus, after_ms: u64) -> Vec<Slow> {
    let entries = port.slowlog().into_iter().filter(|entry| entry.at_s * 1000 > after_ms);
    let slow = entries.filter_map(|entry| {
        let (command, key) = name_and_key(&entry.args);
        (!command.is_empty()).then(|| Slow {
            command,
            key,
            client: shown(&entry.name),
            address: entry.peer.ip().to_canonical().to_string(),
            proxy: entry.proxy.map(|proxy| proxy.to_canonical()),
            count: 1,
            worst_ms: entry.took.as_micros() as f64 / 1000.0,
            last_ms: entry.at_s * 1000,
        })
    });
    slow.collect()
}

/// The clients of proxies, whose connection limits are unknown here.
pub(crate) fn of_proxies(clients: Vec<ClientSnapshot>) -> Details {
    let mut clients = groups(clients, |suspect| suspect.leaks(None, false));
    // Adding details takes quadratic time.
    keep_largest(&mut clients);
    Details { clients, ..Details::default() }
}

fn keep_largest(groups: &mut Vec<ClientGroup>) {
    groups.sort_by_key(|group| (!group.leaks, std::cmp::Reverse(group.connections)));
    groups.truncate(GROUPS);
}

fn groups_of_port(port: &PortStatus) -> Vec<ClientGroup> {
    groups(port.clients(), |suspect| suspect.leaks(Some(port.max_connections()), port.is_sentinel()))
}

fn groups(clients: Vec<ClientSnapshot>, leaks: impl Fn(Suspect) -> bool) -> Vec<ClientGroup> {
    let mut groups: BTreeMap<_, (ClientGroup, Suspect)> = BTreeMap::new();
    for client in clients {
        let proxy = client.proxy.map(|proxy| proxy.to_canonical());
        let (group, suspect) =
            groups.entry((client.name, client.peer.ip().to_canonical(), proxy)).or_default();
        group.connections += 1;
        group.unused += u64::from(client.activity == Activity::Unused);
        group.commands_per_second += client.commands as f64 / client.age.as_secs_f64().max(1.0);
        suspect.add(client.activity, client.age);
    }
    let groups = groups.into_iter().map(|((name, address, proxy), (group, suspect))| ClientGroup {
        name: shown(&name),
        address: address.to_string(),
        proxy,
        leaks: leaks(suspect),
        ..group
    });
    groups.collect()
}

/// Whether a client of this port seems to leak connections.
pub(crate) fn has_leak(port: &PortStatus) -> bool {
    port.connections() >= LEAST_LEAK && groups_of_port(port).iter().any(|group| group.leaks)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<Vec<u8>> {
        text.split(' ').map(|word| word.as_bytes().to_vec()).collect()
    }

    #[test]
    fn a_slow_command_is_cut_off_after_its_first_key() {
        for (line, command, key) in [
            ("set user:1 secret", "SET", "user:1"),
            ("MSET a secret b secret", "MSET", "a"),
            ("hset h field secret", "HSET", "h"),
            ("config set requirepass secret", "CONFIG SET", ""),
            ("keys secret*", "KEYS", ""),
            ("object encoding k", "OBJECT ENCODING", "k"),
            ("echo secret", "ECHO", ""),
            ("nosuch secret", "", ""),
        ] {
            assert_eq!(name_and_key(&words(line)), (command.to_owned(), key.to_owned()), "{line}");
        }
    }

    #[test]
    fn texts_of_clients_are_short_and_have_no_control_characters() {
        assert_eq!(shown(b"a\x1b[31m\nb\xff"), "a\u{fffd}[31m\u{fffd}b\u{fffd}");
        assert_eq!(shown(&[b'x'; 500]).chars().count(), SHOWN + 1);
    }

    #[test]
    fn commands_on_keys_that_differ_in_numbers_are_one_group() {
        let slow = |key: &str, worst_ms| Slow {
            command: "GET".to_owned(),
            key: key.to_owned(),
            client: "web".to_owned(),
            address: "10.0.0.1".to_owned(),
            proxy: None,
            count: 1,
            worst_ms,
            last_ms: worst_ms as u64,
        };
        let mut details = Details::default();
        for slow in [slow("user:17:name", 2.0), slow("user:8:name", 9.0), slow("cart:1", 1.0)] {
            details.add(Details { slow: vec![slow], ..Details::default() });
        }
        assert_eq!(details.slow.len(), 2);
        assert_eq!((details.slow[0].key.as_str(), details.slow[0].count), ("user:8:name", 2));
    }
}
