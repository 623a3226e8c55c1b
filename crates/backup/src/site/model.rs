//! Checks the rules of `succession` in all interleavings of a primary, a standby of two seeds, and one of a single seed.
//!
//! An upload or a change of the setting may land at any later time, or never. So a command that is killed is just one that
//! takes no further step. Each rule may see an outdated decision and an outdated setting. The primary writes whenever it
//! is not demoted, so a mark has all writes only if it records the current demotion. `KVORUM_FULL=1` raises the bounds.

use super::protocol::Claim;
use super::succession::{self, AtMark, ClaimStep, PrimaryStep, SeedStep, UndoStep};
use crate::archive::decisions::{Decision, LastDecision};
use kvorum_cluster::Demotion;
use kvorum_node::{MarkId, Promotion};
use stateright::{Checker, Model, Property};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The seeds of each standby.
const SITES: [Range<usize>; 2] = [0..2, 2..3];
const SEEDS: usize = 3;

const ONE_WRITER: &str = "without consent, one cluster accepts writes, and it has all acknowledged ones";
const ONE_SUCCESSOR: &str = "there is at most one successor";
const COMPLETES: &str = "a recorded promotion completes by itself";
const HAS_WAY_OUT: &str = "the remedy of each state leaves exactly one writable site";
const OVERRIDE_ENDS: &str = "once the store is back, a primary does not write beside a successor";

/// The value of the setting `demotion`, which also names a mark.
type Value = u8;

#[derive(Clone, Copy, Default)]
struct Sites {
    rounds: u8,
    consents: bool,
    wipes: bool,
    overrides: bool,
    bug: Option<Bug>,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Bug {
    ResumesBeforeUndoIsStored,
    TrustsOldDemotedMark,
    StartsBeforeReadBack,
    NeverStagesAgain,
}

/// What determines the ID of a successor.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
struct Cluster {
    site: usize,
    mark: Value,
    /// A bit for each of its seeds that has lost its first directory.
    wiped: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
enum Stored {
    Undone,
    Promoted(Cluster),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Seed {
    Following,
    Staged(Cluster),
    Started(Cluster),
}

/// A running `standby promote`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Command {
    cluster: Cluster,
    /// The first seed that has not staged its replicas.
    next_seed: usize,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct State {
    demotion: Value,
    decisions: BTreeMap<u8, Stored>,
    uploads: BTreeSet<(u8, Stored)>,
    settings: BTreeSet<Value>,
    seeds: [Seed; SEEDS],
    wiped: u8,
    command: Option<Command>,
    started: BTreeSet<Cluster>,
    /// The cluster that was started with `--without-archive`.
    unrecorded: Option<Cluster>,
    /// An override or a forced repeat has suspended the promises.
    is_suspended: bool,
}

/// What a server of the primary believes: how many decisions there are, and the value of the setting.
#[derive(Clone, Copy, PartialEq, Debug)]
struct Belief {
    decisions: usize,
    demotion: Value,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Action {
    Demote(Belief),
    Undo(Belief),
    PrimaryLooks(Belief),
    UndoWithoutArchive,
    UploadLands(u8, Stored),
    SettingLands(Value),
    BeginPromotion { site: usize, mark: Value },
    Stage,
    Decide { decisions: usize },
    StartWithoutArchive,
    SeedLooks(usize),
    FollowStartedSeed(usize),
    DeleteStaged(usize),
    Wipe(usize),
    RecordLate,
}

fn demotion(value: Value) -> Demotion {
    Demotion::in_round((value / 2).into(), value % 2 == 1)
}

fn value_of(demotion: Demotion) -> Value {
    2 * demotion.round() as u8 + u8::from(demotion.is_active())
}

fn identity(seed: usize, wiped: u8) -> String {
    format!("{seed}-{}", wiped >> seed & 1)
}

impl Cluster {
    fn id(self) -> String {
        format!("{}-{}-{}", self.site, self.mark, self.wiped)
    }

    fn promotion(self) -> Promotion {
        Promotion {
            mark: MarkId { cluster_id: String::new(), history_ms: 0, at_ms: self.mark.into() },
            servers: SITES[self.site]
                .clone()
                .map(|seed| (seed.to_string(), identity(seed, self.wiped)))
                .collect(),
            successor: Some(self.id()),
            locations: Vec::new(),
        }
    }
}

impl State {
    /// The last one of the first `count` decisions.
    fn last(&self, count: usize) -> LastDecision {
        self.decisions.iter().take(count).next_back().map(|(round, stored)| match stored {
            Stored::Undone => (u64::from(*round), Decision::Undone),
            Stored::Promoted(cluster) => (u64::from(*round), Decision::Promoted(cluster.promotion())),
        })
    }

