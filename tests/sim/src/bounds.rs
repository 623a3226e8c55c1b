//! Upper limits that are checked after the faults have ended: how late a key may expire, how many keys a shard may hold, and how long one
//! fault may stop writes.
//!
//! The invariants in `judge.rs` describe errors that must never happen; a cluster that does nothing satisfies them. The limits here describe
//! progress that must happen in time. Each run checks one of them.

use crate::client::{Client, Reply, Told, Town};
use crate::nemesis::Nemesis;
use crate::trace::say;
use kvorum_cluster::ShardId;
use kvorum_keyspace::{lookup, slot_of};
use kvorum_node::Shard;
use kvorum_replica::Batch;
use kvorum_testkit::random::Random;
use std::time::Duration;
use tokio::time::Instant;

/// The cluster to check, with the shared state of its clients.
pub(crate) struct Bounds<'a> {
    pub(crate) nemesis: &'a mut Nemesis,
    pub(crate) town: &'a Town,
    pub(crate) random: Random,
}

/// A key may expire this much too late or too early, because of messages in transit and clocks that run fast.
const TOLERANCE: Duration = Duration::from_millis(500);
/// Time after which started servers have leaders.
const RECOVERY: Duration = Duration::from_secs(4);

/// Number of keys that expire at the same time.
const FLOOD: usize = 12_000;
/// Number of these keys that are written at once.
const FLOOD_BATCH: usize = 3_000;
/// Their time to live.
const FLOOD_LIFE: Duration = Duration::from_millis(300);
/// Longest time until an expired key is removed.
const REMOVED: Duration = Duration::from_millis(200);

/// Longest time without writes during one fault: a write time-out, a lease, and an election on a network that loses messages.
const OUTAGE: Duration = Duration::from_secs(7);
/// Appends of at least this size are dropped by a network that loses large packets. Nodes here split large values into parts of 32 bytes, so
/// each append with such a part is dropped.
const LARGE: usize = 40;

/// A fault of one server or its network, during which all other servers could continue.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Killed,
    Suspended,
    CutOff,
    /// The other servers do not receive the leader's messages.
    Mute,
    /// The leader does not receive the other servers' messages.
    Deaf,
    /// Large appends of the leader do not arrive; heartbeats do.
    LargeAppendsDropped,
    DiskFull,
    DiskHangs,
}

const FAULTS: [Fault; 8] = [
    Fault::Killed,
    Fault::Suspended,
    Fault::CutOff,
    Fault::Mute,
    Fault::Deaf,
    Fault::LargeAppendsDropped,
    Fault::DiskFull,
    Fault::DiskHangs,
];

