//! The thread that keeps a standby's shards at the newest complete mark.
//!
//! Listings are billed, so a usual round takes only one. A *search* also looks for a successor, a new history and a new base.

use super::{Standby, State};
use crate::archive::ArchiveError;
use crate::archive::follower::{Follower, NamedMark, OnHole, read_mark};
use crate::archive::pursuit::Candidates;
use crate::catalog::Catalog;
use crate::restore::Shape;
use crate::restore::successor::Successor;
use crate::schedule::now_ms;
use crate::store::Store;
use anyhow::Result;
use kvorum_cluster::Location;
use kvorum_node::{MarkId, StandbyStatus};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing::error;

/// The pause between two rounds.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After a fault in the archive, the pause doubles up to this, because each attempt loads a shard again.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(60);
/// How often a round is a search, and how often while the primary is demoted or silent.
const SEARCH_INTERVAL: Duration = Duration::from_secs(60);
const URGENT_SEARCH_INTERVAL: Duration = Duration::from_secs(3);
/// A lasting failure is logged at most this often. The errors of a bucket differ each time, because they name a duration.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Even an idle primary stores a mark within this time.
const SILENCE_MS: u64 = 12_000;

/// What a round begins with.
struct Round {
    servers: Vec<Location>,
    before: StandbyStatus,
    is_woken: bool,
}

/// What keeps a round that has not failed from the newest data.
#[derive(Default)]
struct Shortfall {
    missing: Option<String>,
    /// Why it is unclear which cluster is the latest one.
    doubt: Option<String>,
}

impl Standby {
    pub(super) fn follow_archive(&self) {
        let mut last_search: Option<Instant> = None;
        let mut last_logged = Instant::now();
        let mut pause = POLL_INTERVAL;
        while let Some(round) = self.await_round(pause) {
            let before = &round.before;
            let is_urgent = before.is_demoted || now_ms().saturating_sub(before.reached_ms) > SILENCE_MS;
            let interval = if is_urgent { URGENT_SEARCH_INTERVAL } else { SEARCH_INTERVAL };
            let searches = round.is_woken
                || before.failure.is_some()
                || last_search.is_none_or(|at| at.elapsed() >= interval);
            let outcome = self.follow(&round, searches);
            if searches {
                last_search = Some(Instant::now());
            }
            pause = match outcome {
                Ok(_) | Err(ArchiveError::Store(_)) => POLL_INTERVAL,
                Err(_) => MAX_RETRY_PAUSE.min(2 * pause),
            };
            let (missing, failure) = match outcome {
                Ok(Shortfall { missing, doubt }) => (missing, doubt),
                Err(error) => (None, Some(format!("{:#}", anyhow::Error::from(error)))),
            };
            let may_log = before.failure.is_none() || last_logged.elapsed() >= LOG_INTERVAL;
            if let Some(why) = failure.as_ref().filter(|_| may_log && failure != before.failure) {
                error!(why, "the standby cannot follow the log archive");
                last_logged = Instant::now();
            }
            self.change(|state| {
                state.status.missing = missing;
                state.status.failure = failure;
                state.rounds_ended += 1;
            });
        }
        *self.0.follower.lock() = Follower::new(0);
    }

    /// Waits until the next round is due. `None` once the standby is stopped.
    fn await_round(&self, pause: Duration) -> Option<Round> {
        let due = Instant::now() + pause;
        let mut state = self.0.state.lock();
        loop {
            if state.is_stopped {
                return None;
            }
            let is_due = state.held_until.map_or(due, |held| held.max(due)) <= Instant::now();
            if (state.is_woken || is_due) && !state.survey.servers.is_empty() {
                state.rounds_begun += 1;
                let is_woken = std::mem::take(&mut state.is_woken);
                return Some(Round {
                    servers: state.survey.servers.clone(),
                    before: state.status.clone(),
                    is_woken,
                });
            }
            let wait = due.checked_duration_since(Instant::now()).unwrap_or(POLL_INTERVAL);
            self.0.woken.wait_for(&mut state, wait);
        }
    }

    fn follow(&self, round: &Round, searches: bool) -> Result<Shortfall, ArchiveError> {
        let store = self.0.store.open()?;
        let mut shortfall = Shortfall::default();
        let last = round.before.mark.as_ref();
        let mut candidates = match last {
            Some(last) if !searches => Candidates::after(&store, last)?,
            _ => {
                let cluster_id;
                (cluster_id, shortfall.doubt) = self.choose_cluster(&store)?;
                Candidates::search(&store, &cluster_id, last)?
            }
        };
        if let Some(last) = last.filter(|_| !round.before.holds_mark) {
            candidates.push(last.clone());
        }
        let mut follower = self.0.follower.lock();
        // A promotion has moved the shards meanwhile, so some candidates may lie behind them.
        if follower.last.as_ref().map(|reached| &reached.id) != last {
            return Ok(shortfall);
        }
        let config = self.0.node.config();
        let on_hole = if searches { OnHole::TryLaterBase } else { OnHole::Wait };
        let pursued = candidates.pursue(|id| {
            let target = self.read_mark(&store, id)?;
            let shape = Shape { servers: round.servers.clone(), ..Shape::default() };
            follower.reach(
                &store,
                &target,
                &Successor::plan(&target.mark, &shape, config)?.own_shards(),
                on_hole,
            )
        });
        self.change(|state| state.record_position(&follower));
        match pursued? {
            Some(object) if follower.last.is_none() => {
                Err(anyhow::Error::from(ArchiveError::Missing(object)).into())
            }
            missing => Ok(Shortfall { missing, ..shortfall }),
        }
    }

    /// The latest cluster in the store. If that has become unclear, the previous one and the reason.
    fn choose_cluster(&self, store: &Store) -> Result<(String, Option<String>)> {
        let latest = Catalog::read(store)
            .and_then(|all| Ok(all.latest_successor(&self.0.config.seeds)?.id().to_owned()));
        let mut state = self.0.state.lock();
        match latest {
            Ok(latest) => Ok((state.cluster_id.insert(latest).clone(), None)),
            Err(error) if let Some(known) = &state.cluster_id => {
                Ok((known.clone(), Some(format!("{error:#}"))))
            }
            Err(error) => Err(error),
        }
    }

    /// Needs no request for the mark that it has reached.
    pub(super) fn read_mark(&self, store: &Store, id: &MarkId) -> Result<NamedMark, ArchiveError> {
        let reached = self.0.state.lock().mark.clone();
        if let Some(known) = reached.filter(|known| known.id == *id) {
            return Ok(known);
        }
        let mark = read_mark(store, id, self.0.node.config().build.level)?;
        Ok(NamedMark { id: id.clone(), mark: Arc::new(mark) })
    }
}

impl State {
    pub(super) fn record_position(&mut self, follower: &Follower) {
        let status = &mut self.status;
        status.holds_mark = follower.is_intact;
        status.memory_bytes = follower.memory_bytes();
        let Some(last) = follower.last.as_ref() else { return };
        if status.mark.replace(last.id.clone()).as_ref() != Some(&last.id) {
            status.reached_ms = now_ms();
        }
        status.is_demoted = last.mark.topology.demotion().is_active();
        if follower.is_intact {
            status.shards = follower.shards();
            status.keys = follower.keys();
        }
        self.mark = Some(last.clone());
    }
}