    fn recorded(&self) -> Option<Cluster> {
        if let Some((_, Stored::Promoted(cluster))) = self.decisions.last_key_value() {
            Some(*cluster)
        } else {
            None
        }
    }

    fn truth(&self) -> Belief {
        Belief { decisions: self.decisions.len(), demotion: self.demotion }
    }

    fn cluster_at(&self, site: usize, mark: Value) -> Cluster {
        Cluster { site, mark, wiped: SITES[site].clone().map(|seed| self.wiped & 1 << seed).sum() }
    }

    fn upload(&mut self, round: u64, stored: Stored) {
        self.uploads.insert((round as u8, stored));
    }

    fn start(&mut self, seed: usize, cluster: Cluster) {
        self.seeds[seed] = Seed::Started(cluster);
        self.started.insert(cluster);
    }

    fn is_serving(&self, cluster: Cluster) -> bool {
        SITES[cluster.site].clone().all(|seed| self.seeds[seed] == Seed::Started(cluster))
    }

    fn writable_sites(&self) -> usize {
        let successors = self.started.iter().filter(|cluster| self.is_serving(**cluster)).count();
        successors + usize::from(!demotion(self.demotion).is_active())
    }

    /// Drops the messages that can no longer have an effect.
    fn forget_stale(&mut self) {
        self.uploads.retain(|(round, _)| !self.decisions.contains_key(round));
        self.settings.retain(|value| *value > self.demotion);
    }
}

impl Sites {
    fn claim_step(&self, state: &State, cluster: Cluster, decisions: usize) -> Option<ClaimStep> {
        let last = state.last(decisions);
        let mut at_mark = AtMark { demotion: demotion(cluster.mark), peers: Vec::new(), shares_store: true };
        if self.bug == Some(Bug::TrustsOldDemotedMark) && at_mark.demotion.is_active() {
            at_mark.demotion = Demotion::in_round(succession::open_round(&last, at_mark.demotion), true);
        }
        let claim = Claim { promotion: cluster.promotion(), accepts_data_loss: self.consents };
        succession::claim_step(&last, &claim, &at_mark).ok()
    }

    /// `None` if the action is not possible.
    fn apply(&self, state: &mut State, action: Action) -> Option<()> {
        match action {
            Action::Demote(belief) => {
                let value =
                    succession::demotion_for(&state.last(belief.decisions), demotion(belief.demotion));
                let is_owed = matches!(self.primary_step(state, belief), PrimaryStep::RecordUndo(_));
                (!is_owed && value.round() < self.rounds.into())
                    .then(|| state.settings.insert(value_of(value)))?;
            }
            Action::Undo(belief) => self.undo(state, belief)?,
            Action::PrimaryLooks(belief) => match self.primary_step(state, belief) {
                PrimaryStep::Stay => {}
                PrimaryStep::RecordUndo(round) => state.upload(round, Stored::Undone),
                PrimaryStep::Resume(value) | PrimaryStep::GiveWay(value, _) => {
                    _ = state.settings.insert(value_of(value))
                }
            },
            Action::UndoWithoutArchive => {
                let current = Some(demotion(state.demotion))
                    .filter(|it| it.is_active() && it.round() < self.rounds.into())?;
                state.settings.insert(value_of(succession::resumed(current)));
                state.is_suspended = true;
            }
            Action::UploadLands(round, stored) => _ = state.decisions.entry(round).or_insert(stored),
            Action::SettingLands(value) => state.demotion = state.demotion.max(value),
            Action::BeginPromotion { site, mark } => {
                let step = self.claim_step(state, state.cluster_at(site, mark), state.decisions.len())?;
                let ClaimStep::Decide { mark, .. } = step else { return None };
                let cluster = state.cluster_at(site, mark.at_ms as Value);
                state.command = Some(Command { cluster, next_seed: SITES[site].start });
            }
            Action::Stage => {
                let command =
                    state.command.as_mut().filter(|it| SITES[it.cluster.site].contains(&it.next_seed))?;
                let seed = Some(&mut state.seeds[command.next_seed])
                    .filter(|seed| !matches!(seed, Seed::Started(_)))?;
                *seed = Seed::Staged(command.cluster);
                command.next_seed += 1;
            }
            Action::Decide { decisions } => self.decide(state, decisions)?,
            Action::StartWithoutArchive => {
                let cluster =
                    state.command.take().filter(|it| it.next_seed == SITES[it.cluster.site].end)?.cluster;
                let seed = SITES[cluster.site].start;
                (state.seeds[seed] == Seed::Staged(cluster) && state.unrecorded.is_none()).then_some(())?;
                state.start(seed, cluster);
                state.unrecorded = Some(cluster);
                state.is_suspended = true;
            }
            Action::SeedLooks(seed) => self.look(state, seed)?,
            Action::FollowStartedSeed(seed) => {
                let Seed::Staged(cluster) = state.seeds[seed] else { return None };
                state.seeds.contains(&Seed::Started(cluster)).then(|| state.start(seed, cluster))?;
            }
            Action::DeleteStaged(seed) => {
                matches!(state.seeds[seed], Seed::Staged(_)).then(|| state.seeds[seed] = Seed::Following)?;
            }
            Action::Wipe(seed) => {
                (state.wiped >> seed & 1 == 0).then(|| state.seeds[seed] = Seed::Following)?;
                state.wiped |= 1 << seed;
                state.command = None;
            }
            Action::RecordLate => {
                let cluster = state.unrecorded.filter(|_| state.recorded().is_none())?;
                let round =
                    succession::open_round(&state.last(state.decisions.len()), demotion(cluster.mark));
                state.upload(round, Stored::Promoted(cluster));
            }
        }
        state.forget_stale();
        Some(())
    }

