//! Steps wall clocks forward and back, on a minority and on a majority, and corrects the shard clocks afterwards.
//!
//! No expired key returns, stream IDs never decrease, and an absolute TTL is exact or rejected. A relative TTL changes
//! only when a majority steps forward. With five servers, a step reaches the majority of only some shards.

use crate::client::{Client, Reply, Told};
use crate::nemesis::{Nemesis, Restless};
use crate::run::{Shape, assemble, found, replicas_are_equal, runtime};
use crate::trace::Trace;
use anyhow::{Context, Error, Result, bail, ensure};
use kvorum_cluster::{Durability, ShardId};
use kvorum_node::{ReadMode, TimeSource};
use kvorum_raft::NetworkFaults;
use kvorum_testkit::random::Random;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A hash tag of each shard.
const TAGS: [&str; 3] = ["{b}", "{c}", "{a}"];
/// Shorter than every step.
const TTL_MS: i64 = 1_800_000;
/// Monotonic clocks drift by up to 5%, and a shard clock that is ahead runs 10% slower.
const TOLERANCE_MS: i64 = 5_000;
/// Enough for announcements and an election.
const SETTLED: Duration = Duration::from_secs(3);

struct Run {
    nemesis: Nemesis,
    client: Client,
    random: Random,
    /// Keys with a relative TTL, and when they were written.
    live: Vec<(String, Instant)>,
    expired: Vec<String>,
    keys: u64,
    last_ids: [(u64, u64); 3],
    rejections: u64,
}

/// Returns the number of absolute TTLs that were rejected.
pub(crate) fn run(seed: u64) -> Result<u64> {
    runtime().block_on(simulate(seed)).with_context(|| format!("VIOLATION in seed {seed}"))
}

async fn simulate(seed: u64) -> Result<u64> {
    let mut random = Random::new(seed);
    let servers = if seed.is_multiple_of(2) { 5 } else { 3 };
    let longest = Duration::from_millis(1 + random.below(15));
    let shape = Shape {
        servers,
        shards: 3,
        durability: Durability::QuorumFsync,
        restless: Restless::Not,
        read_mode: ReadMode::Lease,
        long_promises: false,
        databases: 1,
        weather: NetworkFaults { shortest: Duration::from_micros(50), longest, ..NetworkFaults::default() },
    };
    let (mut nemesis, town) =
        assemble(seed, &shape, servers, &Trace::new(Instant::now(), false), &mut random);
    for server in 1..=servers {
        nemesis.start(server).await;
    }
    found(&nemesis, &shape, 3, &mut random).await.map_err(Error::msg)?;
    sleep(SETTLED).await;
    let client = Client::new(town, 0, random.next()).well_informed();
    let (live, expired, last_ids) = Default::default();
    let mut run = Run { nemesis, client, random, live, expired, keys: 0, last_ids, rejections: 0 };
    let majority = servers / 2 + 1;
    let mut steps = vec![(1, 1), (1, -1), (majority, 1), (majority, -1), (servers, 1)];
    while !steps.is_empty() {
        let (count, sign) = steps.swap_remove(run.random.below(steps.len() as u64) as usize);
        let by_ms = sign * (2 * TTL_MS + run.random.below(100_000_000).cast_signed());
        run.step(count, by_ms)
            .await
            .with_context(|| format!("{count} of {servers} clocks step by {by_ms} ms"))?;
    }
    sleep(SETTLED).await;
    replicas_are_equal(&run.nemesis).map_err(Error::msg)?;
    run.nemesis.judge.violation().map_or(Ok(run.rejections), |why| bail!(why))
}

impl Run {
    async fn step(&mut self, count: u64, by_ms: i64) -> Result<()> {
        let servers = self.nemesis.machines.len() as u64;
        let first = self.random.below(servers);
        let advances = count > 1 && by_ms > 0;
        self.check_keys(false).await?;
        for n in 0..count {
            self.nemesis.machines[&((first + n) % servers + 1)].clock.set_wrong_ms(by_ms);
        }
        sleep(SETTLED).await;
        self.check_keys(advances).await?;
        if count == 1 {
            ensure!(
                self.check_absolute_ttls((first + 1) % servers + 1).await? == 0,
                "one clock has an effect"
            );
        }

        self.nemesis.machines.values().for_each(|machine| machine.clock.set_wrong_ms(0));
        self.restart_a_leader().await;
        self.check_keys(false).await?;
        let ahead = self.check_absolute_ttls(1).await?;
        ensure!(
            if advances { count < servers || ahead == TAGS.len() } else { ahead == 0 },
            "{ahead} shards are ahead"
        );

        self.correct().await?;
        self.restart_a_leader().await;
        self.check_keys(false).await.context("after the correction")?;
        ensure!(self.check_absolute_ttls(1).await? == 0, "a shard is still ahead");
        Ok(())
    }

