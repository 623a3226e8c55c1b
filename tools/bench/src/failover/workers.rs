//! Clients that send commands during a fault, and the recorded outcomes.
//!
//! Each SET has a key of its own, so no later write can hide that it was lost.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use kvorum_testkit::client::connection::Value;
use kvorum_testkit::client::slots::key_in;
use kvorum_testkit::client::{Client, Outcome, Timeouts};
use kvorum_testkit::random::Random;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::systems::Slots;

/// Number of clients of each shard.
const WORKERS: usize = 4;
/// Pause between two commands of one client: the measurement needs the gaps, not the rate.
const PAUSE: Duration = Duration::from_millis(2);
/// Time-out for a reply, after which the client leaves a server that does not answer.
const REPLY: Duration = Duration::from_millis(150);
const TIMEOUT: Timeouts = Timeouts { reply: REPLY, command: Duration::from_secs(30) };

/// The key of the last acknowledged SET of a client.
type Current = Arc<Mutex<Option<String>>>;

/// Running clients on all shards.
pub(super) struct Workers {
    stop: Arc<AtomicBool>,
    began: Instant,
    /// Number of acknowledged writes of each client.
    done: Vec<Arc<AtomicUsize>>,
    tasks: Vec<JoinHandle<Books>>,
}

struct AcknowledgedSet {
    key: String,
    at: Instant,
    /// Set by [`Evidence::losses`].
    is_lost: bool,
}

/// The recorded outcomes of one client.
#[derive(Default)]
pub(super) struct Books {
    shard: usize,
    /// The time of each acknowledged write.
    acknowledged: Vec<Instant>,
    sets: Vec<AcknowledgedSet>,
    counter: String,
    /// The last number that INCR returned for the counter.
    count: u64,
    counters_back: usize,
    /// Acknowledged increments that a later reply no longer had.
    increments_lost: u64,
    stale_reads: usize,
    errors: BTreeMap<String, usize>,
}

impl Books {
    /// Records the reply to an INCR.
    fn counted(&mut self, value: u64) {
        self.counters_back += usize::from(value <= self.count);
        self.increments_lost += (self.count + 1).saturating_sub(value);
        self.count = value;
    }
}

/// The recorded outcomes of all clients.
pub(super) struct Evidence {
    pub(super) began: Instant,
    pub(super) books: Vec<Books>,
}

impl Workers {
    /// Starts clients on shards with these slots.
    pub(super) fn start(
        name: &str,
        shards: &[Slots],
        client: impl Fn() -> Client,
        random: &mut Random,
    ) -> Workers {
        let stop = Arc::new(AtomicBool::new(false));
        let (mut tasks, mut all_done) = (Vec::new(), Vec::new());
        for (shard, slots) in shards.iter().enumerate() {
            let currents: Vec<Current> = (0..WORKERS).map(|_| Current::default()).collect();
            for number in 0..WORKERS {
                let wanted = |slot| slots.iter().any(|&(first, last)| (first..=last).contains(&slot));
                let name = format!("{name}:{shard}:{number}");
                let counter = key_in(&format!("{name}:counter"), 0, wanted);
                let done = Arc::new(AtomicUsize::new(0));
                all_done.push(Arc::clone(&done));
                let worker = Worker {
                    name,
                    slots: slots.clone(),
                    number,
                    client: client().with_timeouts(TIMEOUT),
                    currents: currents.clone(),
                    made: 0,
                    random: random.fork(),
                    done,
                    books: Books { shard, counter, ..Books::default() },
                };
                tasks.push(tokio::spawn(worker.run(Arc::clone(&stop))));
            }
        }
        Workers { stop, began: Instant::now(), done: all_done, tasks }
    }

