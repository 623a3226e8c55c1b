//! The addresses of the servers of a cluster under test, and their view of the cluster over their client ports.
//!
//! The map works for servers in processes, network namespaces and containers. Server *n* (from 1) serves shard *s* on the port
//! `base + 100 * (n - 1) + s`. Each server has its own host, or all share one.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::client::connection::Connection;
use crate::client::slots::{SLOTS, key_in};
use crate::client::{Client, SlotRange, cluster_slots};
use crate::wait;

/// Distance between the base ports of two servers.
pub const PORTS_PER_SERVER: u16 = 100;
const PEER_PORT: u16 = 98;

/// The addresses of a cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Map {
    hosts: Vec<String>,
    shards: u16,
    standalone: bool,
    base: u16,
}

impl Map {
    /// A map with one server for each of `hosts`; the first server has base port `base`.
    pub fn new(hosts: Vec<String>, shards: u16, standalone: bool, base: u16) -> Map {
        Map { hosts, shards, standalone, base }
    }

    /// The numbers of all servers.
    pub fn numbers(&self) -> std::ops::RangeInclusive<u16> {
        1..=u16::try_from(self.hosts.len()).expect("a test has few servers")
    }

    /// Number of shards.
    pub fn shards(&self) -> u16 {
        self.shards
    }

    /// The host of a server.
    pub fn host(&self, number: u16) -> &str {
        &self.hosts[usize::from(number) - 1]
    }

    /// The first client port of a server.
    pub fn base_port(&self, number: u16) -> u16 {
        self.base + PORTS_PER_SERVER * (number - 1)
    }

    /// `host:port` of the peer port of a server.
    pub fn peer_addr(&self, number: u16) -> String {
        join(self.host(number), self.base_port(number) + PEER_PORT)
    }

    /// `host:port` at which a server serves a shard.
    pub fn addr(&self, number: u16, shard: u16) -> String {
        join(self.host(number), self.base_port(number) + shard)
    }

    /// Every client address of a server.
    pub fn addrs_of(&self, number: u16) -> Vec<String> {
        (0..self.shards).map(|shard| self.addr(number, shard)).collect()
    }

    /// Every client address.
    pub fn addrs(&self) -> Vec<String> {
        self.numbers().flat_map(|number| self.addrs_of(number)).collect()
    }

    /// The number of the server at a client address.
    ///
    /// # Panics
    /// When the address does not belong to this cluster.
    pub fn server_of(&self, addr: &str) -> u16 {
        let number = port_of(addr).checked_sub(self.base).map(|offset| 1 + offset / PORTS_PER_SERVER);
        number.filter(|n| self.numbers().contains(n)).expect("an address of this cluster")
    }

    /// The shard that is served at a client address.
    pub fn shard_of(&self, addr: &str) -> u16 {
        (port_of(addr) - self.base) % PORTS_PER_SERVER
    }

    /// A client that may connect to any server first.
    pub fn client(&self) -> Client {
        Client::new(self.addrs())
    }

    /// A connection to a server's port of a shard.
    ///
    /// # Errors
    /// An error of the operating system.
    pub async fn connect(&self, number: u16, shard: u16) -> Result<Connection> {
        let addr = self.addr(number, shard);
        Connection::open(&addr).await.with_context(|| format!("connecting to {addr}"))
    }

