//! Tests with whole servers in this process. The data of one replica are corrupted.

use super::Checks;
use crate::shard::testing::{Text, batch};
use crate::{AdminClient, Batch, CreateCluster, Node, NodeConfig, Shard, SubmitError};
use kvorum_cluster::{Durability, FEATURE_LEVEL, Mode, ServerId, ShardId};
use kvorum_keyspace::{Command, lookup};
use kvorum_proto::admin::TopologyNote;
use kvorum_testkit::os::ports::PortBlock;
use std::time::{Duration, Instant};

/// Time-out for everything that these tests wait for.
const TIMEOUT: Duration = Duration::from_secs(30);

struct Cluster {
    nodes: Vec<Node>,
    _dir: tempfile::TempDir,
    _ports: PortBlock,
}

impl Cluster {
    /// Starts a cluster of this many servers with one shard, which has a replica on each.
    async fn start(servers: u16) -> Cluster {
        let ports = PortBlock::take().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let mut nodes = Vec::new();
        for n in 0..servers {
            let mut config =
                NodeConfig::new(dir.path().join(n.to_string()), "127.0.0.1", ports.base() + 100 * n);
            config.wal.segment_bytes = 1 << 20;
            config.wal.reserve_bytes = 4 << 20;
            nodes.push(Node::start(config).await.unwrap());
        }
        let servers: Vec<String> = nodes.iter().map(|node| node.config().peer_addr()).collect();
        let create = CreateCluster {
            replicas: u16::try_from(servers.len()).unwrap(),
            shards: 1,
            mode: Mode::Standalone,
            durability: Durability::QuorumMemory,
            databases: 1,
            servers,
        };
        let mut admin = AdminClient::connect(&create.servers[0], None).await.unwrap();
        admin.create_cluster(&create).await.unwrap();
        Cluster { nodes, _dir: dir, _ports: ports }
    }

    fn replicas(&self) -> Vec<Shard> {
        self.nodes.iter().filter_map(|node| node.shard(ShardId(0))).collect()
    }

    /// Waits for the replica that serves, ignoring `not`.
    async fn leader(&self, not: Option<&Shard>) -> Shard {
        let not = not.map(Shard::replica);
        wait_for("a leader", || {
            self.replicas().into_iter().find(|shard| shard.serves() && Some(shard.replica()) != not)
        })
        .await
    }

    /// Runs a command on the current leader, again and again until it has a reply.
    async fn run(&self, line: &str) -> String {
        let end = Instant::now() + TIMEOUT;
        while Instant::now() < end {
            let leader = self.leader(None).await;
            if let Some(reply) = run(&leader, line).await {
                return reply;
            }
        }
        panic!("nobody answers {line}");
    }

    async fn stop(self) {
        for node in &self.nodes {
            node.shutdown().await;
        }
    }
}

