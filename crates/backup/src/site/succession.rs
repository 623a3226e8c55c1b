//! The rules by which promoting a standby and undoing a demotion compete for a [decision](crate::archive::decisions), and
//! by which servers follow it.
//!
//! Contract: each rule is a pure function of the last decision, which may be outdated. After an upload, its caller applies
//! the same rule to the decision that it has read back.

use super::error::SiteError;
use super::protocol::Claim;
use crate::archive::decisions::{Decision, LastDecision};
use kvorum_cluster::Demotion;
use kvorum_node::{MarkId, Promotion};
use serde::{Deserialize, Serialize};

/// What the mark of a claim says about the primary.
pub(super) struct AtMark {
    pub(super) demotion: Demotion,
    /// The peer addresses of its servers.
    pub(super) peers: Vec<String>,
    /// Whether it reads the same store as the standby, or is too old to prove that.
    pub(super) shares_store: bool,
}

/// The next step of a promotion.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClaimStep {
    /// Record it.
    Decide {
        /// The round to end.
        round: u64,
        /// The claimed mark, or that of an earlier promotion of the same site.
        mark: MarkId,
    },
    /// This promotion of the same servers is recorded, and they follow it.
    Recorded(Promotion),
}

/// The next step of an undo.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum UndoStep {
    /// Record that the demotion of this round is undone.
    Decide(u64),
    /// Store this value, with which the cluster accepts writes.
    Resume(Demotion),
}

/// What a member of the primary does without being asked.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum PrimaryStep {
    Stay,
    /// See [`UndoStep::Resume`].
    Resume(Demotion),
    /// An operator has ended this round without the store.
    RecordUndo(u64),
    /// Store this value, with which the cluster rejects writes.
    GiveWay(Demotion, Promotion),
}

/// What a seed of a standby does without being asked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SeedStep<'a> {
    Follow,
    Stage(&'a Promotion),
    /// Start the staged cluster, which has this ID.
    Start(&'a str),
}

/// The first round without a decision, for a cluster that has reached this one.
pub(super) fn open_round(last: &LastDecision, reached: Demotion) -> u64 {
    next_round(last).max(reached.round())
}

/// An undo never skips this round, because it would hide a promotion that is recorded there meanwhile.
fn next_round(last: &LastDecision) -> u64 {
    last.as_ref().map_or(0, |(ended, _)| ended + 1)
}

pub(super) fn claim_step(
    last: &LastDecision,
    claim: &Claim,
    at_mark: &AtMark,
) -> Result<ClaimStep, SiteError> {
    let round = open_round(last, at_mark.demotion);
    if let Some((_, Decision::Promoted(recorded))) = last {
        return continue_promotion(recorded, round, claim, at_mark);
    }
    if !claim.accepts_data_loss {
        if at_mark.demotion != Demotion::in_round(round, true) {
            return Err(SiteError::MayLoseWrites);
        }
        if !at_mark.shares_store {
            return Err(SiteError::NotShared);
        }
    }
    Ok(ClaimStep::Decide { round, mark: claim.promotion.mark.clone() })
}

fn continue_promotion(
    recorded: &Promotion,
    round: u64,
    claim: &Claim,
    at_mark: &AtMark,
) -> Result<ClaimStep, SiteError> {
    let own = &claim.promotion.servers;
    let has_same_server = recorded.servers.values().any(|identity| own.values().any(|it| it == identity));
    if has_same_server && recorded.successor.is_some() {
        return Ok(ClaimStep::Recorded(recorded.clone()));
    }
    if !has_same_server {
        // Both sites may use the same names, so an address that the primary has proves nothing.
        if !recorded.servers.keys().any(|peer| own.contains_key(peer) && !at_mark.peers.contains(peer)) {
            return Err(already_promoted(recorded));
        }
        // Servers that have all lost their directories may have been a cluster in between.
        if !claim.accepts_data_loss {
            return Err(SiteError::MayLoseWrites);
        }
    }
    Ok(ClaimStep::Decide { round, mark: recorded.mark.clone() })
}

/// The value that demotes a cluster. In a round that has ended, the cluster would resume at once.
pub(super) fn demotion_for(last: &LastDecision, current: Demotion) -> Demotion {
    match last {
        Some((_, Decision::Promoted(_))) => Demotion::in_round(current.round(), true),
        _ => Demotion::in_round(open_round(last, current), true),
    }
}

/// `current` must be active.
pub(super) fn undo_step(last: &LastDecision, current: Demotion) -> Result<UndoStep, SiteError> {
    match last {
        Some((_, Decision::Promoted(promotion))) => Err(already_promoted(promotion)),
        Some((round, Decision::Undone)) if *round >= current.round() => {
            Ok(UndoStep::Resume(resumed(current)))
        }
        _ => Ok(UndoStep::Decide(next_round(last))),
    }
}

pub(super) fn resumed(demoted: Demotion) -> Demotion {
    Demotion::in_round(demoted.round() + 1, false)
}

pub(super) fn primary_step(last: &LastDecision, current: Demotion) -> PrimaryStep {
    match last {
        Some((_, Decision::Promoted(promotion))) => {
            PrimaryStep::GiveWay(demotion_for(last, current), promotion.clone())
        }
        Some((round, Decision::Undone)) if current == Demotion::in_round(*round, true) => {
            PrimaryStep::Resume(resumed(current))
        }
        _ if next_round(last) < current.round() => PrimaryStep::RecordUndo(next_round(last)),
        _ => PrimaryStep::Stay,
    }
}

/// `staged` is the ID of the cluster whose replicas the seed has on its disk.
pub(super) fn seed_step<'a>(last: &'a LastDecision, identity: &str, staged: Option<&str>) -> SeedStep<'a> {
    let Some((_, Decision::Promoted(promotion))) = last else { return SeedStep::Follow };
    match promotion.successor_for(identity) {
        Some(successor) if Some(successor) == staged => SeedStep::Start(successor),
        Some(_) => SeedStep::Stage(promotion),
        None => SeedStep::Follow,
    }
}

