//! The state of a standby server, and of a primary that has given way to its standby.

use super::kind::ProblemKind;
use super::problems::{Found, Level, Problem, found, remedy};
use kvorum_cluster::Topology;
use kvorum_node::StandbyStatus;

/// What a standby shows in place of a cluster.
pub(crate) fn describe(status: &StandbyStatus, now_ms: u64, peer: &str) -> Problem {
    let lag_s = status.lag_ms(now_ms) / 1000;
    let (title, mut means) = match &status.mark {
        Some(mark) => (
            format!("This server is a standby, {lag_s} s behind its primary"),
            format!(
                "It has {} keys of cluster {}, and serves no data until it is promoted.",
                status.keys, mark.cluster_id
            ),
        ),
        None => {
            ("This server is a standby without data".to_owned(), "It has not reached a mark yet.".to_owned())
        }
    };
    if status.is_demoted {
        means.push_str(" The primary is demoted.");
    }
    let mut remedies =
        vec![remedy("To continue at this site:", Some(format!("kvorum standby promote --server {peer}")))];
    let (kind, level) = if status.is_behind(now_ms) {
        let cause = match (&status.failure, &status.mark) {
            (Some(why), _) => format!("It cannot follow the log archive: {why}"),
            (None, Some(_)) => {
                "Check that the primary is up, and that its status reports no failing archive.".to_owned()
            }
            (None, None) => "Wait until it has loaded the newest backup and replayed the log.".to_owned(),
        };
        remedies.insert(0, remedy(cause, None));
        (ProblemKind::StandbyBehind, Level::Risk)
    } else {
        (ProblemKind::Standby, Level::Advice)
    };
    Problem { kind, level, title, since_ms: status.started_ms, means, remedies }
}

pub(crate) fn demoted(topology: &Topology, peer: &str) -> Option<Found> {
    topology.demotion().is_active().then(|| {
        let means = "It rejects all writes, because an operator demoted it or its standby was promoted. It keeps its data.";
        let remedies = vec![
            remedy("If the standby was promoted, stop these servers, or make them its standby.", None),
            remedy("Otherwise promote it, or continue here:", Some(format!("kvorum cluster demote --undo --server {peer}"))),
        ];
        found(ProblemKind::Demoted, Level::Bad, "The cluster is demoted".to_owned(), None, means, remedies)
    })
}
