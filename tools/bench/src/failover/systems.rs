//! The systems under test: Kvorum, a Redis Cluster, and a Redis with replicas and Sentinels. Each server has its own network namespace.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use kvorum_testkit::client::Client;
use kvorum_testkit::client::slots::SLOTS;
use kvorum_testkit::redis::replicated::{MASTERS, Redises};
use kvorum_testkit::{Cluster, Fault, Nemesis, Network, Shape};

use crate::harness::workload::{Subject, Values};

/// Ranges of slots, both ends included.
pub(super) type Slots = Vec<(u16, u16)>;

/// A system under test.
pub(super) enum System {
    Kvorum(Box<Cluster>),
    RedisCluster(Redises),
    /// With its name in the table.
    Sentinel(Redises, &'static str),
}

/// A fault of the leader of a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub(super) enum Harm {
    /// kill -9
    Kill,
    /// SIGSTOP
    Pause,
    /// The network between it and the other servers is cut; clients still reach it
    Cut,
    /// It is asked to transfer the leadership
    Handover,
}

impl System {
    pub(super) async fn kvorum(program: &Path, durability: &'static str, megabytes: u32) -> Result<System> {
        let shape = Shape { durability, network: Network::Namespaces, ..Shape::default() };
        let cluster = Cluster::start_program(program, shape).await?;
        if megabytes > 0 {
            let ballast = Values { name: "10 KB", prefix: "ballast:", bytes: 10_000 };
            Subject::ours("Kvorum", &cluster)?.load(ballast, 100 * megabytes).await?;
        }
        Ok(System::Kvorum(Box::new(cluster)))
    }

    pub(super) fn redis_cluster() -> Result<System> {
        Ok(System::RedisCluster(Redises::cluster(true, &[])?))
    }

    pub(super) fn sentinel() -> Result<System> {
        Ok(System::Sentinel(Redises::sentinel(&[])?, "Redis Sentinel"))
    }

    /// Its master refuses writes when no replica has answered for a second, which is the safest that Redis can be set to.
    pub(super) fn guarded_sentinel() -> Result<System> {
        let settings = ["--min-replicas-to-write", "1", "--min-replicas-max-lag", "1"];
        Ok(System::Sentinel(Redises::sentinel(&settings)?, "Redis Sentinel, min-replicas-to-write 1"))
    }

