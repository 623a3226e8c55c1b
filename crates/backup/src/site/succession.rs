//! The rules by which promoting a standby and undoing a demotion compete for a [decision](crate::archive::decisions).

use super::error::SiteError;
use super::protocol::Claim;
use crate::archive::decisions::{Decision, Decisions, Promotion};
use kvorum_cluster::Demotion;

/// Records a promotion to a mark with this demotion, or returns the earlier one that this standby continues.
pub(super) fn claim(
    decisions: &Decisions<'_>,
    claim: &Claim,
    at_mark: Demotion,
) -> Result<Promotion, SiteError> {
    let mut last = decisions.last()?;
    loop {
        let round = match last {
            Some((_, Decision::Promoted(promotion))) => return continued(promotion, claim),
            Some((undone, Decision::Undone)) => at_mark.round().max(undone + 1),
            None => at_mark.round(),
        };
        if at_mark != Demotion::in_round(round, true) && !claim.accepts_data_loss {
            return Err(SiteError::MayLoseWrites);
        }
        last = Some((round, decisions.decide(round, &Decision::Promoted(claim.promotion.clone()))?));
    }
}

fn continued(recorded: Promotion, claim: &Claim) -> Result<Promotion, SiteError> {
    let own = &claim.promotion.servers;
    if !recorded.servers.keys().any(|peer| own.contains_key(peer)) {
        return Err(already_promoted(recorded));
    }
    // Servers that have all lost their directories may have been a cluster in between.
    let has_same_server = recorded.servers.iter().any(|(peer, identity)| own.get(peer) == Some(identity));
    if has_same_server || claim.accepts_data_loss { Ok(recorded) } else { Err(SiteError::MayLoseWrites) }
}

/// Records that a demotion is undone. Returns the value with which the cluster accepts writes again.
pub(super) fn undo(decisions: &Decisions<'_>, current: Demotion) -> Result<Demotion, SiteError> {
    if let Some(promotion) = decisions.promotion()? {
        return Err(already_promoted(promotion));
    }
    match decisions.decide(current.round(), &Decision::Undone)? {
        Decision::Undone => Ok(Demotion::in_round(current.round() + 1, false)),
        Decision::Promoted(promotion) => Err(already_promoted(promotion)),
    }
}

fn already_promoted(promotion: Promotion) -> SiteError {
    SiteError::AlreadyPromoted {
        servers: promotion.servers.into_keys().collect(),
        at_ms: promotion.mark.at_ms,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::tests::stores;
    use kvorum_node::MarkId;

    fn of((peer, identity): (&str, &str), at_ms: u64, accepts_data_loss: bool) -> Claim {
        let mark = MarkId { cluster_id: "old".to_owned(), history_ms: 1, at_ms };
        Claim {
            promotion: Promotion { mark, servers: [(peer.into(), identity.into())].into() },
            accepts_data_loss,
        }
    }

    #[test]
    fn only_a_current_demotion_needs_no_consent_and_the_first_promotion_counts() {
        for store in stores(&tempfile::tempdir().unwrap()) {
            let decisions = &Decisions::of(&store, "old");
            let promote = |server, at_ms, consents, at_mark| {
                claim(decisions, &of(server, at_ms, consents), at_mark).map(|promotion| promotion.mark.at_ms)
            };
            let [active, demoted, again] = [(0, false), (0, true), (1, true)]
                .map(|(round, is_active)| Demotion::in_round(round, is_active));
            assert_eq!(promote(("b", "1"), 10, false, active), Err(SiteError::MayLoseWrites));
            assert_eq!(undo(decisions, demoted), Ok(Demotion::in_round(1, false)));
            assert_eq!(undo(decisions, demoted), Ok(Demotion::in_round(1, false)));
            assert_eq!(promote(("b", "1"), 20, false, demoted), Err(SiteError::MayLoseWrites));
            assert_eq!(promote(("b", "1"), 30, false, again), Ok(30));

            let taken = SiteError::AlreadyPromoted { servers: vec!["b".to_owned()], at_ms: 30 };
            assert_eq!(undo(decisions, again), Err(taken.clone()));
            assert_eq!(undo(decisions, demoted), Err(taken.clone()));
            assert_eq!(promote(("c", "1"), 40, true, again), Err(taken));
            assert_eq!(promote(("b", "1"), 40, false, again), Ok(30));
            assert_eq!(promote(("b", "wiped"), 40, false, again), Err(SiteError::MayLoseWrites));
            assert_eq!(promote(("b", "wiped"), 40, true, again), Ok(30));
        }
    }

    #[test]
    fn of_a_concurrent_undo_and_promotion_exactly_one_succeeds() {
        let demoted = Demotion::in_round(0, true);
        for store in stores(&tempfile::tempdir().unwrap()) {
            for cluster in 0..20 {
                let decisions = &Decisions::of(&store, &cluster.to_string());
                let start = std::sync::Barrier::new(2);
                std::thread::scope(|scope| {
                    let undoing = scope.spawn(|| (start.wait(), undo(decisions, demoted)).1);
                    start.wait();
                    let promoted = claim(decisions, &of(("b", "1"), 10, false), demoted);
                    assert_ne!(promoted.is_ok(), undoing.join().unwrap().is_ok(), "{promoted:?}");
                });
            }
        }
    }
}