    /// Waits until each client has had a further write acknowledged, then lets all finish their current command.
    ///
    /// # Errors
    /// When a client has no further write acknowledged within `limit`.
    pub(super) async fn stop_after_progress(self, limit: Duration) -> Result<Evidence> {
        let ended: Vec<usize> = self.done.iter().map(|done| done.load(Ordering::Relaxed)).collect();
        let deadline = Instant::now() + limit;
        while self.done.iter().zip(&ended).any(|(done, before)| done.load(Ordering::Relaxed) == *before) {
            ensure!(Instant::now() < deadline, "a client got nothing done for {limit:?}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.stop.store(true, Ordering::Relaxed);
        let mut books = Vec::new();
        for task in self.tasks {
            books.push(task.await?);
        }
        Ok(Evidence { began: self.began, books })
    }
}

struct Worker {
    name: String,
    slots: Slots,
    number: usize,
    client: Client,
    currents: Vec<Current>,
    made: u64,
    random: Random,
    done: Arc<AtomicUsize>,
    books: Books,
}

impl Worker {
    async fn run(mut self, stop: Arc<AtomicBool>) -> Books {
        while !stop.load(Ordering::Relaxed) {
            match self.random.below(4) {
                0 | 1 => self.write().await,
                2 => self.count().await,
                _ => self.read().await,
            }
            tokio::time::sleep(PAUSE).await;
        }
        for (code, times) in self.client.refusals() {
            *self.books.errors.entry(code.clone()).or_default() += times;
        }
        self.books
    }

    fn acknowledge(&mut self) -> Instant {
        let now = Instant::now();
        self.books.acknowledged.push(now);
        self.done.fetch_add(1, Ordering::Relaxed);
        now
    }

    async fn write(&mut self) {
        self.made += 1;
        let wanted = |slot| self.slots.iter().any(|&(first, last)| (first..=last).contains(&slot));
        let key = key_in(&self.name, self.made, wanted);
        match self.client.call(&["SET", &key, "1"]).await {
            Outcome::Ok(value) if value == Value::ok() => {
                let at = self.acknowledge();
                *self.currents[self.number].lock() = Some(key.clone());
                self.books.sets.push(AcknowledgedSet { key, at, is_lost: false });
            }
            other => self.note(&other),
        }
    }

    async fn count(&mut self) {
        match self.client.call(&["INCR", &self.books.counter]).await {
            Outcome::Ok(Value::Integer(value)) => {
                let value = u64::try_from(value).unwrap_or(0);
                self.acknowledge();
                self.books.counted(value);
            }
            other => self.note(&other),
        }
    }

    /// Reads the key of another client. The result must include every write that was acknowledged before this read began.
    async fn read(&mut self) {
        let other = self.random.below(self.currents.len() as u64) as usize;
        let Some(key) = self.currents[other].lock().clone() else { return };
        match self.client.call(&["GET", &key]).await {
            Outcome::Ok(value) if value.error().is_none() => {
                self.books.stale_reads += usize::from(value == Value::Null);
            }
            other => self.note(&other),
        }
    }

    fn note(&mut self, outcome: &Outcome) {
        let kind = match outcome {
            Outcome::Ok(value) => format!("{value}").split(' ').next().unwrap_or_default().to_owned(),
            // The client itself counts refused attempts.
            Outcome::Refused(_) => return,
            Outcome::Unknown(why) if why.contains("UNKNOWN") => "-UNKNOWN".to_owned(),
            Outcome::Unknown(_) => "no reply".to_owned(),
        };
        *self.books.errors.entry(kind).or_default() += 1;
    }
}

impl Evidence {
    /// The times of all acknowledged writes of a shard, in ascending order.
    pub(super) fn acknowledged(&self, shard: usize) -> Vec<Instant> {
        let mut all: Vec<Instant> = self
            .books
            .iter()
            .filter(|books| books.shard == shard)
            .flat_map(|books| books.acknowledged.clone())
            .collect();
        all.sort_unstable();
        all
    }

    /// Finds the longest gap between two acknowledged writes of a shard between two moments. Returns when it ended, and its length within
    /// these moments. A period with lost writes is a gap, because an isolated master may keep acknowledging.
    pub(super) fn longest_gap(
        &self,
        shard: usize,
        from: Instant,
        until: Instant,
    ) -> Option<(Instant, Duration)> {
        let mut all = self.acknowledged(shard);
        if let Some(lost) = self.lost_period(shard) {
            all.retain(|at| !lost.contains(at));
        }
        let gaps = all.windows(2).filter(|two| two[1] > from && two[0] < until);
        gaps.map(|two| (two[1], two[1].min(until) - two[0].max(from))).max_by_key(|gap| gap.1)
    }

    /// The time from a shard's first lost SET until the first SET after its last lost one.
    fn lost_period(&self, shard: usize) -> Option<Range<Instant>> {
        let sets = self.books.iter().filter(|books| books.shard == shard).flat_map(|books| &books.sets);
        let times = sets.clone().filter(|set| set.is_lost).map(|set| set.at);
        let (first, last) = (times.clone().min()?, times.max()?);
        Some(first..sets.map(|set| set.at).filter(|at| *at > last).min().unwrap_or(last))
    }

    pub(super) fn stale_reads(&self) -> usize {
        self.books.iter().map(|books| books.stale_reads).sum()
    }

    /// Number of errors of all clients, by kind.
    pub(super) fn errors(&self) -> BTreeMap<String, usize> {
        let mut sum = BTreeMap::new();
        for (kind, times) in self.books.iter().flat_map(|books| &books.errors) {
            *sum.entry(kind.clone()).or_default() += times;
        }
        sum
    }

    /// Reads all data back. Returns the number of lost acknowledged writes, and how often a counter went back.
    pub(super) async fn losses(&mut self, client: &mut Client) -> Result<(u64, usize)> {
        let (mut lost, mut back) = (0, 0);
        for books in &mut self.books {
            for set in &mut books.sets {
                set.is_lost = read(client, &set.key).await? == 0;
                lost += u64::from(set.is_lost);
            }
            let count = read(client, &books.counter).await?;
            lost += books.increments_lost + books.count.saturating_sub(count);
            back += books.counters_back + usize::from(count < books.count);
        }
        Ok((lost, back))
    }
}

async fn read(client: &mut Client, key: &str) -> Result<u64> {
    match client.call(&["GET", key]).await {
        Outcome::Ok(Value::Null) => Ok(0),
        Outcome::Ok(value) => {
            ensure!(value.error().is_none(), "GET {key}: {value}");
            Ok(value.text().and_then(|text| text.parse().ok()).unwrap_or(0))
        }
        other => bail!("GET {key}: {other:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_writes_count_as_a_gap() {
        let began = Instant::now();
        let at = |ms| began + Duration::from_millis(ms);
        // The pause from 50 to 70 is the longest between acknowledgements.
        let times = [0, 10, 20, 30, 40, 50, 70];
        let set = |ms| AcknowledgedSet { key: String::new(), at: at(ms), is_lost: (20..=30).contains(&ms) };
        let books =
            Books { acknowledged: times.map(at).into(), sets: times.map(set).into(), ..Books::default() };
        let evidence = Evidence { began, books: vec![books] };
        assert_eq!(evidence.longest_gap(0, began, at(100)), Some((at(40), Duration::from_millis(30))));
    }

    #[test]
    fn later_increments_do_not_hide_lost_ones() {
        let mut books = Books::default();
        [1, 2, 3, 4, 3, 4, 5, 7].into_iter().for_each(|value| books.counted(value));
        assert_eq!((books.increments_lost, books.counters_back, books.count), (2, 1, 7));
    }
}