    pub(super) fn name(&self) -> &'static str {
        match self {
            System::Kvorum(_) => "Kvorum",
            System::RedisCluster(_) => "Redis Cluster",
            System::Sentinel(_, name) => name,
        }
    }

    pub(super) fn client(&self) -> Client {
        match self {
            System::Kvorum(cluster) => cluster.client(),
            System::RedisCluster(redises) => redises.map().client(),
            System::Sentinel(redises, _) => {
                redises.map().client().with_sentinels(redises.sentinel_addrs(), "mymaster")
            }
        }
    }

    /// The slots of each shard; they never move.
    pub(super) async fn shards(&self) -> Result<Vec<Slots>> {
        match self {
            System::Kvorum(cluster) => {
                let mut shards = Vec::new();
                for shard in 0..cluster.shape().shards {
                    shards.push(cluster.slots_of(shard).await?);
                }
                Ok(shards)
            }
            System::RedisCluster(_) => {
                // Rounds as `redis-cli --cluster create` does.
                let masters = usize::from(MASTERS);
                let end = |n: usize| (2 * n * usize::from(SLOTS) + masters) / (2 * masters);
                Ok((0..masters).map(|n| vec![(end(n) as u16, end(n + 1) as u16 - 1)]).collect())
            }
            System::Sentinel(..) => Ok(vec![vec![(0, SLOTS - 1)]]),
        }
    }

    /// The server that leads a shard, and all shards that it leads.
    pub(super) async fn leader(&self, shard: usize) -> Result<(u16, Vec<usize>)> {
        let shards = self.shards().await?.len();
        let mut leaders = Vec::new();
        for shard in 0..shards {
            leaders.push(match self {
                System::Kvorum(cluster) => cluster.server_of(&cluster.leader(shard as u16).await?),
                System::RedisCluster(redises) => redises.owner(self.shards().await?[shard][0].0)?,
                System::Sentinel(redises, _) => redises.master()?,
            });
        }
        let leader = leaders[shard];
        Ok((leader, (0..shards).filter(|&shard| leaders[shard] == leader).collect()))
    }

    /// Causes a fault of a server, or asks it to transfer the leadership of a shard.
    pub(super) fn harm(&mut self, harm: Harm, server: u16, shard: usize) -> Result<()> {
        let bed: &mut dyn Nemesis = match self {
            System::Kvorum(cluster) => cluster.as_mut(),
            System::RedisCluster(redises) | System::Sentinel(redises, _) => redises,
        };
        let fault = match harm {
            Harm::Kill => Fault::Kill(server),
            Harm::Pause => Fault::Freeze(server),
            Harm::Cut => Fault::split(bed.map(), &[server]),
            Harm::Handover => return self.transfer_leadership(server, shard),
        };
        bed.inflict(&fault)
    }

    fn transfer_leadership(&self, server: u16, shard: usize) -> Result<()> {
        match self {
            System::Kvorum(cluster) => cluster.handover(shard as u16),
            System::RedisCluster(redises) => {
                redises.ask(redises.replica_of(server)?, &["CLUSTER", "FAILOVER"]).map(drop)
            }
            System::Sentinel(redises, _) => {
                redises.ask_sentinel(1, &["SENTINEL", "FAILOVER", "mymaster"]).map(drop)
            }
        }
    }

    /// Time from `since` until a server other than the victim led each of these shards, from the failover timeline of another server. Only
    /// Kvorum has such a timeline.
    pub(super) fn elected(
        &self,
        victim: u16,
        shards: &[usize],
        since: SystemTime,
    ) -> Result<Option<Duration>> {
        let System::Kvorum(cluster) = self else { return Ok(None) };
        let witness = cluster.numbers().find(|number| *number != victim).context("no server is left")?;
        let since_ms = since.duration_since(UNIX_EPOCH)?.as_millis();
        let since_ms = u64::try_from(since_ms)?;
        last_elected(&cluster.events_of(witness)?, shards, since_ms)
            .map(|at_ms| Some(Duration::from_millis(at_ms - since_ms)))
    }

    /// Ends all faults and waits until the system is as before, except that leaders may have changed.
    pub(super) async fn heal(&mut self) -> Result<()> {
        match self {
            System::Kvorum(cluster) => {
                cluster.heal()?;
                cluster.ready().await?;
                cluster.caught_up().await
            }
            System::RedisCluster(redises) | System::Sentinel(redises, _) => {
                redises.heal()?;
                redises.settle()
            }
        }
    }
}

/// The time when the last of these shards got a new leader after `since_ms`, in a timeline of events.
fn last_elected(events: &serde_json::Value, shards: &[usize], since_ms: u64) -> Result<u64> {
    let events = events.as_array().context("a timeline is an array")?;
    let elected = |shard: &usize| {
        events
            .iter()
            .filter(|event| event["event"] == "+switch-master" && event["shard"] == *shard)
            .filter_map(|event| event["at_ms"].as_u64())
            .find(|at_ms| *at_ms >= since_ms)
            .with_context(|| format!("nobody was elected for shard {shard}"))
    };
    let elected: Vec<u64> = shards.iter().map(elected).collect::<Result<_>>()?;
    elected.into_iter().max().context("no shard")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_first_election_of_the_shards_counts() {
        let event = |at_ms: u64, shard: u64, event: &str| serde_json::json!({"at_ms": at_ms, "shard": shard, "event": event});
        let events = serde_json::json!([
            event(900, 0, "+switch-master"),
            event(1100, 0, "+sdown"),
            event(1400, 0, "+switch-master"),
            event(1500, 2, "+switch-master"),
            event(1900, 0, "+switch-master"),
        ]);
        assert_eq!(last_elected(&events, &[0], 1000).unwrap(), 1400);
        assert_eq!(last_elected(&events, &[0, 2], 1000).unwrap(), 1500);
        assert!(last_elected(&events, &[0, 1], 1000).is_err());
    }
}
