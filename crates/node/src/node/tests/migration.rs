//! Slot migration between distant servers, and under load.

use super::*;
use crate::Reshard;
use futures::future::join_all;
use kvorum_cluster::{MoveEnd, Phase};
use kvorum_keyspace::lookup;
use kvorum_memory::{MemoryPool, MemoryUse, PoolLimits};
use kvorum_raft::NetworkFaults;
use kvorum_replica::Batch;

const TARGET: ShardId = ShardId(1);
const VALUE_BYTES: usize = 100_000;

/// Two shards whose leaders are 30 ms apart. The slot of `{b}` migrates; that of `{a}` is the target's.
struct Zones {
    town: Town,
    source: Shard,
    target: Shard,
}

impl Zones {
    async fn new(keys: usize) -> Zones {
        let town = Town::without_cluster().await;
        town.create(Durability::QuorumFsync, 2, 3).await;
        let leader = |server, id| town.node(server).shard(id).filter(Shard::serves_for_sure);
        let (source, target) =
            eventually("the preferred leaders", || leader(1, SHARD).zip(leader(2, TARGET))).await;
        for key in 0..keys {
            run(&source, &["SETRANGE", &format!("{{b}}{key}"), &(VALUE_BYTES - 1).to_string(), "x"]).await;
        }
        // Requests overtake each other.
        let shortest = Duration::from_millis(14);
        let longest = Duration::from_millis(16);
        town.network.set_faults(NetworkFaults { shortest, longest, ..NetworkFaults::default() }, 1);
        Zones { town, source, target }
    }

    async fn reshard(&self, reshard: Reshard) {
        self.town.node(1).reshard(reshard.into()).await.unwrap();
    }

    async fn begin(&self) {
        self.reshard(Reshard::MoveSlots(vec![("3300".parse().unwrap(), TARGET)])).await;
    }

    fn end(&self) -> Option<MoveEnd> {
        self.town.topology().moves.end_of(1).cloned()
    }

    async fn finish(&self) {
        assert_eq!(eventually("the end of the migration", || self.end()).await, MoveEnd::Finished);
    }

    /// Repeats a command until the migration ends. Returns the longest latency and the last reply.
    async fn repeat(&self, shard: &Shard, words: &[&str]) -> (Duration, String) {
        let mut longest = Duration::ZERO;
        let mut last = String::new();
        while self.end().is_none() {
            let sent = Instant::now();
            let reply = run(shard, words).await;
            longest = longest.max(sent.elapsed());
            if reply.is_empty() {
                break;
            }
            last = reply;
        }
        (longest, last)
    }
}

/// The reply to a write; empty for a redirect.
pub(super) async fn run(shard: &Shard, words: &[&str]) -> String {
    let args: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
    let mut batch = Batch::new();
    batch.push(lookup(args[0]).unwrap().resolve(&args).unwrap(), 0, &args);
    let out: Box<dyn std::any::Any> = shard.submit(batch, Box::new(Text::default())).await.unwrap();
    out.downcast::<Text>().unwrap().0
}

#[tokio::test(start_paused = true)]
async fn a_migration_reaches_25_megabytes_per_second_and_does_not_delay_writes_on_the_target() {
    let keys = 320;
    let zones = Zones::new(keys).await;
    zones.begin().await;
    let began = Instant::now();
    let ((), (latency, _)) = tokio::join!(zones.finish(), zones.repeat(&zones.target, &["INCR", "{a}n"]));
    let rate = (keys * VALUE_BYTES) as f64 / began.elapsed().as_secs_f64();
    assert!(rate >= 25e6, "{rate} bytes/s");
    assert!(latency < Duration::from_millis(100), "{latency:?}");
    assert_eq!(zones.target.with_keyspace(|keyspace| keyspace.len(0)), keys + 1);
}

