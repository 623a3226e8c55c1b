//! Shows a server's [state in a pair of sites](SiteState) as problems.

use super::kind::ProblemKind;
use super::problems::{Found, Level, Problem, Remedy, remedy};
use kvorum_node::{Explanation, SiteState, StandbyStatus};

/// What a standby shows in place of a cluster, the worst first.
pub(crate) fn describe(state: &SiteState, status: &StandbyStatus, now_ms: u64, peer: &str) -> Vec<Problem> {
    let mut own = problem(ProblemKind::Standby, Level::Advice, state.explain(peer));
    match &status.mark {
        Some(mark) => {
            own.title.push_str(&format!(", {} s behind its primary", status.lag_ms(now_ms) / 1000));
            own.means.push_str(&format!(" It has {} keys of cluster {}.", status.keys, mark.cluster_id));
        }
        None => own.title.push_str(", without data so far"),
    }
    if status.is_demoted {
        own.means.push_str(" The primary is demoted.");
    }
    if status.is_behind(now_ms) {
        own.kind = ProblemKind::StandbyBehind;
        own.level = Level::Risk;
        own.remedies.insert(0, remedy(cause_of_lag(status), None));
    }
    let mut problems = Vec::from_iter(obstacles(status, peer));
    problems.push(own);
    for problem in &mut problems {
        problem.since_ms = status.started_ms;
    }
    problems
}

fn cause_of_lag(status: &StandbyStatus) -> String {
    match status {
        StandbyStatus { failure: Some(why), .. } => format!("It cannot follow the log archive: {why}"),
        StandbyStatus { missing: Some(object), .. } => {
            format!("It waits for {object}, or for the primary's next backup.")
        }
        StandbyStatus { mark: None, .. } => {
            "Wait until it has loaded the newest backup and replayed the log.".to_owned()
        }
        _ => "Check that the primary is up, and that its status reports no failing archive.".to_owned(),
    }
}

fn obstacles(status: &StandbyStatus, peer: &str) -> Option<Problem> {
    let causes = status.start_failure.iter().chain(&status.obstacles);
    let mut remedies = Vec::from_iter(causes.map(|why| remedy(format!("Obstacle: {why}."), None)));
    if remedies.is_empty() {
        return None;
    }
    let rehearsal = format!("kvorum standby promote --dry-run --server {peer}");
    remedies.push(remedy("After the repair, rehearse:", Some(rehearsal)));
    Some(Problem {
        kind: ProblemKind::StandbyObstacle,
        level: Level::Risk,
        title: "A promotion of this standby could fail".to_owned(),
        since_ms: 0,
        means: "It may not be able to take over when the primary is lost.".to_owned(),
        remedies,
    })
}

/// The problem of a cluster that is not the only writable one of its sites.
pub(crate) fn of_member(state: &SiteState, peer: &str) -> Option<Found> {
    let kind = match state {
        SiteState::Demoted | SiteState::Replaced(_) => ProblemKind::Demoted,
        SiteState::Rivalled(_) => ProblemKind::TwoSitesWritable,
        _ => return None,
    };
    Some((problem(kind, Level::Bad, state.explain(peer)), None))
}

/// A problem that has no time yet.
pub(crate) fn problem(kind: ProblemKind, level: Level, explanation: Explanation) -> Problem {
    let Explanation { title, means, ways_out } = explanation;
    let remedies =
        ways_out.into_iter().map(|way| Remedy { text: way.text.to_owned(), command: way.command }).collect();
    Problem { kind, level, title: title.to_owned(), since_ms: 0, means, remedies }
}
