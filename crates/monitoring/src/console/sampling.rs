//! Samples this server, watches it for events, and writes both to the history.

use super::{Console, wall_ms};
use crate::details;
use crate::events::watch;
use crate::health::cross_slot::{CoordinatorWatch, CrossSlotReport};
use crate::health::databases::CrossSlotWatch;
use crate::health::growth::{ThreadLoads, ThreadWatch};
use crate::health::rejections::{ClientRejection, RejectionTracker};
use crate::health::{balance, proofs};
use crate::history::{History, News};
use crate::samples::databases::DatabaseSize;
use crate::samples::{SAMPLES, STEP_MS, Sample, Sampler};
use kvorum_node::{DatabaseStatus, Shard, next_turn};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Without a page, servers exchange figures and notes this often.
const EXCHANGE: Duration = Duration::from_secs(10);

/// After a start, a server looks for its earlier samples until it has this many new ones.
const LOST_FOR: usize = 30;

/// How often leaders are looked at without news. The ports are looked at in the same turns.
const LOOK: Duration = Duration::from_millis(100);

/// How often clients that leak connections, voters that confirm nothing, and new peers are looked for.
const LEAKS_MS: u64 = 1_000;

/// Figures of this server.
#[derive(Default)]
pub(super) struct LocalState {
    pub(super) samples: VecDeque<Sample>,
    pub(super) rates: BTreeMap<u16, f64>,
    /// The numbers of the ports on which a client seems to leak connections.
    pub(super) leaks: BTreeSet<u16>,
    /// Whether the samples from before this start were found on another server.
    is_complete: bool,
    /// See `Report::unconfirmed`.
    pub(super) unconfirmed: Vec<u64>,
    /// See `HealthFacts::rejections`.
    pub(super) rejections: Vec<ClientRejection>,
    /// See `Report::has_cross_slot_errors`.
    pub(super) has_cross_slot_errors: bool,
    /// See `Report::cross_slot`.
    pub(super) cross_slot: CrossSlotReport,
    /// See `Report::databases`.
    pub(super) databases: Vec<DatabaseStatus>,
    /// See `Report::database_sizes`.
    pub(super) database_sizes: Vec<DatabaseSize>,
    /// See `Report::thread_loads`.
    pub(super) thread_loads: ThreadLoads,
    /// See `Report::shares`.
    pub(super) shares: BTreeMap<u16, balance::Shares>,
    /// See `Report::rejected_peers`.
    pub(super) rejected_peers: BTreeMap<u64, String>,
    /// See `HealthFacts::announce_error`.
    pub(super) announce_error: Option<String>,
}

impl LocalState {
    /// The time from before which samples are missing, while they may still be found; else 0.
    pub(super) fn lost_before_ms(&self) -> u64 {
        let first = self.samples.front().map_or(0, |first| first.at_ms);
        if self.is_complete || self.samples.len() > LOST_FOR { 0 } else { first }
    }

    /// Adds samples from before this start.
    pub(super) fn find(&mut self, lost: Vec<Sample>) {
        let Some(first) = self.samples.front().map(|first| first.at_ms) else { return };
        if self.is_complete || lost.is_empty() {
            return;
        }
        self.is_complete = true;
        let new = std::mem::take(&mut self.samples);
        keep(&mut self.samples, lost.into_iter().filter(|sample| sample.at_ms < first).chain(new));
    }
}

pub(super) fn keep(samples: &mut VecDeque<Sample>, new: impl IntoIterator<Item = Sample>) {
    for sample in new {
        if samples.back().is_none_or(|last| last.at_ms < sample.at_ms) {
            samples.push_back(sample);
        }
    }
    let extra = samples.len().saturating_sub(SAMPLES);
    samples.drain(..extra);
}

