//! Expiry follows the real time, whichever replica leads, whichever servers were down, and even if one wall clock is wrong.

use super::*;
use kvorum_keyspace::lookup;
use kvorum_raft::NetworkFaults;
use kvorum_replica::Batch;

const HOUR_MS: i64 = 3_600_000;

/// The time to live of the keys here. It is longer than all tests.
const LIFE_MS: i64 = 100 * HOUR_MS;

/// Tolerance for a time to live: clocks are announced in milliseconds, and a read takes time.
const EXACT_MS: i64 = 10;

impl Town {
    pub(super) fn running(&self) -> Vec<Shard> {
        (1..=3).filter_map(|server| self.shard(server)).collect()
    }

    /// The leader's reply to a read, as soon as there is one. So the test notices a leader that answers before its clock is right.
    async fn read(&self, line: &str) -> i64 {
        let end = Instant::now() + TIMEOUT;
        while Instant::now() < end {
            for shard in self.running() {
                let mut out = Text::default();
                if shard.read(&batch(line), &mut out).await.is_ok() {
                    return out.0.parse().unwrap();
                }
            }
            sleep(Duration::from_millis(1)).await;
        }
        panic!("nobody answers {line}");
    }

    async fn write(&self, line: &str) {
        let leader = self.leader(&[1, 2, 3]).await;
        let written = self.shard(leader).unwrap().submit(batch(line), Box::new(Text::default())).await;
        written.unwrap();
    }

    /// Writes a key with the time to live [`LIFE_MS`]. Returns when it has to expire.
    async fn set_expiring(&self) -> Instant {
        self.write(&format!("SET s v PX {LIFE_MS}")).await;
        Instant::now() + Duration::from_millis(LIFE_MS as u64)
    }

    /// How much later than it should the key will expire.
    async fn lives_too_long_by(&self, until: Instant) -> i64 {
        let left = self.read("PTTL s").await;
        left - until.saturating_duration_since(Instant::now()).as_millis() as i64
    }

    async fn assert_exact(&self, until: Instant, when: &str) {
        let by = self.lives_too_long_by(until).await;
        assert!(by.abs() <= EXACT_MS, "{when}: the key lives {by} ms too long");
    }

    fn set_clock_wrong(&self, server: u64, by_ms: i64) {
        self.machines[&server].wrong_by_ms.store(by_ms, Ordering::Relaxed);
    }

    /// Writes keys that live for `life_ms`, all in one batch, through the leader.
    async fn set_many(&self, names: impl Iterator<Item = String>, life_ms: impl Fn(usize) -> usize) {
        let set = lookup(b"SET").unwrap();
        let mut batch = Batch::new();
        for (n, name) in names.enumerate() {
            let life_ms = life_ms(n).to_string();
            batch.push(set, 0, &[b"SET", name.as_bytes(), b"v", b"PX", life_ms.as_bytes()]);
        }
        let leader = self.running().into_iter().find(Shard::serves).expect("the leader stays");
        leader.submit(batch, Box::new(Text::default())).await.unwrap();
    }

    /// Number of keys that the leader holds, including expired ones.
    fn keys_held(&self) -> usize {
        let leader = self.running().into_iter().find(Shard::serves).expect("the leader stays");
        leader.with_keyspace(|keyspace| keyspace.len(0))
    }

    async fn shut_down(&mut self, server: u64) {
        let (node, environment) = self.process(server);
        environment.spawn(async move { node.shutdown().await }).await.unwrap();
        self.stop_process(server);
    }

    async fn kill_all(&mut self) {
        for server in 1..=3 {
            self.kill(server);
        }
    }