impl Bounds<'_> {
    /// Checks one of the limits.
    pub(crate) async fn check(&mut self) -> Result<(), String> {
        match self.random.below(3) {
            0 => self.time_passes().await,
            1 => self.expired_keys_go().await,
            _ => self.a_majority_serves().await,
        }
    }

    fn client(&mut self) -> Client {
        Client::new(self.town.clone(), u32::MAX, self.random.next()).well_informed()
    }

    async fn wait(&mut self, time: Duration) {
        self.nemesis.rage(Instant::now() + time, false).await;
    }

    /// Checks that the log's clock advances without writes, also while servers restart, transfer their leaderships, or are all switched off.
    async fn time_passes(&mut self) -> Result<(), String> {
        const KEYS: usize = 8;
        const SHORT: Duration = Duration::from_secs(15);
        const LONG: Duration = Duration::from_secs(100);
        let mut client = self.client();
        let begun = Instant::now();
        for n in 0..KEYS {
            for (name, life) in [("short", SHORT), ("long", LONG)] {
                let life_ms = life.as_millis().to_string();
                let told = client.ask_for(&["SET", &format!("{name}{n}"), "x", "PX", &life_ms]).await;
                if told != Told::Reply(Reply::Ok) {
                    return Err(format!("liveness after healing: a write was answered {told:?}"));
                }
            }
        }
        let written = Instant::now();
        let wrong = self.random.below(2) == 0;
        if wrong {
            self.nemesis.mistake_clock();
        }
        self.wait(Duration::from_secs(8)).await;
        let servers: Vec<u64> = self.nemesis.machines.keys().copied().collect();
        let meanwhile = match self.random.below(3) {
            0 => {
                servers.iter().for_each(|server| self.nemesis.kill(*server));
                tokio::time::sleep(Duration::from_secs(12)).await;
                for server in servers {
                    self.nemesis.start(server).await;
                }
                "all were switched off"
            }
            1 => {
                for server in servers {
                    self.nemesis.kill(server);
                    self.wait(Duration::from_millis(300)).await;
                    self.nemesis.start(server).await;
                    self.wait(RECOVERY).await;
                }
                "one after the other was started again"
            }
            _ => {
                for _ in 0..4 {
                    self.nemesis.transfer_leadership();
                    self.wait(Duration::from_secs(2)).await;
                }
                "leaders handed over"
            }
        };
        self.wait(RECOVERY).await;
        say!(self.town.trace, "bounds: {meanwhile}, one wrong clock: {wrong}");
        for n in 0..KEYS {
            let key = format!("long{n}");
            let asked = Instant::now();
            let told = client.ask_for(&["PTTL", &key]).await;
            let Told::Reply(Reply::Int(left_ms)) = told else {
                return Err(format!("liveness after healing: PTTL was answered {told:?}"));
            };
            let left = Duration::from_millis(left_ms.unsigned_abs());
            invariant_time_passes(&key, LONG, (asked - written, begun.elapsed()), left)
                .map_err(|why| format!("{why}, while {meanwhile} (one wrong clock: {wrong})"))?;
            if written.elapsed() > SHORT + TOLERANCE {
                let told = client.ask_for(&["GET", &format!("short{n}")]).await;
                if told != Told::Reply(Reply::Null) {
                    let late = written.elapsed() - SHORT;
                    return Err(format!(
                        "time passes while nobody writes: a key is there {late:?} late: {told:?}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Checks that a shard holds few expired keys, even when many expire at once.
    async fn expired_keys_go(&mut self) -> Result<(), String> {
        let shard = self.leader_of_key("{flood}").await?;
        let before = shard.with_keyspace(|keyspace| keyspace.len(0));
        let command = lookup(b"SET").expect("a command of the table");
        let life_ms = FLOOD_LIFE.as_millis().to_string();
        for batch in 0..FLOOD / FLOOD_BATCH {
            let mut commands = Batch::new();
            for n in 0..FLOOD_BATCH {
                let key = format!("{{flood}}{batch}-{n}");
                commands.push(command, 0, &[b"SET", key.as_bytes(), b"x", b"PX", life_ms.as_bytes()]);
            }
            if shard.submit(commands, Box::new(Client::replies())).await.is_err() {
                // The leader changed, so this run cannot check it.
                return Ok(());
            }
        }
        let filled = shard.with_keyspace(|keyspace| keyspace.len(0));
        self.wait(FLOOD_LIFE + TOLERANCE / 5 + REMOVED).await;
        if !shard.serves_for_sure() {
            return Ok(());
        }
        let held = shard.with_keyspace(|keyspace| keyspace.len(0));
        say!(self.town.trace, "bounds: {before} keys, {filled} with those that expire, {held} after that");
        invariant_expired_keys_go(before, held)
    }

    /// Causes one fault of a leader. After a while the other servers must accept writes of any size.
    async fn a_majority_serves(&mut self) -> Result<(), String> {
        let fault = FAULTS[self.random.below(FAULTS.len() as u64) as usize];
        let victim = self.nemesis.leader();
        let servers: Vec<u64> = self.nemesis.machines.keys().copied().collect();
        say!(self.town.trace, "bounds: {fault:?} at {victim}");
        let network = self.nemesis.network.clone();
        let others = servers.iter().copied().filter(|server| *server != victim);
        match fault {
            Fault::Killed => self.nemesis.kill(victim),
            Fault::Suspended => self.nemesis.suspend(victim),
            Fault::CutOff => network.isolate(victim),
            Fault::Mute => others.for_each(|other| network.cut_one_way(victim, other)),
            Fault::Deaf => others.for_each(|other| network.cut_one_way(other, victim)),
            Fault::LargeAppendsDropped => others.for_each(|other| network.drop_appends(victim, other, LARGE)),
            Fault::DiskFull => self.nemesis.machines[&victim].disk.set_capacity(0),
            Fault::DiskHangs => self.nemesis.set_delays(victim, 60_000, 60_000),
        }
        let mut client = self.client();
        let value = "x".repeat(10 * LARGE);
        let mut longest = Duration::ZERO;
        for n in 0..8 {
            // A leader notices only by a write that it cannot replicate.
            let begun = Instant::now();
            loop {
                // A command that was in transit when the fault began may get any reply.
                let told = client.ask_for(&["SET", &format!("during{n}"), &value]).await;
                if told == Told::Reply(Reply::Ok) {
                    break;
                }
                invariant_a_majority_serves(&format!("{fault:?}"), begun.elapsed())?;
                self.wait(Duration::from_millis(50)).await;
            }
            longest = longest.max(begun.elapsed());
        }
        say!(self.town.trace, "bounds: a write took {longest:?} at most, {fault:?}");
        self.nemesis.make_peace().await;
        Ok(())
    }

    /// The replica that leads the shard of a key.
    async fn leader_of_key(&mut self, key: &str) -> Result<Shard, String> {
        let slot = slot_of(key.as_bytes());
        let deadline = Instant::now() + RECOVERY;
        while Instant::now() < deadline {
            for server in self.nemesis.machines.keys() {
                let Some(process) = self.town.directory.get(*server) else { continue };
                let Some(view) = process.node.view() else { continue };
                let owner = view.topology.shards.iter().find(|shard| shard.slots.contains(slot));
                let owner: Option<ShardId> = owner.map(|shard| shard.id);
                let leads = owner.and_then(|owner| process.node.shard(owner));
                if let Some(shard) = leads.filter(Shard::serves_for_sure) {
                    return Ok(shard);
                }
            }
            self.wait(Duration::from_millis(50)).await;
        }
        Err(format!("liveness after healing: no leader for {key}"))
    }
}

/// A key with time to live `life` was set between `lived.1` and `lived.0` ago; `left` must be the rest of `life`.
fn invariant_time_passes(
    key: &str,
    life: Duration,
    lived: (Duration, Duration),
    left: Duration,
) -> Result<(), String> {
    let (longest, shortest) = (life.saturating_sub(lived.0), life.saturating_sub(lived.1));
    if left > longest + TOLERANCE || left + TOLERANCE < shortest {
        return Err(format!(
            "time passes while nobody writes: {key} has {left:?} left where {shortest:?} to {longest:?} are"
        ));
    }
    Ok(())
}

/// The number of stored keys exceeds the number of living keys by at most a tenth.
fn invariant_expired_keys_go(alive: usize, held: usize) -> Result<(), String> {
    if held > alive + alive / 10 {
        return Err(format!("expired keys go: {held} keys are held, {alive} are alive"));
    }
    Ok(())
}

/// A majority of working servers accepts writes within [`OUTAGE`].
fn invariant_a_majority_serves(fault: &str, outage: Duration) -> Result<(), String> {
    if outage > OUTAGE {
        return Err(format!("a majority serves: no write was accepted for {outage:?} during {fault}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_bound_can_fail() {
        let seconds = Duration::from_secs;
        let time = |left| invariant_time_passes("k", seconds(100), (seconds(30), seconds(31)), seconds(left));
        assert!(time(70).is_ok() && time(69).is_ok());
        assert!(time(72).is_err() && time(67).is_err());
        assert!(invariant_expired_keys_go(100, 110).is_ok() && invariant_expired_keys_go(100, 111).is_err());
        assert!(invariant_a_majority_serves("none", OUTAGE).is_ok());
        assert!(invariant_a_majority_serves("none", OUTAGE + seconds(1)).is_err());
    }
}
