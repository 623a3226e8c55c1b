//! The web console: a page on the HTTP port of every server, and the JSON behind it.
//!
//! Any server answers for the whole cluster. It asks the others over the peer port, at most once a second however many pages are open, and joins
//! their reports with its own view ([`overview`]). Every ten seconds servers exchange their latest figures ([`samples`]) and notes ([`journal`]),
//! also when no page is open, so that a page that is opened after an outage has the figures and events of a server that is gone. Each
//! server also keeps them for some days ([`history`]).
//!
//! Contract: the console changes nothing in the cluster, and no command waits for it. It reads counters that exist for INFO and `/metrics`.
//! Names of clients and keys are only in [`details`], which `http` gives to nobody without the password. Values are nowhere.

mod balance;
mod cache;
mod details;
mod foreign;
mod history;
mod incidents;
mod journal;
mod keys;
mod launcher;
mod memory;
mod overview;
mod problems;
mod proofs;
mod redundancy;
mod samples;
mod totals;
mod watch;

use crate::connection::PortState;
use crate::memory::rejections::OomCause;
use crate::port::memory::AllPorts;
use crate::port::vacancy::PortBackend;
use crate::settings::Settings;
use crate::stats::process;
use crate::{port::Port, stats::clock::wall_time};
use bytes::Bytes;
use details::Details;
use futures::future::BoxFuture;
pub(crate) use history::Span;
use history::{History, News};
use incidents::{Kind, incidents};
use journal::{Fact, Journal, Note, Notes};
use keys::Keys;
use kvorum_cluster::{ServerId, ShardId, View};
use kvorum_node::{AnswersConsole, Node, next_turn};
use overview::{ClusterRow, Overview, PortReport, ReplicaReport, Report};
use parking_lot::{Mutex, RwLock};
use problems::{FirstSeen, Observations};
use samples::{SAMPLES, STEP_MS, Sample, Sampler};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};
use tracing::debug;

/// Reports are asked for again when they are older than this.
const FRESH: Duration = Duration::from_millis(900);

/// Without a page, servers exchange figures and notes this often.
const EXCHANGE: Duration = Duration::from_secs(10);

/// A server that does not answer within this time counts as silent.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(700);

/// `kvorum cluster status` gets reports that are at most this old.
const FRESH_FOR_STATUS: Duration = Duration::from_millis(50);

/// A server that is heard, but has answered no question for this long, cannot be reached.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(3);

/// After a start, a server looks for its earlier samples until it has this many new ones.
const LOST_FOR: usize = 30;

/// A command that takes so long is slow for the list of problems, whatever `slowlog-log-slower-than` says.
const SLOW: Duration = Duration::from_millis(10);

/// Slow commands count as a problem for this time.
const SLOW_SECONDS: u64 = 10;

/// A server that stops tells the others within this time.
const FAREWELL_TIMEOUT: Duration = Duration::from_millis(300);

/// How often leaders are looked at without news. The ports are looked at in the same turns.
const LOOK: Duration = Duration::from_millis(100);

/// How often clients that leak connections, and voters that confirm nothing, are looked for.
const LEAKS_MS: u64 = 1_000;

/// Figures of a step are shown this long after its end, when all servers have them.
const SETTLE_MS: u64 = 1_000;

/// The open client ports by shard.
pub(crate) type OpenPorts = Arc<RwLock<BTreeMap<ShardId, Arc<PortState<PortBackend>>>>>;

/// The console of a server.
pub(crate) struct Console {
    node: Node,
    ports: OpenPorts,
    all_ports: Arc<AllPorts>,
    settings: Arc<Settings>,
    /// Port of the page; 0 when there is none.
    port: u16,
    own: Mutex<Own>,
    /// The command that starts this server again.
    start_command: String,
    journal: Journal,
    /// Opened when the cluster is known.
    history: OnceLock<History>,
    others: Mutex<BTreeMap<u64, Other>>,
    /// When the others were asked last. Held while they are asked, so that one question serves all pages.
    asked: tokio::sync::Mutex<Option<Instant>>,
    /// The last answer to a page.
    shown: Mutex<Shown>,
    /// When problems were first seen, and when the last one was over.
    seen: Mutex<(FirstSeen, Option<u64>)>,
}