    fn primary_step(&self, state: &State, belief: Belief) -> PrimaryStep {
        succession::primary_step(&state.last(belief.decisions), demotion(belief.demotion))
    }

    fn undo(&self, state: &mut State, belief: Belief) -> Option<()> {
        let current = Some(demotion(belief.demotion)).filter(|current| current.is_active())?;
        match succession::undo_step(&state.last(belief.decisions), current).ok()? {
            UndoStep::Decide(round) => {
                state.upload(round, Stored::Undone);
                if self.bug == Some(Bug::ResumesBeforeUndoIsStored) {
                    state.settings.insert(value_of(succession::resumed(current)));
                }
            }
            UndoStep::Resume(value) => _ = state.settings.insert(value_of(value)),
        }
        Some(())
    }

    fn decide(&self, state: &mut State, decisions: usize) -> Option<()> {
        let cluster = state.command.filter(|it| it.next_seed == SITES[it.cluster.site].end)?.cluster;
        let ClaimStep::Decide { round, mark } = self.claim_step(state, cluster, decisions)? else {
            return None;
        };
        (mark.at_ms == u64::from(cluster.mark) && round <= self.rounds.into()).then_some(())?;
        state.is_suspended |= matches!(state.last(decisions), Some((_, Decision::Promoted(_))));
        state.upload(round, Stored::Promoted(cluster));
        if self.bug == Some(Bug::StartsBeforeReadBack) {
            state.start(SITES[cluster.site].start, cluster);
        }
        Some(())
    }

    fn look(&self, state: &mut State, seed: usize) -> Option<()> {
        let staged = match state.seeds[seed] {
            Seed::Following => None,
            Seed::Staged(cluster) => Some(cluster.id()),
            Seed::Started(_) => return None,
        };
        let last = state.last(state.decisions.len());
        match succession::seed_step(&last, &identity(seed, state.wiped), staged.as_deref()) {
            SeedStep::Follow => return None,
            SeedStep::Stage(_) if self.bug == Some(Bug::NeverStagesAgain) => return None,
            SeedStep::Stage(_) => state.seeds[seed] = Seed::Staged(state.recorded()?),
            SeedStep::Start(_) => state.start(seed, state.recorded()?),
        }
        Some(())
    }

    /// The state once faults end: lost messages stay lost, and servers follow what they find.
    fn settled(&self, state: &State) -> State {
        let mut state =
            State { uploads: BTreeSet::new(), settings: BTreeSet::new(), command: None, ..state.clone() };
        loop {
            let before = state.clone();
            let seeds =
                (0..SEEDS).flat_map(|seed| [Action::SeedLooks(seed), Action::FollowStartedSeed(seed)]);
            for action in [Action::PrimaryLooks(state.truth()), Action::RecordLate].into_iter().chain(seeds) {
                self.apply(&mut state, action);
                self.land_all(&mut state);
            }
            if state == before {
                return state;
            }
        }
    }

    fn land_all(&self, state: &mut State) {
        while let Some((round, stored)) = state.uploads.pop_first() {
            self.apply(state, Action::UploadLands(round, stored));
        }
        while let Some(value) = state.settings.pop_first() {
            self.apply(state, Action::SettingLands(value));
        }
    }

    fn completes(&self, state: &State) -> bool {
        let is_whole = |cluster: &Cluster| *cluster == state.cluster_at(cluster.site, cluster.mark);
        let Some(cluster) = state.recorded().filter(|it| is_whole(it) && !state.is_suspended) else {
            return true;
        };
        let settled = self.settled(state);
        settled.is_serving(cluster) && settled.writable_sites() == 1
    }