async fn wait_for<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let end = Instant::now() + TIMEOUT;
    while Instant::now() < end {
        if let Some(found) = look() {
            return found;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("waited in vain for {what}");
}

/// Runs one command on a replica; `None` when the replica does not answer it.
async fn run(shard: &Shard, line: &str) -> Option<String> {
    let batch = batch(line);
    if batch.writes() == 0 {
        let mut out = Text::default();
        return shard.read(&batch, &mut out).await.ok().map(|()| out.0);
    }
    let out = shard.submit(batch, Box::new(Text::default())).await.ok()?;
    let out: Box<dyn std::any::Any> = out;
    Some(out.downcast::<Text>().unwrap().0)
}

/// Changes one digit in a replica's memory: its `counter` becomes 10 instead of 40.
fn corrupt(shard: &Shard) {
    shard.replica_state().tamper(|dump| {
        let at = dump.windows(10).position(|bytes| bytes == b"counter\x0240").expect("it is there");
        dump[at + 8] = b'1';
    });
}

/// Waits until all replicas except `not` have the same checksum note at an index above `index`.
async fn agree_after(cluster: &Cluster, not: &Shard, index: u64) {
    let others = cluster.replicas().into_iter().filter(|shard| shard.replica() != not.replica());
    let others: Vec<Shard> = others.collect();
    wait_for("equal notes", || {
        let notes: Vec<_> = others.iter().map(|shard| shard.notes().last().copied()).collect();
        (notes[0].is_some_and(|note| note.index > index) && notes.iter().all(|note| *note == notes[0]))
            .then_some(())
    })
    .await;
}

async fn invariant_a_wrong_replica_stops_and_is_replaced(leader_is_wrong: bool) {
    let cluster = Cluster::start(3).await;
    assert_eq!(cluster.run("SET counter 40").await, "OK");
    let leader = cluster.leader(None).await;
    // Replicas are compared even while all of them are correct.
    wait_for("a first check", || {
        let all: Vec<_> = cluster.replicas().iter().map(|shard| shard.notes().last().copied()).collect();
        (all.len() == 3 && all.iter().all(|note| note.is_some() && *note == all[0])).then_some(())
    })
    .await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(cluster.replicas().iter().all(|shard| shard.wrong().is_none()), "nobody is wrong yet");

    let wrong = if leader_is_wrong {
        leader
    } else {
        cluster.replicas().into_iter().find(|shard| shard.replica() != leader.replica()).unwrap()
    };
    corrupt(&wrong);
    let index = wrong.status().applied;
    // Only a change that depends on the old value can reveal the difference.
    run(&wrong, "INCR counter").await;
    if !leader_is_wrong {
        assert_eq!(cluster.run("INCR counter").await, "41");
    }
    let reason = wait_for("the wrong replica to be found", || wrong.wrong()).await;
    assert!(reason.contains("checksum"), "{reason}");
    assert!(cluster.replicas().iter().filter(|shard| shard.wrong().is_some()).count() <= 1);

    // It answers neither as a leader nor as a follower.
    assert!(run(&wrong, "GET counter").await.is_none());
    assert!(run(&wrong, "INCR counter").await.is_none());
    assert!(wrong.read_stale(&batch("GET counter"), &mut Text::default()).await.is_err());
    // The other replicas continue with the correct data.
    let reply = cluster.run("INCR counter").await;
    assert_eq!(reply, "42");
    assert_eq!(cluster.run("GET counter").await, "42");
    assert_ne!(cluster.leader(None).await.replica(), wrong.replica());
    agree_after(&cluster, &wrong, index).await;
    // A new replica has replaced it, with the data of the others.
    let replicas = wait_for("another replica in its place", || {
        let replicas = cluster.replicas();
        let all = replicas.len() == 3 && replicas.iter().all(|shard| shard.replica() != wrong.replica());
        (all && replicas.iter().all(|shard| shard.status().voters.len() == 3)).then_some(replicas)
    })
    .await;
    assert!(replicas.iter().all(|shard| shard.wrong().is_none()));
    let index = replicas.iter().map(|shard| shard.status().applied).max().unwrap();
    assert_eq!(cluster.run("INCR counter").await, "43");
    agree_after(&cluster, &wrong, index).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_follower_stops_and_is_replaced() {
    invariant_a_wrong_replica_stops_and_is_replaced(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_leader_steps_down_and_is_replaced() {
    invariant_a_wrong_replica_stops_and_is_replaced(true).await;
}

#[test]
fn topologies_are_compared_at_the_same_version() {
    let (checks, server) = (Checks::default(), ServerId(2));
    let note = |version, checksum| TopologyNote { version, checksum };
    let differs = || checks.0.lock().other_topology.contains(&server);
    assert!(!checks.compare_topology(server, note(4, 1), note(5, 2)) && !differs(), "it is only behind");
    assert!(checks.compare_topology(server, note(5, 1), note(5, 2)) && differs());
    assert!(!checks.compare_topology(server, note(5, 1), note(5, 2)) && differs(), "told once");
    assert!(!checks.compare_topology(server, note(6, 3), note(6, 3)) && !differs());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_above_the_active_level_is_refused() {
    let cluster = Cluster::start(3).await;
    assert_eq!(cluster.run("SET key value").await, "OK");
    let leader = cluster.leader(None).await;
    // A command that exists since a later feature level.
    let newer: &'static Command =
        Box::leak(Box::new(Command { level: FEATURE_LEVEL + 1, ..*lookup(b"SETRANGE").unwrap() }));
    let newer = || {
        let mut batch = Batch::new();
        batch.push(newer, 0, &[b"SETRANGE", b"key", b"0", b"V"]);
        batch
    };
    // All servers run this version, which does not know the command.
    let submitted = leader.submit(newer(), Box::<Text>::default()).await;
    assert!(matches!(submitted, Err(SubmitError::NeedsUpgrade(level)) if level == FEATURE_LEVEL + 1));
    assert_eq!(cluster.run("GET key").await, "value");
    cluster.stop().await;
}