/// Figures of this server.
#[derive(Default)]
struct Own {
    samples: VecDeque<Sample>,
    rates: BTreeMap<u16, f64>,
    /// The numbers of the ports on which a client seems to leak connections.
    leaks: BTreeSet<u16>,
    /// Whether the samples from before this start were found on another server.
    is_complete: bool,
    /// See [`Report::unconfirmed`].
    unconfirmed: Vec<u64>,
    /// See [`Report::shares`].
    shares: BTreeMap<u16, balance::Shares>,
    /// See [`Report::announce_error`].
    announce_error: Option<String>,
}

/// The last answers of another server.
#[derive(Default)]
struct Other {
    /// Its report, if it answered the last question.
    report: Option<Report>,
    /// When the first question was asked that it has not answered since, while it was heard.
    unanswered_since: Option<Instant>,
    /// The command that starts it again, from its last report.
    start_command: Option<String>,
    samples: VecDeque<Sample>,
}

/// An answer of `/console/overview`. Pages that ask at the same time share it.
#[derive(Default)]
struct Shown {
    /// When the other servers were asked for it.
    asked: Option<Instant>,
    after_ms: u64,
    text: Bytes,
}

/// A question to another server.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Question {
    /// The server that asks.
    from: u64,
    /// It has the samples up to here.
    samples_after_ms: u64,
    /// It has the notes up to here.
    notes_after: u64,
    /// It has started lately, and lacks its own samples from before this time; 0 when it lacks none.
    lost_before_ms: u64,
    /// It wants slow commands, clients and keys instead. This needs no password, because on the same port all data can be read.
    details: bool,
    /// The name of the span whose slow commands it wants; without one, those in SLOWLOG.
    span: String,
    /// Last notes of a server that stops.
    farewell: Vec<Note>,
}

/// The answer to a [`Question`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Answer {
    report: Report,
    samples: Vec<Sample>,
    notes: Vec<Note>,
    /// Samples that the server that asks has lost.
    lost: Vec<Sample>,
    details: Option<Details>,
}

fn wall_ms() -> u64 {
    wall_time().as_millis() as u64
}

fn millis(duration: Duration) -> u64 {
    duration.as_millis() as u64
}

fn keep(samples: &mut VecDeque<Sample>, new: impl IntoIterator<Item = Sample>) {
    for sample in new {
        if samples.back().is_none_or(|last| last.at_ms < sample.at_ms) {
            samples.push_back(sample);
        }
    }
    let extra = samples.len().saturating_sub(SAMPLES);
    samples.drain(..extra);
}

impl Own {
    /// The time from before which samples are missing, while they may still be found; else 0.
    fn lost_before_ms(&self) -> u64 {
        let first = self.samples.front().map_or(0, |first| first.at_ms);
        if self.is_complete || self.samples.len() > LOST_FOR { 0 } else { first }
    }

    /// Adds samples from before this start.
    fn find(&mut self, lost: Vec<Sample>) {
        let Some(first) = self.samples.front().map(|first| first.at_ms) else { return };
        if self.is_complete || lost.is_empty() {
            return;
        }
        self.is_complete = true;
        let new = std::mem::take(&mut self.samples);
        keep(&mut self.samples, lost.into_iter().filter(|sample| sample.at_ms < first).chain(new));
    }
}

impl Console {
    /// The console of a node whose ports are these. It answers other servers from now on.
    pub(crate) fn new(
        node: &Node,
        (ports, all_ports): (OpenPorts, Arc<AllPorts>),
        settings: Arc<Settings>,
        port: u16,
    ) -> Arc<Console> {
        let console = Arc::new(Console {
            node: node.clone(),
            start_command: launcher::start_command(
                &|name| std::env::var(name).ok(),
                std::process::id(),
                settings.file.as_deref(),
            ),
            ports,
            all_ports,
            settings,
            port,
            own: Mutex::default(),
            journal: Journal::new(&node.config().dir),
            history: OnceLock::new(),
            others: Mutex::default(),
            asked: tokio::sync::Mutex::default(),
            shown: Mutex::default(),
            seen: Mutex::default(),
        });
        node.answer_console(Arc::new(Desk(Arc::downgrade(&console))));
        console
    }

    fn me(&self) -> u64 {
        self.node.server().server_id.map_or(0, |id| id.0)
    }