#[tokio::test(start_paused = true)]
async fn a_migration_finishes_under_writes_that_are_faster_than_its_stream() {
    let zones = Zones::new(2).await;
    let value = "x".repeat(VALUE_BYTES / 2);
    let set = ["SET", "{b}0", &value];
    let migration = async {
        zones.begin().await;
        let node = zones.town.node(1);
        let shows_backlog = async || {
            let status = node.0.moves.status(false).await.unwrap();
            status.progress.get(&1).is_some_and(|progress| progress.backlog >= value.len() as u64)
        };
        wait::until("the progress shows the backlog", shows_backlog).await.unwrap();
        zones.finish().await;
    };
    let writers = join_all((0..3).map(|_| zones.repeat(&zones.source, &set)));
    let counter = zones.repeat(&zones.source, &["INCR", "{b}n"]);
    let ((), _, (latency, count)) = tokio::join!(migration, writers, counter);
    assert!(latency < Duration::from_millis(500), "{latency:?}");
    assert_eq!(run(&zones.target, &["INCRBY", "{b}n", "0"]).await, count);
}

#[tokio::test(start_paused = true)]
async fn pieces_in_flight_are_sent_again_to_the_next_leader_of_the_target() {
    let mut zones = Zones::new(40).await;
    zones.begin().await;
    eventually("some pieces", || zones.target.staged_bytes() > 500_000).await;
    let attempt = zones.target.last_move().unwrap().attempt;
    zones.town.kill(2);
    zones.finish().await;
    let replica = zones.town.node(1).shard(TARGET).unwrap();
    eventually("all keys", || replica.with_keyspace(|keyspace| keyspace.len(0)) == 40).await;
    assert_eq!(replica.last_move().unwrap().attempt, attempt);
}

#[tokio::test(start_paused = true)]
async fn a_script_on_the_target_runs_between_the_pieces_and_its_flush_fails_the_migration() {
    let zones = Zones::new(100).await;
    zones.begin().await;
    eventually("some pieces", || zones.target.staged_bytes() > 500_000).await;
    assert_eq!(run(&zones.target, &["EVAL", "return redis.call('flushall')", "0"]).await, "OK");
    let end = eventually("the end of the migration", || zones.end()).await;
    assert_eq!(end, MoveEnd::Failed("the target shard was flushed".to_owned()));
    assert_eq!(zones.source.with_keyspace(|keyspace| keyspace.len(0)), 100);
}

#[tokio::test(start_paused = true)]
async fn a_migration_that_starts_in_the_middle_of_a_deployment_waits_for_it() {
    let zones = Zones::new(1).await;
    let deploy = async |shard: &Shard, version: u8| {
        let code = format!("#!lua name=lib\nredis.register_function('f', function() return {version} end)");
        assert_eq!(run(shard, &["FUNCTION", "LOAD", "REPLACE", &code]).await, "lib");
    };
    deploy(&zones.target, 1).await;
    deploy(&zones.source, 2).await;
    zones.begin().await;
    let is_rejected = || zones.target.last_move().is_some_and(|last| matches!(last.phase, Phase::Refused(_)));
    eventually("the conflict", is_rejected).await;
    deploy(&zones.target, 2).await;
    zones.finish().await;
}

#[tokio::test(start_paused = true)]
async fn a_new_shard_of_a_nearly_empty_cluster_gets_an_even_share_of_the_slots() {
    let zones = Zones::new(1).await;
    zones.reshard(Reshard::AddShards { count: 1, fills: true }).await;
    eventually("the end of the migrations", || zones.town.topology().moves.queue.is_empty()).await;
    let counts: Vec<usize> = zones.town.topology().shards.iter().map(|shard| shard.slots.len()).collect();
    assert!(counts.iter().all(|count| count.abs_diff(5461) < 100), "{counts:?}");
}

const POOL_BYTES: u64 = 4 << 20;

impl Zones {
    fn small_pool(&self) -> MemoryPool {
        let pool = self.town.node(1).memory_pool().clone();
        pool.set_limits(PoolLimits { shared: 2 * POOL_BYTES, ..PoolLimits::NONE });
        pool
    }
}