    async fn start_all(&mut self) {
        for server in 1..=3 {
            self.start(server).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn time_counts_without_writes_for_every_later_leader() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    let until = town.set_expiring().await;
    sleep(Duration::from_secs(20)).await;
    town.assert_exact(until, "idle").await;

    town.kill_all().await;
    town.start_all().await;
    town.assert_exact(until, "all killed and started").await;

    sleep(Duration::from_secs(20)).await;
    let leader = town.leader(&[1, 2, 3]).await;
    town.node(leader).transfer(SHARD, None).await.unwrap();
    town.assert_exact(until, "handed over").await;

    sleep(Duration::from_secs(20)).await;
    for server in 1..=3 {
        town.shut_down(server).await;
        town.assert_exact(until, "rolling restart, one down").await;
        sleep(Duration::from_secs(5)).await;
        town.start(server).await;
        sleep(Duration::from_secs(5)).await;
        town.assert_exact(until, "rolling restart, started").await;
    }

    for server in 1..=3 {
        town.shut_down(server).await;
    }
    sleep(Duration::from_secs(8 * 3600)).await;
    town.start_all().await;
    town.assert_exact(until, "a night off").await;
}

#[tokio::test(start_paused = true)]
async fn one_wrong_wall_clock_changes_nothing() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    let until = town.set_expiring().await;
    for (server, wrong_by_ms) in [(1, HOUR_MS), (2, -HOUR_MS), (3, 24 * HOUR_MS)] {
        town.set_clock_wrong(server, wrong_by_ms);
        sleep(Duration::from_secs(10)).await;
        town.assert_exact(until, "wrong").await;
        // The server with the wrong clock now becomes leader, or was leader until now.
        let leader = town.leader(&[1, 2, 3]).await;
        let to = if leader == server { server % 3 + 1 } else { server };
        let to = town.replica(to).map(ReplicaId);
        town.node(leader).transfer(SHARD, to).await.unwrap();
        town.assert_exact(until, "handed over").await;
        sleep(Duration::from_secs(1)).await;
        town.kill_all().await;
        sleep(Duration::from_secs(600)).await;
        town.start_all().await;
        town.assert_exact(until, "started").await;
        town.set_clock_wrong(server, 0);
        sleep(Duration::from_secs(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn absolute_times_are_right_as_soon_as_a_majority_agrees() {
    let town = Town::new(Durability::QuorumFsync).await;
    let now_s = 1_790_000_000 + town.origin.elapsed().as_secs().cast_signed();
    for server in 1..=3 {
        town.set_clock_wrong(server, HOUR_MS);
    }
    sleep(Duration::from_secs(1)).await;
    town.write(&format!("SET s v EXAT {}", now_s + 7200)).await;
    let left = town.read("TTL s").await;
    assert!((3590..=3600).contains(&left), "{left}");
    // Suppose that all clocks were half an hour late: two are now corrected, and the third stays behind.
    for server in 1..=2 {
        town.set_clock_wrong(server, HOUR_MS + 1_800_000);
    }
    sleep(Duration::from_secs(1)).await;
    let left = town.read("TTL s").await;
    assert!((1780..=1800).contains(&left), "{left}");
}

#[tokio::test(start_paused = true)]
async fn when_all_wall_clocks_are_reset_the_log_knows_the_time() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    let until = town.set_expiring().await;
    sleep(Duration::from_secs(30)).await;
    town.kill_all().await;
    for server in 1..=3 {
        town.set_clock_wrong(server, -1_000 * HOUR_MS);
    }
    town.start_all().await;
    let by = town.lives_too_long_by(until).await;
    // An idle leader writes the time every five seconds. The rest is the time of the election.
    assert!((0..=7_000).contains(&by), "{by}");
    // A leader that stops writes a newer reading than its last idle one. The next leader continues from that.
    let idle = Duration::from_secs(4);
    sleep(idle).await;
    let stopping = Instant::now();
    for server in 1..=3 {
        town.shut_down(server).await;
    }
    town.start_all().await;
    let grown = town.lives_too_long_by(until).await - by;
    // While the log's clock is ahead of all wall clocks, it runs slower by a tenth.
    let lost = (stopping.elapsed() + idle / 10).as_millis() as i64;
    assert!((0..=lost + EXACT_MS).contains(&grown), "{grown}, and {lost} ms were lost");
}

#[tokio::test(start_paused = true)]
async fn expired_keys_go_as_fast_as_others_come() {
    const WRITERS: usize = 8;
    const BATCH: usize = 100;
    let town = Town::new(Durability::QuorumFsync).await;
    let delay = Duration::from_millis(5);
    town.network.set_faults(NetworkFaults { shortest: delay, longest: delay, ..NetworkFaults::default() }, 1);
    // More batches wait than entries can be in flight, so there is never room for an entry that only removes keys.
    let end = Instant::now() + Duration::from_secs(1);
    let town = &town;
    let writers = (0..WRITERS).map(|writer| async move {
        let mut batches = 0;
        while Instant::now() < end {
            let names = (0..BATCH).map(|n| format!("{writer}:{batches}:{n}"));
            town.set_many(names, |_| 100).await;
            batches += 1;
        }
        batches * BATCH
    });
    let written: usize = futures::future::join_all(writers).await.into_iter().sum();
    assert!(written > 20_000, "{written}");
    // Keys live for a tenth of the time, and may be held for two tenths more after they have expired.
    let held = town.keys_held();
    assert!(held < written * 4 / 10, "{held} of {written} keys are held");
    sleep(Duration::from_millis(300)).await;
    assert_eq!(town.keys_held(), 0, "all are gone soon though nobody writes");
}

#[tokio::test(start_paused = true)]
async fn keys_that_expire_one_after_the_other_share_entries() {
    let town = Town::new(Durability::QuorumFsync).await;
    town.set_many((0..1000).map(|n| n.to_string()), |n| 1000 + n).await;
    let applied = || town.running()[0].status().applied;
    let before = applied();
    sleep(Duration::from_millis(2200)).await;
    assert_eq!(town.keys_held(), 0);
    let entries = applied() - before;
    assert!(entries <= 15, "{entries} entries in a second");
}