    /// `host:port` of the leader of a shard. All servers in `asked` must agree on it, and it must be one of them.
    ///
    /// # Errors
    /// When they do not agree, or a server does not answer.
    pub async fn leader(&self, asked: &[u16], shard: u16) -> Result<String> {
        let mut leaders = Vec::new();
        for &number in asked {
            let mut connection = self.connect(number, shard).await?;
            if self.standalone {
                let info = connection.call_within(Duration::from_secs(5), &["INFO", "replication"]).await?;
                if info.text().is_some_and(|text| text.contains("role:master")) {
                    leaders.push(self.addr(number, 0));
                }
                continue;
            }
            let ranges = cluster_slots(&mut connection).await?;
            let covered: u32 = ranges.iter().map(|r| u32::from(r.last) - u32::from(r.first) + 1).sum();
            ensure!(covered == u32::from(SLOTS), "server {number} knows leaders of {covered} slots");
            let range = ranges.iter().find(|range| self.shard_of(&range.leader) == shard);
            leaders.push(range.with_context(|| format!("shard {shard} has no slots"))?.leader.clone());
        }
        let leader = leaders.first().with_context(|| format!("shard {shard} has no leader"))?.clone();
        ensure!(leaders.iter().all(|l| *l == leader), "shard {shard}: the servers disagree: {leaders:?}");
        ensure!(asked.contains(&self.server_of(&leader)), "{leader} does not run");
        Ok(leader)
    }

    /// The ranges of slots, according to the first server in `asked`; in standalone mode one range of all slots.
    ///
    /// # Errors
    /// When the server does not answer.
    pub async fn ranges(&self, asked: &[u16]) -> Result<Vec<SlotRange>> {
        if self.standalone {
            let leader = self.leader(asked, 0).await?;
            let followers = self.addrs().into_iter().filter(|addr| *addr != leader).collect();
            return Ok(vec![SlotRange { first: 0, last: SLOTS - 1, leader, followers }]);
        }
        let number = *asked.first().context("no server runs")?;
        Ok(cluster_slots(&mut self.connect(number, 0).await?).await?)
    }

    /// The ranges of slots of a shard.
    ///
    /// # Errors
    /// When no server answers.
    pub async fn slots_of(&self, asked: &[u16], shard: u16) -> Result<Vec<(u16, u16)>> {
        let ranges = self.ranges(asked).await?;
        Ok(ranges.iter().filter(|r| self.shard_of(&r.leader) == shard).map(|r| (r.first, r.last)).collect())
    }

    /// Checks that every shard has a leader that serves, and that all servers in `asked` agree on each leader.
    ///
    /// # Errors
    /// With the missing condition.
    pub async fn serves(&self, asked: &[u16]) -> Result<()> {
        for shard in 0..self.shards {
            let leader = self.leader(asked, shard).await?;
            let slots = self.slots_of(asked, shard).await?;
            let key =
                key_in("ready", 0, |slot| slots.iter().any(|&(first, last)| (first..=last).contains(&slot)));
            let mut connection = Connection::open(&leader).await?;
            let reply = connection.call_within(Duration::from_secs(2), &["GET", &key]).await?;
            ensure!(reply.error().is_none(), "{leader} answers {reply}");
            if self.standalone {
                // During an election, the last or the preferred leader calls itself master. It answers the read even if it loses.
                let info = connection.call_within(Duration::from_secs(5), &["INFO", "raft"]).await?;
                ensure!(
                    info.text().is_some_and(|text| text.contains("raft_role:leader")),
                    "{leader} is not elected"
                );
            }
        }
        Ok(())
    }

    /// Waits until the whole cluster serves.
    ///
    /// # Errors
    /// After [`wait::TIMEOUT`], with the last missing condition.
    pub async fn ready(&self) -> Result<()> {
        let everyone: Vec<u16> = self.numbers().collect();
        wait::until("the cluster serves", async || self.serves(&everyone).await).await
    }

    /// Checks the output of `kvorum cluster status --json`: every replica of every shard runs and has applied as much as its
    /// leader. While clients write, followers are always a little behind; see [`has_applied`](Self::has_applied).
    ///
    /// # Errors
    /// With the missing condition.
    pub fn level(&self, status: &serde_json::Value) -> Result<()> {
        self.has_applied(status, &self.applied(status)?)
    }

