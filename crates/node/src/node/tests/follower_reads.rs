//! Reads and scripts on followers, in each mode of `follower-reads`.

use super::*;
use crate::FollowerReads;
use crate::FollowerReads::{Fresh, Linearizable, Local};
use kvorum_raft::NetworkFaults;
use kvorum_replica::ReadError;

const ONE_WAY: Duration = Duration::from_millis(10);
const READ_ONLY: &str = "READONLY You can't write against a read only replica.";
const GUARDED_WRITE: &str = "EVAL return(redis.call('GET','lock'))and(redis.call('DEL','lock'))or(0) 0";
const PLAIN_SCRIPT: &str = "EVAL return(redis.call('GET','k')) 0";

struct Pair {
    town: Town,
    leader: Shard,
    follower: Shard,
    leader_server: u64,
    follower_server: u64,
}

impl Pair {
    async fn start(mode: FollowerReads) -> Pair {
        let mut town = Town::without_cluster().await;
        for server in 1..=3 {
            town.kill(server);
            town.machines.get_mut(&server).unwrap().follower_reads = Some(mode);
            town.start(server).await;
        }
        town.create(Durability::QuorumFsync, 1, 3).await;
        sleep(Duration::from_secs(10)).await;
        town.network
            .set_faults(NetworkFaults { shortest: ONE_WAY, longest: ONE_WAY, ..Default::default() }, 1);
        let leader_server = town.leader(&[1, 2, 3]).await;
        let follower_server = leader_server % 3 + 1;
        let leader = town.shard(leader_server).unwrap();
        let follower = town.shard(follower_server).unwrap();
        let pair = Pair { town, leader, follower, leader_server, follower_server };
        pair.write("SET k old").await;
        sleep(Duration::from_secs(2)).await;
        pair
    }

    async fn write(&self, line: &str) {
        assert!(self.leader.submit(batch(line), Box::new(Text::default())).await.is_ok());
    }

    async fn read_batch(&self, batch: &kvorum_replica::Batch, arrived: Instant) -> Result<String, ReadError> {
        let mut out = Text::default();
        self.follower.read_on_follower(batch, arrived, &mut out).await.map(|()| out.0)
    }

    async fn read(&self, line: &str) -> String {
        self.read_batch(&batch(line), Instant::now()).await.unwrap_or_else(|error| format!("{error:?}"))
    }