pub(super) fn already_promoted(promotion: &Promotion) -> SiteError {
    SiteError::AlreadyPromoted {
        servers: promotion.servers.keys().cloned().collect(),
        at_ms: promotion.mark.at_ms,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::decisions::Decisions;
    use crate::store::tests::stores;

    fn promotion((peer, identity): (&str, &str), at_ms: u64) -> Promotion {
        Promotion {
            mark: MarkId { cluster_id: "old".to_owned(), history_ms: 1, at_ms },
            servers: [(peer.into(), identity.into())].into(),
            successor: Some("new".to_owned()),
            locations: Vec::new(),
        }
    }

    #[test]
    fn a_recorded_promotion_is_continued_only_by_its_own_site() {
        let at_mark =
            AtMark { demotion: Demotion::in_round(0, true), peers: vec!["db".into()], shares_store: true };
        let step = |recorded: &Promotion, server, accepts_data_loss| {
            let claim = Claim { promotion: promotion(server, 40), accepts_data_loss };
            claim_step(&Some((0, Decision::Promoted(recorded.clone()))), &claim, &at_mark)
        };
        let recorded = promotion(("dr", "1"), 30);
        let repeated = Ok(ClaimStep::Decide { round: 1, mark: recorded.mark.clone() });
        assert_eq!(step(&recorded, ("dr", "1"), false), Ok(ClaimStep::Recorded(recorded.clone())));
        assert_eq!(step(&recorded, ("third", "2"), true), Err(already_promoted(&recorded)));
        assert_eq!(step(&recorded, ("dr", "wiped"), false), Err(SiteError::MayLoseWrites));
        assert_eq!(step(&recorded, ("dr", "wiped"), true), repeated);
        assert_eq!(step(&Promotion { successor: None, ..recorded }, ("dr", "1"), false), repeated, "of 0.4");
        let same_names = promotion(("db", "1"), 30);
        assert_eq!(step(&same_names, ("db", "wiped"), true), Err(already_promoted(&same_names)));
    }

    #[test]
    fn without_the_echo_of_the_primary_a_promotion_needs_consent() {
        let at_mark =
            AtMark { demotion: Demotion::in_round(0, true), peers: Vec::new(), shares_store: false };
        let step = |accepts_data_loss| {
            claim_step(&None, &Claim { promotion: promotion(("dr", "1"), 1), accepts_data_loss }, &at_mark)
        };
        assert_eq!(step(false), Err(SiteError::NotShared));
        assert!(step(true).is_ok());
    }

    #[test]
    fn of_a_concurrent_undo_and_promotion_exactly_one_succeeds() {
        let promoted = Decision::Promoted(promotion(("dr", "1"), 10));
        for store in stores(&tempfile::tempdir().unwrap()) {
            for cluster in 0..20 {
                let decisions = &Decisions::of(&store, &cluster.to_string());
                let start = std::sync::Barrier::new(2);
                let decide = |decision| (start.wait(), decisions.decide(0, decision).unwrap()).1;
                std::thread::scope(|scope| {
                    let undoing = scope.spawn(|| decide(&Decision::Undone));
                    assert_eq!(decide(&promoted), undoing.join().unwrap());
                });
            }
        }
    }
}