    /// How much has been applied in each shard, by the replica that has applied most.
    ///
    /// # Errors
    /// When a shard is missing, or has no leader that answers.
    pub fn applied(&self, status: &serde_json::Value) -> Result<Vec<u64>> {
        let shards = status["shards"].as_array().context("status has no shards")?;
        ensure!(shards.len() == usize::from(self.shards), "{} shards", shards.len());
        let most = |shard: &serde_json::Value| {
            let replicas = shard["replicas"].as_array().context("a shard has no replicas")?;
            let leaders = replicas.iter().filter(|replica| replica["role"] == "leader");
            let answers = leaders.filter(|leader| leader["applied"].is_u64()).count();
            ensure!(answers == 1, "shard {}: {answers} leaders answer", shard["id"]);
            let most = replicas.iter().filter_map(|replica| replica["applied"].as_u64()).max();
            most.context("a leader answers")
        };
        shards.iter().map(most).collect()
    }

    /// Checks that no change of members is under way. A new replica votes as soon as it knows of that. Until its group has completed the change,
    /// the loss of another replica's data can cost the majority.
    ///
    /// # Errors
    /// With the open changes.
    pub fn keeps_members(&self, status: &serde_json::Value) -> Result<()> {
        let to_do = &status["to_do"];
        ensure!(to_do.as_array().is_some_and(Vec::is_empty), "changes of members are under way: {to_do}");
        Ok(())
    }

    /// Checks that every replica runs and has applied at least as much as was [`applied`](Self::applied) in its shard before.
    ///
    /// # Errors
    /// With the missing condition.
    pub fn has_applied(&self, status: &serde_json::Value, before: &[u64]) -> Result<()> {
        // All shards are there, and have leaders that answer.
        self.applied(status)?;
        for (shard, before) in status["shards"].as_array().into_iter().flatten().zip(before) {
            let replicas = shard["replicas"].as_array().context("a shard has no replicas")?;
            let applied: Vec<Option<u64>> = replicas.iter().map(|r| r["applied"].as_u64()).collect();
            let is_level = applied.iter().all(|applied| applied.is_some_and(|applied| applied >= *before));
            ensure!(is_level, "shard {}: applied {applied:?}, and before {before}", shard["id"]);
            let learns = replicas.iter().any(|replica| replica["role"] == "learner");
            ensure!(!learns, "shard {}: a replica is still a learner", shard["id"]);
        }
        Ok(())
    }
}

/// `host:port`, with brackets around an IPv6 address.
pub fn join(host: &str, port: impl std::fmt::Display) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

fn port_of(addr: &str) -> u16 {
    addr.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).expect("host:port")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_back() {
        let map = Map::new(vec!["10.0.0.1".to_owned(), "10.0.0.2".to_owned()], 3, false, 7100);
        assert_eq!(
            (map.addr(2, 1), map.peer_addr(1)),
            ("10.0.0.2:7201".to_owned(), "10.0.0.1:7198".to_owned())
        );
        assert_eq!((map.server_of("anything:7201"), map.shard_of("anything:7201")), (2, 1));
        assert_eq!(map.addrs().len(), 6);
        let map = Map::new(vec!["::1".to_owned()], 1, false, 7100);
        assert_eq!((map.addr(1, 0).as_str(), map.server_of("[::1]:7100")), ("[::1]:7100", 1));
    }

    #[test]
    fn replicas_that_lag_or_do_not_answer_are_not_level() {
        let map = Map::new(vec!["h".to_owned()], 1, false, 7100);
        let status = |a: &str, b: &str| {
            let text = format!(
                r#"{{"shards":[{{"id":0,"replicas":[{{"role":"leader","applied":{a}}},{{"role":"follower","applied":{b}}}]}}]}}"#
            );
            serde_json::from_str(&text).unwrap()
        };
        map.level(&status("7", "7")).unwrap();
        assert!(map.level(&status("7", "6")).is_err());
        assert!(map.has_applied(&status("7", "6"), &[6]).is_ok(), "writes go on");
        assert!(map.has_applied(&status("7", "6"), &[7]).is_err());
        assert!(map.level(&status("7", "null")).is_err());
    }
}