impl Console {
    /// Takes samples, writes the journal and exchanges both with the other servers, until it is dropped.
    pub async fn run(self: Arc<Console>) {
        let mut views = self.node.views();
        while self.node.view().is_none() || self.me() == 0 {
            if views.changed().await.is_err() {
                return;
            }
        }
        let Some(view) = self.node.view() else { return };
        let cluster_id = view.topology.cluster_id.clone();
        let _ = self.history.set(History::open(
            &self.node.config().dir,
            &cluster_id,
            self.status.settings().start.history_days,
        ));
        tokio::spawn(Arc::clone(&self).recall());
        tokio::spawn(Arc::clone(&self).check_announced());
        self.in_background(move |console| console.journal.load(&cluster_id)).await;
        let mut watch = watch::Watch::begin(&self.node, &view, self.me(), &self.journal);
        // A server that is killed soon finds this note at its next start.
        self.in_background(|console| console.journal.save()).await;
        let mut sampler = Sampler::default();
        let mut scales = balance::Scales::default();
        let mut confirmations = proofs::Confirmations::default();
        let mut rejections = RejectionTracker::default();
        let mut cross_slot = CrossSlotWatch::default();
        let mut coordinator = CoordinatorWatch::default();
        let mut threads = ThreadWatch::default();
        let mut turn = tokio::time::interval(LOOK);
        turn.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut leaks_step, mut step, mut exchange_at) = (0, 0, Instant::now() + EXCHANGE);
        loop {
            tokio::select! {
                _ = turn.tick() => turn.reset_at(next_turn(LOOK)),
                changed = views.changed() => if changed.is_err() { return },
            }
            let now_ms = wall_ms();
            let view = views.borrow_and_update().clone();
            if let Some(view) = view {
                watch.look(&self.node, &view, now_ms, &self.journal);
            }
            watch.look_at_stall(self.status.stalls().last_stall(), now_ms, &self.journal);
            if now_ms / LEAKS_MS != leaks_step {
                leaks_step = now_ms / LEAKS_MS;
                let leaks = self.status.all_ports().into_iter().filter(details::has_leak);
                let leaks = leaks.map(|port| port.number()).collect();
                self.own.lock().leaks = leaks;
                self.own.lock().unconfirmed = confirmations.look(&self.node, now_ms);
                tokio::spawn(Arc::clone(&self).learn_start_commands());
            }
            if now_ms / STEP_MS == step {
                continue;
            }
            step = now_ms / STEP_MS;
            watch.look_inside(&self.node, now_ms, &self.journal);
            self.sample(&mut sampler, now_ms);
            self.own.lock().rejections = rejections.poll(&self.status, self.node.config());
            let has_cross_slot_errors = cross_slot.poll(self.status.endpoint().map(|port| port.snapshot()));
            self.own.lock().has_cross_slot_errors = has_cross_slot_errors;
            self.own.lock().cross_slot = coordinator.poll(&self.node);
            self.own.lock().thread_loads = threads.poll(&self.node);
            if Instant::now() >= exchange_at {
                exchange_at = Instant::now() + EXCHANGE;
                let shares = self.node.view().map(|view| scales.look(&self.node, &view.topology, now_ms));
                self.own.lock().shares = shares.unwrap_or_default();
                tokio::spawn(Arc::clone(&self).check_announced());
                tokio::spawn(Arc::clone(&self).check_trust());
                let console = Arc::clone(&self);
                tokio::spawn(async move {
                    console.ask_others(EXCHANGE / 2).await;
                    console.look_for_problems();
                    console.in_background(|console| console.journal.save()).await;
                    console.write_history().await;
                });
            }
        }
    }

    async fn check_trust(self: Arc<Console>) {
        let rejected = crate::health::trust::probe(&self.node).await;
        self.own.lock().rejected_peers = rejected;
    }

    async fn check_announced(self: Arc<Console>) {
        if self.status.settings().start.announce_check {
            let ports: Vec<u16> =
                self.status.data_ports().into_iter().map(|(_, port)| port.number()).collect();
            let error =
                proofs::check_announced(self.node.config(), self.status.settings().start.bind, &ports).await;
            self.own.lock().announce_error = error;
        }
    }

    /// Puts the figures from before this start in front of the new ones.
    async fn recall(self: Arc<Console>) {
        let Some(history) = self.history.get() else { return };
        for (server, old) in history.recent(wall_ms()).await.unwrap_or_default() {
            let (mut own, mut others) = (self.own.lock(), self.others.lock());
            let samples = if server == self.me() {
                &mut own.samples
            } else {
                &mut others.entry(server).or_default().samples
            };
            let new = std::mem::take(samples);
            keep(samples, old.into_iter().chain(new));
        }
    }

    /// Gives the history what it lacks. On a full disk, that waits in memory for some minutes.
    pub(super) async fn write_history(&self) {
        let Some(history) = self.history.get().filter(|_| !self.node.is_disk_full()) else { return };
        let (has, now_ms) = (history.summary(), wall_ms());
        let mut news = News { notes: self.journal.notes(), ..News::default() };
        news.notes
            .iter_mut()
            .for_each(|(server, notes)| notes.retain(|note| Some(&note.id) > has.notes.get(server)));
        {
            let (own, others) = (self.own.lock(), self.others.lock());
            for (server, samples) in
                others.iter().map(|(id, other)| (*id, &other.samples)).chain([(self.me(), &own.samples)])
            {
                let is_new = |sample: &&Sample| {
                    has.samples.get(&server).is_none_or(|known| sample.at_ms > *known || *known > now_ms)
                };
                news.samples.insert(server, samples.iter().filter(is_new).cloned().collect());
            }
        }
        // SLOWLOG has whole seconds, and this one is not over.
        let slow = self
            .status
            .data_ports()
            .into_iter()
            .flat_map(|(_, port)| details::slow_commands(&port, has.slow_ms));
        news.slow = slow.filter(|command| command.last_ms + 1000 <= now_ms).collect();
        history.write(news, now_ms).await;
    }

    fn sample(&self, sampler: &mut Sampler, now_ms: u64) {
        let ports = self.status.data_ports();
        let sample = sampler.sample(now_ms, ports, self.status.endpoint(), &self.node);
        let led = Vec::from_iter(self.node.shards_here().into_iter().filter(Shard::serves_for_sure));
        let databases = led.iter().flat_map(Shard::databases).collect();
        let database_sizes = led.iter().flat_map(DatabaseSize::on).collect();
        let mut own = self.own.lock();
        own.database_sizes = database_sizes;
        own.databases = databases;
        keep(&mut own.samples, sample);
        own.rates.clone_from(&sampler.rates);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_started_again_finds_its_samples_on_others() {
        let sample = |at_ms| Sample { at_ms, ..Sample::default() };
        let mut own = LocalState::default();
        assert_eq!(own.lost_before_ms(), 0, "nothing is asked for before the first sample");
        keep(&mut own.samples, [sample(10_000), sample(12_000)]);
        assert_eq!(own.lost_before_ms(), 10_000);
        own.find(Vec::new());
        own.find([2_000, 4_000, 10_000].map(sample).to_vec());
        own.find(vec![sample(6_000)]);
        let times: Vec<u64> = own.samples.iter().map(|sample| sample.at_ms).collect();
        assert_eq!((times, own.lost_before_ms()), (vec![2_000, 4_000, 10_000, 12_000], 0));
    }
}