#[tokio::test(start_paused = true)]
async fn a_migration_under_fast_writes_finishes_within_a_small_pool_at_its_first_attempt() {
    let zones = Zones::new(40).await;
    let pool = zones.small_pool();
    zones.begin().await;
    let attempt = eventually("an attempt", || zones.source.last_move()).await.attempt;
    let value = "x".repeat(VALUE_BYTES);
    let set = ["SET", "{b}0", &value];
    let mut peak = 0;
    let watching = eventually("the end of the migration", || {
        peak = peak.max(pool.used(MemoryUse::Migration));
        zones.end()
    });
    let (end, _) = tokio::join!(watching, join_all((0..4).map(|_| zones.repeat(&zones.source, &set))));
    assert_eq!((end, zones.source.last_move().unwrap().attempt), (MoveEnd::Finished, attempt));
    assert!((POOL_BYTES / 4..=POOL_BYTES).contains(&peak), "{peak}");
    assert_eq!(pool.used(MemoryUse::Migration), 0);
}

#[tokio::test(start_paused = true)]
async fn the_backlog_for_a_target_that_does_not_answer_is_dropped_at_the_limit_of_the_pool() {
    let zones = Zones::new(20).await;
    let pool = zones.small_pool();
    zones.begin().await;
    eventually("a piece", || zones.target.staged_bytes() > 0).await;
    zones.town.network.cut(1, 2);
    let value = "x".repeat(VALUE_BYTES);
    for _ in 0..60 {
        assert_eq!(run(&zones.source, &["SET", "{b}0", &value]).await, "OK");
        assert!(pool.used(MemoryUse::Migration) <= POOL_BYTES + 2 * VALUE_BYTES as u64);
    }
    assert_eq!(zones.end(), None);
    assert!(pool.used(MemoryUse::Migration) < POOL_BYTES / 4);
}

#[tokio::test(start_paused = true)]
async fn a_shard_is_added_and_filled_once_whenever_the_meta_leader_dies() {
    for delay_ms in (1..40).step_by(3) {
        let mut town = Town::of(Durability::QuorumFsync, 2).await;
        let victim = meta_leader(&town).await;
        let asked = town.node(victim % 3 + 1);
        eventually("all servers are up", || (1..=3).all(|id| town.topology().is_up(ServerId(id)))).await;
        town.delay_messages(3);
        let request = Reshard::AddShards { count: 1, fills: true }.into();
        let adding = tokio::spawn(async move { asked.reshard(request).await });
        sleep(Duration::from_millis(delay_ms)).await;
        town.kill(victim);
        let plan = adding.await.unwrap().unwrap_or_else(|error| panic!("after {delay_ms} ms: {error}"));
        let topology = Arc::clone(&town.node(victim % 3 + 1).view().unwrap().topology);
        assert_eq!((topology.shards.len(), topology.moves.last), (3, 2), "after {delay_ms} ms");
        assert_eq!(Vec::from_iter(plan.moves.iter().map(|it| it.id)), [1, 2], "after {delay_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_change_that_is_in_flight_when_the_majority_dies_has_an_unknown_outcome() {
    let mut town = Town::of(Durability::QuorumFsync, 2).await;
    let survivor = meta_leader(&town).await % 3 + 1;
    let asked = town.node(survivor);
    eventually("all servers are up", || (1..=3).all(|id| town.topology().is_up(ServerId(id)))).await;
    town.delay_messages(10);
    let request = Reshard::AddShards { count: 1, fills: false }.into();
    let adding = tokio::spawn(async move { asked.reshard(request).await });
    sleep(Duration::from_millis(25)).await;
    (1..=3).filter(|server| *server != survivor).for_each(|server| town.kill(server));
    let error = adding.await.unwrap().unwrap_err();
    assert!(matches!(error, crate::ControlError::Indefinite(_)), "{error}");
}
