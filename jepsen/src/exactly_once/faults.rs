//! The faults of the exactly-once test: one at a time, each at the leader of a shard that migrates slots.
//!
//! Random timing rarely proves that a fault fell between a commit and its reply. So before every second kill,
//! pause and partition, the network withholds the leader's replies until its data port shows that an INCR ran,
//! and that a burst of the multiplexer has begun.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::{SlotRange, migrate_slots};
use kvorum_testkit::random::Random;
use kvorum_testkit::wait::{self, TIMEOUT};
use kvorum_testkit::{Cluster, Connection, Fault, Nemesis, Value};
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use super::client::Clients;
use super::multiplexer::Multiplexer;
use crate::entrance::Entrance;

/// Migrations move aligned blocks of this many slots, so the slot map does not fragment.
const BLOCK_SLOTS: u16 = 2048;
/// The longest random delay before a fault, which varies the step of the migration that it hits.
const MAX_DELAY: Duration = Duration::from_millis(50);
/// How long to wait for the withheld INCR. It cannot run if the endpoint must first open a session.
const COMMIT_WAIT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum FaultKind {
    Kill,
    Pause,
    Partition,
    Transfer,
}

const KINDS: [FaultKind; 4] = [FaultKind::Kill, FaultKind::Pause, FaultKind::Partition, FaultKind::Transfer];

/// What the faults of a test have covered.
#[derive(Default)]
pub(super) struct FaultCounts {
    faults: BTreeMap<FaultKind, u32>,
    migrations: u32,
    /// Those whose slots the affected leader still showed at the source just before the fault.
    interrupted_migrations: u32,
    in_flight: usize,
    withheld_replies: u32,
    withheld_bursts: u32,
}

impl FaultCounts {
    /// Why these faults prove too little, if they do.
    pub(super) fn missing_coverage(&self, has_multiplexer: bool) -> Option<&'static str> {
        if self.withheld_replies == 0 {
            return Some("no fault was seen to fall between a commit and its reply");
        }
        if has_multiplexer && self.withheld_bursts == 0 {
            return Some("no fault was seen to interrupt a burst of the multiplexer");
        }
        (self.migrations > 0 && self.interrupted_migrations == 0).then_some("no fault hit a slot migration")
    }
}

impl fmt::Display for FaultCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [kills, pauses, partitions, transfers] = KINDS.map(|kind| *self.faults.get(&kind).unwrap_or(&0));
        writeln!(
            f,
            "    kills: {kills}, pauses: {pauses}, partitions: {partitions}, transfers: {transfers}"
        )?;
        writeln!(
            f,
            "    slot migrations: {}, of which a fault interrupted {}",
            self.migrations, self.interrupted_migrations
        )?;
        writeln!(f, "    requests in flight at a fault: {}", self.in_flight)?;
        writeln!(f, "    faults verified to interrupt a burst of the multiplexer: {}", self.withheld_bursts)?;
        write!(f, "    faults verified to fall between a commit and its reply: {}", self.withheld_replies)
    }
}

#[derive(Clone, Copy)]
struct Migration {
    source: u16,
    target: u16,
    slots: (u16, u16),
}

impl Migration {
    /// Asks for the migration, unless it is complete. The request is rejected while the slots are migrating.
    async fn request(self, cluster: &Cluster) -> Result<()> {
        if !self.is_complete(cluster, 1).await? {
            migrate_slots(
                &cluster.leader(self.source).await?,
                &cluster.leader(self.target).await?,
                self.slots,
            )
            .await?;
        }
        Ok(())
    }

    /// Whether a server shows the slots at the target.
    async fn is_complete(self, cluster: &Cluster, server: u16) -> Result<bool> {
        let owned = cluster.map().slots_of(&[server], self.target).await?;
        Ok(owned.iter().any(|&(first, last)| first <= self.slots.0 && self.slots.1 <= last))
    }
}