    async fn correct(&mut self) -> Result<()> {
        let server = self.random.below(self.nemesis.machines.len() as u64) + 1;
        let process = self.nemesis.directory.get(server).context("the server runs")?;
        let node = process.node.clone();
        process.environment.spawn(async move { node.correct_clock().await }).await??;
        Ok(())
    }

    async fn restart_a_leader(&mut self) {
        sleep(self.random.between(Duration::ZERO, Duration::from_millis(60))).await;
        let leader = self.nemesis.leader();
        self.nemesis.kill(leader);
        sleep(self.random.between(Duration::ZERO, Duration::from_secs(1))).await;
        self.nemesis.start(leader).await;
        sleep(SETTLED).await;
    }

    /// Every command of this test may be repeated.
    async fn call(&mut self, line: &str) -> Result<Reply> {
        for _ in 0..5 {
            if let Told::Reply(reply) = self.client.ask_for(&Vec::from_iter(line.split(' '))).await {
                return Ok(reply);
            }
        }
        bail!("{line} gets no reply")
    }

    /// Checks the keys of the last call, and writes new ones.
    async fn check_keys(&mut self, may_expire: bool) -> Result<()> {
        for key in self.expired.clone() {
            ensure!(self.call(&format!("GET {key}")).await? == Reply::Null, "{key} has returned");
        }
        for (key, written) in std::mem::take(&mut self.live) {
            let expected = TTL_MS - written.elapsed().as_millis() as i64;
            match self.call(&format!("PTTL {key}")).await? {
                Reply::Int(-2) if may_expire => self.expired.push(key),
                Reply::Int(ttl) if (ttl - expected).abs() < TOLERANCE_MS => {}
                other => bail!("the TTL of {key} is {other:?} instead of {expected}"),
            }
        }
        for (shard, tag) in TAGS.iter().enumerate() {
            self.keys += 1;
            let key = format!("{tag}{}", self.keys);
            for line in [format!("SET {key} v PX {TTL_MS}"), format!("SET {key}:short v PX 1")] {
                ensure!(self.call(&line).await? == Reply::Ok, "{line} failed");
            }
            self.expired.push(format!("{key}:short"));
            self.live.push((key, Instant::now()));

            let Reply::Bulk(id) = self.call(&format!("XADD {tag}stream * f v")).await? else {
                bail!("XADD failed")
            };
            let (ms, sequence) = str::from_utf8(&id)?.split_once('-').context("a stream ID")?;
            let id = (ms.parse()?, sequence.parse()?);
            ensure!(id > std::mem::replace(&mut self.last_ids[shard], id), "the stream ID fell to {id:?}");
        }
        sleep(Duration::from_millis(10)).await;
        Ok(())
    }

    /// Sets TTLs by the clock of this server, which is right. Returns how many shards reject them.
    async fn check_absolute_ttls(&mut self, server: u64) -> Result<usize> {
        let ahead = self.nemesis.directory.get(server).context("the server runs")?.node.clocks_ahead_ms();
        for (shard, tag) in (0..).map(ShardId).zip(TAGS) {
            let at_ms = self.nemesis.machines[&server].clock.wall_ms().cast_signed() + TTL_MS;
            match self.call(&format!("SET {tag} v PXAT {at_ms}")).await? {
                Reply::Error(text) if text.contains("clock") && ahead.contains_key(&shard) => {
                    self.rejections += 1
                }
                Reply::Ok if !ahead.contains_key(&shard) => {
                    let ttl = self.call(&format!("PTTL {tag}")).await?;
                    ensure!(
                        matches!(ttl, Reply::Int(ms) if (ms - TTL_MS).abs() < TOLERANCE_MS),
                        "{tag}: TTL {ttl:?}"
                    );
                    ensure!(
                        self.call(&format!("PEXPIRETIME {tag}")).await? == Reply::Int(at_ms),
                        "{tag}: another time"
                    );
                }
                other => bail!("{shard:?} answers {other:?}, and the status reports {ahead:?}"),
            }
        }
        Ok(ahead.len())
    }
}