    /// Runs a script that reads `k` under a shebang line.
    async fn read_with(&self, shebang: &str) -> String {
        let source = format!("{shebang}\nreturn redis.call('GET', 'k')");
        let mut script = kvorum_replica::Batch::new();
        script.push(kvorum_keyspace::lookup(b"eval").unwrap(), 0, &[b"eval", source.as_bytes(), b"0"]);
        self.read_batch(&script, Instant::now()).await.unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_sees_the_write_that_was_acknowledged_before_it() {
    for mode in [Fresh, Linearizable] {
        let pair = Pair::start(mode).await;
        // Another client always has a request outstanding, which is too old for the reads below.
        let other = async {
            loop {
                pair.read("GET other").await;
            }
        };
        let rounds = async {
            for n in 0..20 {
                sleep(Duration::from_millis(n)).await;
                pair.write(&format!("SET k {n}")).await;
                assert_eq!(pair.read("GET k").await, n.to_string());
            }
        };
        tokio::select! {
            biased;
            () = other => {}
            () = rounds => {}
        }
        assert_eq!(pair.follower.fallback_reads(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn pipelines_and_concurrent_reads_share_a_round_trip() {
    let pair = Pair::start(Fresh).await;
    let arrived = Instant::now();
    sleep(Duration::from_millis(1)).await;
    for _ in 0..50 {
        assert_eq!(pair.read_batch(&batch("GET k"), arrived).await.unwrap(), "old");
    }
    futures::future::join_all((0..50).map(|_| pair.read("GET k"))).await;
    assert!(arrived.elapsed() < 10 * ONE_WAY, "{:?}", arrived.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_script_that_may_write_never_runs_on_stale_data() {
    for mode in [Fresh, Linearizable, Local] {
        let pair = Pair::start(mode).await;
        assert_eq!(pair.read(GUARDED_WRITE).await, "0");
        pair.write("SET lock mine").await;
        assert_eq!(pair.read(GUARDED_WRITE).await, READ_ONLY);
        pair.write("SET k new").await;
        assert_eq!(pair.read(PLAIN_SCRIPT).await, "new");
        assert_eq!(pair.read_with("#!lua").await, READ_ONLY);
        assert_eq!(pair.read_with("#!lua flags=no-writes").await, "new");

        pair.town.isolate(pair.follower_server);
        assert_eq!(pair.read(PLAIN_SCRIPT).await, READ_ONLY);
        if mode != Linearizable {
            assert_eq!(pair.read_with("#!lua flags=no-writes").await, "new");
            assert_eq!(pair.read(&PLAIN_SCRIPT.replace("EVAL", "EVAL_RO")).await, "new");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_first_read_waits_for_a_missing_leader_and_the_fallback_ends_by_itself() {
    let pair = Pair::start(Fresh).await;
    pair.town.isolate(pair.follower_server);
    pair.write("SET k new").await;
    let began = Instant::now();
    for _ in 0..10 {
        assert_eq!(pair.read("GET k").await, "old");
    }
    assert_eq!(began.elapsed(), Duration::from_millis(crate::Timing::default().election_max_ms));
    assert_eq!(pair.follower.fallback_reads(), 10);

    pair.town.network.heal();
    sleep(Duration::from_secs(8)).await;
    pair.write("SET k newest").await;
    assert_eq!(pair.read("GET k").await, "newest");
    assert_eq!(pair.follower.fallback_reads(), 10);
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_gets_an_index_but_no_entries_is_not_current() {
    for (mode, expected) in [(Fresh, "old"), (Linearizable, "TooStale")] {
        let pair = Pair::start(mode).await;
        pair.town.network.drop_appends(pair.leader_server, pair.follower_server, 0);
        pair.write("SET k new").await;
        assert_eq!(pair.read("GET k").await, expected);
        assert_eq!(pair.leader.wait_replicas(2, Some(Duration::from_secs(1))).await, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_outlasts_the_death_of_the_leader() {
    let mut pair = Pair::start(Linearizable).await;
    pair.write("SET k new").await;
    pair.town.network.reset(pair.leader_server);
    pair.town.kill(pair.leader_server);
    assert_eq!(pair.read("GET k").await, "new");
}

#[tokio::test(start_paused = true)]
async fn keys_expire_by_the_clock_of_the_leader() {
    let pair = Pair::start(Fresh).await;
    pair.leader.set_active_expire(false);
    pair.write("SET k v PX 1000").await;
    sleep(Duration::from_millis(600)).await;
    assert!((1..=400).contains(&pair.read("PTTL k").await.parse::<i64>().unwrap()));
    sleep(Duration::from_millis(400)).await;
    assert_eq!(pair.read("EXISTS k").await, "0");
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_wait_has_counted_shows_the_write() {
    let pair = Pair::start(Local).await;
    for n in 0..10 {
        pair.write(&format!("SET k {n}")).await;
        let began = Instant::now();
        if n % 2 == 0 {
            assert_eq!(pair.leader.wait_replicas(2, None).await, 2);
        } else {
            assert_eq!(pair.leader.wait_on_disk((true, 2), None).await, (true, 2));
        }
        assert_eq!(pair.read("GET k").await, n.to_string());
        assert!(began.elapsed() < 2 * ONE_WAY + Duration::from_millis(5), "{:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn local_reads_take_no_round_trip_and_make_the_leader_announce_commits_at_once() {
    let pair = Pair::start(Local).await;
    for (value, expected) in [("first", "old"), ("second", "second")] {
        pair.write(&format!("SET k {value}")).await;
        sleep(ONE_WAY + Duration::from_millis(2)).await;
        let began = Instant::now();
        assert_eq!(pair.read("GET k").await, expected);
        assert_eq!(began.elapsed(), Duration::ZERO);
        sleep(10 * ONE_WAY).await;
    }
}