pub(super) struct FaultInjector<'a> {
    cluster: &'a mut Cluster,
    /// The clients' endpoint or proxy, as network faults number it.
    party: u16,
    clients: &'a Clients,
    multiplexer: Option<Arc<Mutex<Multiplexer>>>,
    /// Sends the increments whose replies are withheld.
    witness: Connection,
    random: Random,
    counts: FaultCounts,
    last_fault: String,
}

impl<'a> FaultInjector<'a> {
    pub(super) async fn new(
        cluster: &'a mut Cluster,
        entrance: &Entrance,
        clients: &'a Clients,
        multiplexer: Option<Arc<Mutex<Multiplexer>>>,
        random: Random,
    ) -> Result<FaultInjector<'a>> {
        Ok(FaultInjector {
            cluster,
            party: entrance.party(),
            clients,
            multiplexer,
            witness: Connection::open(&entrance.addr()).await?,
            random,
            counts: FaultCounts::default(),
            last_fault: "before the first fault".to_owned(),
        })
    }

    /// Describes the latest fault, for error messages.
    pub(super) fn last_fault(&self) -> &str {
        &self.last_fault
    }

    pub(super) async fn run(&mut self, faults: u32) -> Result<FaultCounts> {
        let turns = [true, false].into_iter().flat_map(|withholds| KINDS.map(|kind| (kind, withholds)));
        for (number, (kind, withholds)) in (1..=faults).zip(turns.cycle()) {
            let withholds = withholds && kind != FaultKind::Transfer;
            self.round(number, kind, withholds).await.with_context(|| self.last_fault.clone())?;
        }
        Ok(std::mem::take(&mut self.counts))
    }

    /// Injects one fault, waits until all clients work in spite of it, and heals it.
    async fn round(&mut self, number: u32, kind: FaultKind, withholds: bool) -> Result<()> {
        let migration = self.plan_migration().await?;
        let hits_source = self.random.chance(50);
        let shard = migration.map_or(0, |planned| if hits_source { planned.source } else { planned.target });
        let mut leader = self.cluster.leader_of(shard).await?;
        if leader == self.party && kind != FaultKind::Transfer {
            leader = self.other_server(leader);
            self.cluster.transfer(shard, leader).await?;
        }
        self.clients.make_progress().await?;
        self.last_fault =
            format!("fault {number} ({kind:?} of server {leader}, the leader of shard {shard})");
        println!("    {}", self.last_fault);
        let key = self.cluster.key_on(shard, &format!("once:witness:{number}")).await?;
        self.increment_witness(&key, 1).await?;
        // Waiting for its current burst later would let the migration finish.
        let multiplexer = match self.multiplexer.clone().filter(|_| withholds) {
            Some(shared) => Some(shared.lock_owned().await),
            None => None,
        };
        if let Some(migration) = migration {
            wait::until("the migration starts", async || migration.request(self.cluster).await).await?;
        }
        let mut burst = JoinSet::new();
        let mut has_committed = false;
        let mut has_burst_begun = false;
        if withholds {
            let mut data_port = self.cluster.connect(leader, shard).await?;
            self.cluster.inflict(&Fault::Cut(vec![(leader, self.party)]))?;
            self.witness.send(&["INCR", &key]).await?;
            let deadline = Instant::now() + COMMIT_WAIT;
            if let Some(mut multiplexer) = multiplexer {
                let marker = format!("{{{key}}}:burst");
                let first_key = marker.clone();
                burst.spawn(async move { multiplexer.burst(Some(&first_key)).await });
                has_burst_begun = shows(&mut data_port, &marker, "1", deadline).await?;
            }
            has_committed = shows(&mut data_port, &key, "2", deadline).await?;
        }
        tokio::time::sleep(self.random.between(Duration::ZERO, MAX_DELAY)).await;
        if let Some(migration) = migration {
            let is_complete = migration.is_complete(self.cluster, leader).await?;
            self.counts.interrupted_migrations += u32::from(!is_complete);
        }
        let early_reply = self.witness.receive_within(Duration::ZERO).await?;
        self.counts.withheld_replies += u32::from(has_committed && early_reply.is_none());
        let early_end = burst.try_join_next();
        self.counts.withheld_bursts += u32::from(has_burst_begun && early_end.is_none());
        self.inject(kind, leader, shard).await?;
        if withholds {
            self.check_witness(&key, early_reply).await?;
        }
        if let Some(ended) = early_end.or(burst.join_next().await) {
            ended??;
        }
        self.cluster.leader_of(shard).await?;
        self.clients.make_progress().await?;
        self.cluster.heal()?;
        self.cluster.ready().await?;
        self.cluster.caught_up().await?;
        if let Some(migration) = migration {
            wait::until("the migration finishes", async || {
                // The fault may have aborted it.
                migration.request(self.cluster).await?;
                ensure!(migration.is_complete(self.cluster, 1).await?);
                Ok(())
            })
            .await?;
            self.counts.migrations += 1;
        }
        Ok(())
    }

    async fn inject(&mut self, kind: FaultKind, leader: u16, shard: u16) -> Result<()> {
        *self.counts.faults.entry(kind).or_default() += 1;
        self.counts.in_flight += self.clients.in_flight();
        match kind {
            FaultKind::Kill => self.cluster.inflict(&Fault::Kill(leader)),
            FaultKind::Pause => self.cluster.inflict(&Fault::Freeze(leader)),
            FaultKind::Partition => self.cluster.inflict(&Fault::split(self.cluster.map(), &[leader])),
            FaultKind::Transfer => {
                let successor = self.other_server(leader);
                self.cluster.transfer(shard, successor).await
            }
        }
    }

    /// Checks that the withheld increment gets its true reply, and has run once.
    async fn check_witness(&mut self, key: &str, early_reply: Option<Value>) -> Result<()> {
        let reply = match early_reply {
            Some(reply) => reply,
            None => self.witness.receive_within(TIMEOUT).await?.context("the withheld INCR got no reply")?,
        };
        ensure!(reply == Value::Integer(2), "the withheld INCR {key} returned {reply}, expected 2");
        self.increment_witness(key, 3).await
    }

    async fn increment_witness(&mut self, key: &str, expected: i64) -> Result<()> {
        let reply = self.witness.call_within(TIMEOUT, &["INCR", key]).await?;
        ensure!(reply == Value::Integer(expected), "INCR {key} returned {reply}, expected {expected}");
        Ok(())
    }

    /// Chooses a block of the shard with the most slots, so that no shard becomes empty.
    async fn plan_migration(&mut self) -> Result<Option<Migration>> {
        let map = self.cluster.map();
        if map.shards() == 1 {
            return Ok(None);
        }
        let ranges = self.cluster.ranges().await?;
        let of = |shard: u16| ranges.iter().filter(move |range| map.shard_of(&range.leader) == shard);
        let slots = |shard: &u16| of(*shard).map(|range| range.last - range.first + 1).sum::<u16>();
        let source = (0..map.shards()).max_by_key(slots).context("no shards")?;
        let target = (source + 1 + self.random.below(u64::from(map.shards()) - 1) as u16) % map.shards();
        let SlotRange { first, last, .. } =
            *of(source).max_by_key(|_| self.random.next()).context("no shard has a leader")?;
        let slot = first + self.random.below(u64::from(last - first) + 1) as u16;
        let block = slot - slot % BLOCK_SLOTS;
        Ok(Some(Migration { source, target, slots: (first.max(block), last.min(block + BLOCK_SLOTS - 1)) }))
    }

    fn other_server(&mut self, server: u16) -> u16 {
        let servers = self.cluster.shape().servers;
        (server + self.random.below(u64::from(servers) - 1) as u16) % servers + 1
    }
}

/// Waits until a leader shows this value of a key. Returns whether it did before the deadline.
async fn shows(data_port: &mut Connection, key: &str, value: &str, deadline: Instant) -> Result<bool> {
    wait::until("the leader runs the increment", async || {
        let has_run = data_port.call(&["GET", key]).await.is_ok_and(|found| found == Value::bulk(value));
        (has_run || Instant::now() > deadline).then_some(has_run)
    })
    .await
}