    fn open_ports(&self) -> Vec<(u16, Arc<Port>)> {
        let ports = self.ports.read();
        ports
            .iter()
            .filter(|(_, shared)| !shared.is_vacant())
            .map(|(id, shared)| (id.0, Arc::clone(&shared.port)))
            .collect()
    }

    /// The ports of the shards, and the Sentinel port.
    fn all_ports(&self) -> Vec<Arc<Port>> {
        self.ports
            .read()
            .values()
            .map(|shared| Arc::clone(&shared.port))
            .chain(self.all_ports.sentinel.clone())
            .collect()
    }

    /// Takes samples, writes the journal and exchanges both with the other servers, until it is dropped.
    pub(crate) async fn run(self: Arc<Console>) {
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
            self.settings.start.history_days,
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
            if now_ms / LEAKS_MS != leaks_step {
                leaks_step = now_ms / LEAKS_MS;
                let leaks = self.all_ports().into_iter().filter(|port| details::has_leak(port));
                let leaks = leaks.map(|port| port.number).collect();
                self.own.lock().leaks = leaks;
                self.own.lock().unconfirmed = confirmations.look(&self.node, now_ms);
            }
            if now_ms / STEP_MS == step {
                continue;
            }
            step = now_ms / STEP_MS;
            watch.look_inside(&self.node, now_ms, &self.journal);
            self.sample(&mut sampler, now_ms);
            if Instant::now() >= exchange_at {
                exchange_at = Instant::now() + EXCHANGE;
                let shares = self.node.view().map(|view| scales.look(&self.node, &view.topology, now_ms));
                self.own.lock().shares = shares.unwrap_or_default();
                tokio::spawn(Arc::clone(&self).check_announced());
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

    async fn check_announced(self: Arc<Console>) {
        if self.settings.start.announce_check {
            let error = proofs::check_announced(self.node.config(), self.settings.start.bind).await;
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
    async fn write_history(&self) {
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
        let slow =
            self.open_ports().into_iter().flat_map(|(_, port)| details::slow_commands(&port, has.slow_ms));
        news.slow = slow.filter(|command| command.last_ms + 1000 <= now_ms).collect();
        history.write(news, now_ms).await;
    }

    /// The answer of `/console/history`, as JSON; `None` when there is no history now.
    pub(crate) async fn past(&self, span: Span) -> Option<String> {
        let past = self.history.get()?.past(span, self.journal.notes(), wall_ms()).await?;
        serde_json::to_string(&past).ok()
    }

    /// Runs work that waits for the disk.
    async fn in_background(self: &Arc<Console>, work: impl FnOnce(&Console) + Send + 'static) {
        let console = Arc::clone(self);
        if let Err(error) = tokio::task::spawn_blocking(move || work(&console)).await {
            debug!(%error, "the journal of the console was not read or written");
        }
    }

    fn sample(&self, sampler: &mut Sampler, now_ms: u64) {
        let ports = self.open_ports();
        let sample = sampler.sample(now_ms, ports.iter().map(|(shard, port)| (*shard, &**port)), &self.node);
        let mut own = self.own.lock();
        keep(&mut own.samples, sample);
        own.rates.clone_from(&sampler.rates);
    }

    /// Tells the other servers that this one stops, so that they know the reason when it is gone. Writes the journal.
    pub(crate) async fn stop(self: &Arc<Console>) {
        let me = self.me();
        if me == 0 {
            return;
        }
        self.journal.note(me, wall_ms(), Fact::Stopping);
        let farewell = self.journal.notes_after(me, 0);
        let farewell = farewell[farewell.len().saturating_sub(20)..].to_vec();
        let question = Question { from: me, farewell, ..Question::default() };
        let question = serde_json::to_string(&question).expect("numbers and texts have a JSON form");
        let telling = self
            .other_servers()
            .into_iter()
            .map(|id| self.node.ask_console(id, question.clone(), FAREWELL_TIMEOUT));
        let writing = tokio::time::timeout(FAREWELL_TIMEOUT, self.write_history());
        let _ = futures::future::join(futures::future::join_all(telling), writing).await;
        self.in_background(|console| console.journal.save()).await;
    }

    fn other_servers(&self) -> Vec<ServerId> {
        let me = self.me();
        let view = self.node.view();
        view.into_iter()
            .flat_map(|view| view.topology.servers.keys().copied().collect::<Vec<_>>())
            .filter(|id| id.0 != me)
            .collect()
    }

    /// Asks all other servers for reports, unless that was done lately. Returns when they were asked.
    async fn ask_others(&self, fresh: Duration) -> Instant {
        let mut asked = self.asked.lock().await;
        if let Some(asked) = asked.filter(|asked| asked.elapsed() < fresh) {
            return asked;
        }
        // A server that does not answer takes time. This may not delay the next question, which tells that the server is down.
        let began = Instant::now();
        let me = self.me();
        let servers = self.other_servers();
        let asking = servers.iter().map(|id| async {
            let samples =
                self.others.lock().get(&id.0).and_then(|other| other.samples.back().map(|last| last.at_ms));
            let question = Question {
                from: me,
                samples_after_ms: samples.unwrap_or(0),
                notes_after: self.journal.last(id.0),
                lost_before_ms: self.own.lock().lost_before_ms(),
                ..Question::default()
            };
            let answer = self.ask(*id, &question).await;
            let mut others = self.others.lock();
            let other = others.entry(id.0).or_default();
            other.report = None;
            let heard = self.node.peers().get(id).and_then(|peer| peer.heard);
            let is_heard = heard.is_some_and(|heard| millis(heard) < overview::HEARD_MS);
            other.unanswered_since =
                (answer.is_none() && is_heard).then(|| other.unanswered_since.unwrap_or(began));
            if let Some(answer) = answer {
                other.start_command.clone_from(&answer.report.start_command);
                keep(&mut other.samples, answer.samples);
                other.report = Some(answer.report);
                drop(others);
                self.own.lock().find(answer.lost);
                self.journal.learn(id.0, answer.notes);
            }
        });
        futures::future::join_all(asking).await;
        self.others.lock().retain(|id, _| servers.contains(&ServerId(*id)));
        *asked = Some(began);
        began
    }

    async fn ask(&self, server: ServerId, question: &Question) -> Option<Answer> {
        let question = serde_json::to_string(question).expect("numbers and texts have a JSON form");
        let answer = self.node.ask_console(server, question, ANSWER_TIMEOUT).await;
        let answer = answer.map_err(|error| error.to_string());
        match answer.and_then(|text| serde_json::from_str(&text).map_err(|error| error.to_string())) {
            Ok(answer) => Some(answer),
            Err(error) => {
                debug!(server = server.0, error, "the console of a server does not answer");
                None
            }
        }
    }

    fn report(&self) -> Report {
        let own = self.own.lock();
        let last = own.samples.back();
        let of_port = |port: &Port, commands_per_second| PortReport {
            offset: (!port.is_sentinel).then(|| port.number - self.node.config().base_port),
            connections: port.clients.len() as u64,
            max_connections: port.most_connections(),
            commands_per_second,
            leak: own.leaks.contains(&port.number),
            slow: port.slowlog.count_since(wall_time().as_secs().saturating_sub(SLOW_SECONDS), SLOW),
        };
        let rate = |shard| own.rates.get(&shard).copied().unwrap_or(0.0);
        let ports = self.open_ports().into_iter().map(|(shard, port)| (shard, of_port(&port, rate(shard))));
        let replicas = self.node.describe().replicas.into_iter().map(|status| {
            let shard = self.node.shard(ShardId(status.shard));
            ReplicaReport {
                data: shard.as_ref().map(kvorum_node::Shard::occupancy),
                staged_bytes: shard.as_ref().map_or(0, kvorum_node::Shard::staged_bytes),
                serves: shard.as_ref().is_some_and(kvorum_node::Shard::serves_for_sure),
                age_ms: shard.and_then(|shard| shard.data_age()).map(millis),
                status,
            }
        });
        let heard = self.node.peers().into_iter().filter_map(|(id, peer)| Some((id.0, millis(peer.heard?))));
        let rejected = OomCause::ALL.into_iter().filter_map(|cause| {
            let ages = self.open_ports().into_iter().filter_map(|(_, port)| port.stats.oom.age(cause));
            Some((cause, millis(ages.min()?)))
        });
        let offered = self.settings.offered.borrow();
        Report {
            server: self.me(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            started_ms: millis(process::start()),
            console_port: self.port,
            memory_bytes: kvorum_platform::memory::usage().resident_bytes,
            memory_short: self.node.is_memory_short(),
            memory: Some(*self.all_ports.memory.lock()),
            rejected_ms: rejected.collect(),
            disk_full: self.node.is_disk_full(),
            cpu_cores: last.map_or(0.0, |last| last.cpu_ms as f64 / last.step_ms.max(1) as f64),
            ports: ports.collect(),
            sentinel: self.all_ports.sentinel.as_deref().map(|port| of_port(port, 0.0)),
            settings: Some(offered.values.0.clone()),
            password_mark: Some(offered.password.mark()),
            exposures: self.settings.exposures(self.node.config()),
            claimed_by: self.node.claimed_by(),
            standalone: self.settings.start.standalone,
            start_command: Some(self.start_command.clone()),
            unready: self.node.unready(),
            backup_failure: self.settings.backup_failure.borrow().clone(),
            announce_error: own.announce_error.clone(),
            is_unrecorded: self.node.is_unrecorded(),
            unconfirmed: own.unconfirmed.clone(),
            shares: own.shares.clone(),
            replicas: replicas.collect(),
            heard_ms: heard.collect(),
            led_ms: self.node.since_led().into_iter().map(|(shard, ago)| (shard.0, millis(ago))).collect(),
        }
    }

    /// The reports of all servers that answered the last question, this one included.
    fn reports(&self) -> BTreeMap<u64, Report> {
        let others = self.others.lock();
        let answered = others.iter().filter_map(|(id, other)| Some((*id, other.report.clone()?)));
        answered.chain([(self.me(), self.report())]).collect()
    }

    /// Servers whose last own note is that they stop.
    fn stopped(notes: &Notes) -> BTreeSet<u64> {
        let is_stopped = |notes: &Vec<Note>| notes.last().is_some_and(|last| last.fact == Fact::Stopping);
        notes.iter().filter(|(_, notes)| is_stopped(notes)).map(|(id, _)| *id).collect()
    }

    fn state(&self, view: &View, notes: &Notes) -> Overview {
        let (me, now_ms) = (self.me(), wall_ms());
        let reports = self.reports();
        let (mut servers, shards) = overview::join(view, me, now_ms, &reports);
        for server in &mut servers {
            let build = self.node.build_of(ServerId(server.id)).filter(|_| server.version.is_some());
            server.commit = build.map(|build| build.commit);
            server.has_other_topology = self.node.has_other_topology(ServerId(server.id));
            server.foreign_cluster = self.node.foreign_cluster_at(ServerId(server.id));
            let others = self.others.lock();
            let other = others.get(&server.id);
            let command = other.and_then(|other| other.start_command.clone());
            server.start_command = command.unwrap_or_else(|| launcher::for_another(&self.start_command));
            let since = other.and_then(|other| other.unanswered_since);
            server.is_unreachable =
                server.up && since.is_some_and(|since| since.elapsed() >= UNREACHABLE_AFTER);
        }
        let stopped = Console::stopped(notes);
        let hold_ms = self.settings.failover_hold_ms.get();
        let is_importing = view.topology.setting(kvorum_cluster::IMPORT_MODE) == 1;
        let crowded = &problems::crowded_zones(&view.topology, self.node.meta_voters());
        let shares = shards
            .iter()
            .filter_map(|shard| Some((shard.id, *reports.get(&shard.leader?)?.shares.get(&shard.id)?)));
        let peer = self.node.config().peer_addr();
        let uneven = &balance::uneven(&view.topology, &shares.collect(), &peer);
        let shortages = &[
            redundancy::problems(&self.node.shortages(), &servers, &peer),
            redundancy::blocked_leaves(&self.node.blocked_leaves(), &peer),
        ]
        .concat();
        let scene = Observations {
            me,
            servers: &servers,
            shards: &shards,
            hold_ms,
            stopped: &stopped,
            crowded,
            is_importing,
            uneven,
            shortages,
        };
        let problems = {
            let (seen, over) = &mut *self.seen.lock();
            let had = !seen.is_empty();
            let problems = problems::problems(&scene, now_ms, seen);
            if had && problems.is_empty() {
                *over = Some(now_ms);
            }
            problems
        };
        let topology = &view.topology;
        let moves = topology.all_replicas().filter(|(_, replica)| !replica.stage.is_settled()).map(
            |(shard, replica)| {
                let how = if replica.stage.has_arrived() { "leaves" } else { "comes to" };
                format!("A replica of shard {} {how} server {}", shard.id, replica.server)
            },
        );
        Overview {
            now_ms,
            server: me,
            cluster: Some(ClusterRow {
                id: topology.cluster_id.clone(),
                mode: topology.mode.to_string(),
                durability: topology.durability.to_string(),
                level: topology.level,
            }),
            well_since_ms: None,
            problems,
            servers,
            shards,
            moves: moves.chain(balance::moves(topology, &reports)).collect(),
            upgrade: self.node.upgrade_notice(),
            backup_ms: Some(topology.backups.last_ms).filter(|at_ms| *at_ms > 0),
            events: Vec::new(),
            columns: &samples::COLUMNS,
            rows: Vec::new(),
        }
    }

    /// Looks for problems while no page is open, so that their beginnings are known.
    fn look_for_problems(&self) {
        if let Some(view) = self.node.view() {
            self.state(&view, &self.journal.notes());
        }
    }

    /// The answer of `/console/overview`, as JSON, with figures that are newer than `after_ms`.
    pub(crate) async fn overview(&self, after_ms: u64) -> Bytes {
        let text = |overview: &Overview| {
            let text = serde_json::to_string(overview).expect("numbers and texts have a JSON form");
            Bytes::from(text + "\n")
        };
        let Some(view) = self.node.view().filter(|_| !self.node.is_removed()) else {
            return text(&self.alone());
        };
        let asked = Some(self.ask_others(FRESH).await);
        let mut shown = self.shown.lock();
        if (shown.asked, shown.after_ms) != (asked, after_ms) {
            let notes = self.journal.notes();
            let mut overview = self.state(&view, &notes);
            overview.events = incidents(&notes);
            overview.rows = self.rows(after_ms, overview.now_ms.saturating_sub(SETTLE_MS));
            overview.well_since_ms = overview.problems.is_empty().then(|| self.well_since(&overview));
            *shown = Shown { asked, after_ms, text: text(&overview) };
        }
        shown.text.clone()
    }

    fn rows(&self, after_ms: u64, until_ms: u64) -> Vec<samples::Row> {
        let (own, others) = (self.own.lock(), self.others.lock());
        let all = others.values().map(|other| &other.samples).chain([&own.samples]);
        samples::rows(all, after_ms, until_ms)
    }

    /// When the last trouble was over, or when the first server started.
    fn well_since(&self, overview: &Overview) -> u64 {
        let trouble =
            overview.events.iter().filter(|event| event.kind.is_trouble() && event.kind != Kind::Replica);
        let over = trouble.filter_map(|event| event.until_ms).max().max(self.seen.lock().1);
        over.or_else(|| overview.servers.iter().filter_map(|server| server.started_ms).min())
            .unwrap_or(overview.now_ms)
    }

    /// The answer of a server that knows no cluster.
    fn alone(&self) -> Overview {
        let (now_ms, peer) = (wall_ms(), self.node.config().peer_addr());
        let was = self.node.describe().was;
        let (title, means, remedy) = match (&was, self.node.server().cluster_id) {
            _ if self.node.is_removed() => (
                "This server was removed from its cluster".to_owned(),
                "It serves no data. The cluster goes on without it.".to_owned(),
                problems::Remedy { text: "Stop it. To add it again, empty its data directory and use `kvorum cluster join`.".to_owned(), command: None },
            ),
            (Some(was), _) => (
                "This server waits to be taken in again".to_owned(),
                format!("Its data directory cannot be trusted ({}). The cluster gives it a new place by itself when a majority is up.", was.why),
                problems::Remedy { text: "See the cluster on another server.".to_owned(), command: None },
            ),
            (None, Some(_)) => (
                "This server waits for its cluster".to_owned(),
                "It knows nothing of its cluster yet, because it has not heard a majority of the servers.".to_owned(),
                problems::Remedy { text: "Start the other servers.".to_owned(), command: None },
            ),
            (None, None) => (
                "This server belongs to no cluster yet".to_owned(),
                "It serves no data.".to_owned(),
                problems::Remedy {
                    text: "Make a cluster of running servers, or add this one to a cluster with `kvorum cluster join`:".to_owned(),
                    command: Some(format!("kvorum cluster create --servers {peer},…")),
                },
            ),
        };
        let problem = problems::Problem {
            level: problems::Level::Bad,
            title,
            since_ms: millis(process::start()),
            means,
            remedies: vec![remedy],
        };
        Overview {
            now_ms,
            server: 0,
            cluster: None,
            well_since_ms: None,
            problems: vec![problem],
            servers: Vec::new(),
            shards: Vec::new(),
            moves: Vec::new(),
            upgrade: None,
            backup_ms: None,
            events: Vec::new(),
            columns: &samples::COLUMNS,
            rows: Vec::new(),
        }
    }

    /// The answer of `/console/details`, as JSON: slow commands, clients and keys of all servers. Only for those who know the password.
    pub(crate) async fn details(&self, span: Option<Span>) -> String {
        let name = span.map_or("", Span::name).to_owned();
        let question = Question { from: self.me(), details: true, span: name, ..Question::default() };
        let servers = self.other_servers();
        let asking = servers.iter().map(|id| self.ask(*id, &question));
        let mut details = self.own_details(span);
        for other in
            futures::future::join_all(asking).await.into_iter().flatten().filter_map(|answer| answer.details)
        {
            details.add(other);
        }
        serde_json::to_string(&details).expect("numbers and texts have a JSON form")
    }

    fn own_details(&self, span: Option<Span>) -> Details {
        let ports = self.open_ports();
        let mut has = self.history.get().map(History::summary).unwrap_or_default();
        let (older, after_ms) =
            span.and_then(|span| has.slow.remove(&span)).map(|slow| (slow, has.slow_ms)).unwrap_or_default();
        let mut details = details::of_ports(self.all_ports().iter().map(|port| &**port), after_ms);
        details.add(Details { slow: older, ..Details::default() });
        for (id, _) in &ports {
            if let Some(shard) = self.node.shard(ShardId(*id))
                && shard.serves_for_sure()
            {
                details.keys.add(shard.with_keyspace(|keyspace| Keys::of(keyspace, wall_ms())));
            }
        }
        details
    }

    fn answer(&self, question: Question) -> Answer {
        if !question.farewell.is_empty() {
            self.journal.learn(question.from, question.farewell);
            return Answer::default();
        }
        if question.details {
            return Answer {
                details: Some(self.own_details(Span::named(&question.span))),
                ..Answer::default()
            };
        }
        let samples = self
            .own
            .lock()
            .samples
            .iter()
            .filter(|sample| sample.at_ms > question.samples_after_ms)
            .cloned()
            .collect();
        let notes = self.journal.notes_after(self.me(), question.notes_after);
        let others = self.others.lock();
        let kept = others.get(&question.from).into_iter().flat_map(|other| &other.samples);
        let lost = kept.filter(|sample| sample.at_ms < question.lost_before_ms).cloned().collect();
        drop(others);
        Answer { report: self.report(), samples, notes, lost, details: None }
    }

    /// Whether a host name belongs to a server of this cluster.
    pub(crate) fn is_server(&self, host: &str) -> bool {
        let node = self.node.config();
        let is = |name: &str| name.eq_ignore_ascii_case(host);
        let view = self.node.view();
        let servers = view.iter().flat_map(|view| view.topology.servers.values());
        is(&node.host)
            || servers
                .into_iter()
                .any(|server| is(&server.host) || server.peer.as_ref().is_some_and(|peer| is(peer.host())))
    }
}

/// Answers the questions of other servers. It does not keep the console alive.
struct Desk(Weak<Console>);

impl AnswersConsole for Desk {
    fn answer(&self, question: &str) -> String {
        let question = serde_json::from_str(question).unwrap_or_default();
        let answer = self.0.upgrade().map(|console| console.answer(question)).unwrap_or_default();
        serde_json::to_string(&answer).expect("numbers and texts have a JSON form")
    }

    fn problems(&self) -> BoxFuture<'_, Option<Vec<serde_json::Value>>> {
        Box::pin(async move {
            let console = self.0.upgrade()?;
            let problems = match console.node.view().filter(|_| !console.node.is_removed()) {
                Some(view) => {
                    console.ask_others(FRESH_FOR_STATUS).await;
                    console.state(&view, &console.journal.notes()).problems
                }
                None => console.alone().problems,
            };
            problems.iter().map(|problem| serde_json::to_value(problem).ok()).collect()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_started_again_finds_its_samples_on_others() {
        let sample = |at_ms| Sample { at_ms, ..Sample::default() };
        let mut own = Own::default();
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