    fn has_way_out(&self, state: &State) -> bool {
        if state.is_suspended || state.recorded().is_some() {
            return true;
        }
        let mut state = self.settled(state);
        let undo = Action::Undo(state.truth());
        self.apply(&mut state, undo);
        self.land_all(&mut state);
        state.started.is_empty() && self.settled(&state).writable_sites() == 1
    }

    /// The names of the properties that do not hold.
    fn violations(self) -> BTreeSet<&'static str> {
        let checker = self.checker().finish_when(stateright::HasDiscoveries::Any).spawn_bfs().join();
        println!("{} states", checker.unique_state_count());
        let discoveries = checker.discoveries();
        for (name, path) in discoveries.iter().filter(|_| self.bug.is_none()) {
            println!("{name}: {path}");
        }
        discoveries.into_keys().collect()
    }
}

impl Model for Sites {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            demotion: 0,
            decisions: BTreeMap::new(),
            uploads: BTreeSet::new(),
            settings: BTreeSet::new(),
            seeds: [Seed::Following; SEEDS],
            wiped: 0,
            command: None,
            started: BTreeSet::new(),
            unrecorded: None,
            is_suspended: false,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for decisions in state.decisions.len().saturating_sub(1)..=state.decisions.len() {
            for demotion in state.demotion.saturating_sub(1)..=state.demotion {
                let belief = Belief { decisions, demotion };
                actions.extend([Action::Demote(belief), Action::Undo(belief), Action::PrimaryLooks(belief)]);
            }
            actions.push(Action::Decide { decisions });
        }
        actions.extend(state.uploads.iter().map(|(round, stored)| Action::UploadLands(*round, *stored)));
        actions.extend(state.settings.iter().copied().map(Action::SettingLands));
        for site in 0..SITES.len() {
            actions.extend(
                (state.demotion.saturating_sub(2)..=state.demotion)
                    .map(|mark| Action::BeginPromotion { site, mark }),
            );
        }
        actions.push(Action::Stage);
        for seed in 0..SEEDS {
            actions.extend([
                Action::SeedLooks(seed),
                Action::FollowStartedSeed(seed),
                Action::DeleteStaged(seed),
            ]);
        }
        if self.wipes {
            actions.extend(SITES[0].clone().map(Action::Wipe));
        }
        if self.overrides {
            actions.extend([Action::UndoWithoutArchive, Action::StartWithoutArchive, Action::RecordLate]);
        }
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        self.apply(&mut state, action)?;
        Some(state)
    }

    fn within_boundary(&self, state: &State) -> bool {
        state.uploads.len() <= 2
    }

    fn properties(&self) -> Vec<Property<Sites>> {
        vec![
            Property::always(ONE_WRITER, |model: &Sites, state: &State| {
                let is_lossless = |it: &Cluster| it.mark == state.demotion && demotion(it.mark).is_active();
                model.consents || state.is_suspended || state.started.iter().all(is_lossless)
            }),
            Property::always(ONE_SUCCESSOR, |_, state: &State| {
                state.is_suspended || state.started.len() <= 1
            }),
            Property::always(COMPLETES, Sites::completes),
            Property::always(HAS_WAY_OUT, Sites::has_way_out),
            Property::always(OVERRIDE_ENDS, |model: &Sites, state: &State| {
                !state.is_suspended
                    || state.started.is_empty()
                    || demotion(model.settled(state).demotion).is_active()
            }),
        ]
    }
}

#[test]
fn the_promises_hold_in_all_interleavings() {
    let more = u8::from(std::env::var_os("KVORUM_FULL").is_some_and(|value| value == "1"));
    let none = Sites::default();
    for model in [
        Sites { rounds: 2 + more, ..none },
        Sites { rounds: 1 + 2 * more, wipes: true, ..none },
        Sites { rounds: 1 + 2 * more, consents: true, ..none },
        Sites { rounds: more, consents: true, wipes: true, ..none },
        Sites { rounds: 1 + more, overrides: true, ..none },
    ] {
        assert_eq!(model.violations(), BTreeSet::new());
    }
}

#[test]
fn the_model_finds_each_planted_bug() {
    for (bug, property) in [
        (Bug::ResumesBeforeUndoIsStored, ONE_WRITER),
        (Bug::TrustsOldDemotedMark, ONE_WRITER),
        (Bug::StartsBeforeReadBack, HAS_WAY_OUT),
        (Bug::NeverStagesAgain, COMPLETES),
    ] {
        let found = Sites { rounds: 2, bug: Some(bug), ..Sites::default() }.violations();
        assert!(found.contains(property), "{bug:?}: {found:?}");
    }
}
