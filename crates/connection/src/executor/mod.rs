//! Runs a batch of data commands on a replica of this server, whichever way it has arrived.
//!
//! [`execute`] has the steps: pause, audit, tracking, MONITOR, submission and accounting. An [`Entrance`] only
//! decodes and authorizes its batch before, and encodes the outcome afterwards. So a feature that concerns
//! every command belongs here, or it will be missing for the clients of one entrance.
//!
//! Waiting is left to the entrances, because only they notice that their client has left or lost its permissions.
//! A paused batch is returned, and a blocked command is [accounted](account) for when its wait ends.

mod accounting;
mod announcement;
mod audit;
pub mod submission;

pub use accounting::BatchTimes;
pub use accounting::CommandRuns;
pub use accounting::account;
pub use announcement::Announcement;
pub use announcement::MonitorAudience;
pub use announcement::ReadTracker;
pub use audit::audit;
pub(crate) use audit::audit_batch;
pub use audit::is_audited;
pub use audit::may_be_audited;

use crate::client::Client;
use crate::port::Port;
use crate::port::backend::Failure;
use crate::port::pause::WriteFilter;
use crate::route;
use kvorum_keyspace::Slot;
use kvorum_replica::Batch;
use std::sync::Arc;
use submission::Submission;

/// A way in which a batch reaches the replica that runs it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Entrance {
    /// From a client of the replica's data port.
    DataPort,
    /// Over a link from a server: from its endpoint, or from a former leader.
    ServerLink,
    /// Over a link from a proxy.
    ProxyLink,
    /// Reads from this server's endpoint that can be answered at once, without the link.
    LocalRead,
    /// By the `Forward` RPC: a follower's SCRIPT LOAD, or part of a label query.
    Forward,
}

impl Entrance {
    /// Whether each request has passed the pause and was announced when it arrived. A connection cannot leave that
    /// to the batch: monitors would see a SELECT before the SET that precedes it, CLIENT CACHING applies to a single
    /// command, and a transaction with CLIENT PAUSE would hold itself.
    fn admits_on_arrival(self) -> bool {
        self == Entrance::DataPort
    }

    /// The monitors that have not seen the commands yet.
    fn audience(self) -> Option<MonitorAudience> {
        match self {
            Entrance::ProxyLink => Some(MonitorAudience::PortAndEndpoints),
            // The server of the client has told the endpoints.
            Entrance::ServerLink | Entrance::LocalRead => Some(MonitorAudience::Port),
            Entrance::DataPort | Entrance::Forward => None,
        }
    }
}

/// The client of a batch, as its entrance knows it.
pub trait BatchCaller {
    fn entrance(&self) -> Entrance;

    /// The port that records the batch.
    fn port(&self) -> &Port;

    /// The client that logs name. It may have to be built, so only rare paths call this.
    fn client(&self) -> Arc<Client>;

    /// Whether the audit log of some server has the batch already.
    fn is_audited(&self) -> bool {
        false
    }

    /// Whether the process has stalled since it accepted the client. A link ends with its session instead.
    fn is_outdated(&self) -> bool {
        false
    }

    /// Whether the batch is only a step of a command that has passed the pause of another port, and counts there.
    fn is_auxiliary(&self, _: &CommandRuns) -> bool {
        false
    }

    /// What remembers the keys that the batch reads.
    fn tracker(&self) -> Option<ReadTracker<'_>> {
        None
    }

    /// The reply to a command whose slot has left the shard.
    fn redirection(&self, _: Slot) -> String {
        route::NOT_SERVED.to_owned()
    }

    /// Adds commands to the count that CLIENT LIST shows, if the client is connected to this port.
    fn count_commands(&self, _: u64) {}
}

/// Runs a batch, and returns the sink of `submission`. The first poll decides the batch's place in the log.
///
/// Reads and the batches of links may end early when their replies are large. A direct read leaves `batch` intact for the rest.
#[inline(always)]
#[expect(clippy::result_large_err, reason = "the error returns the batch")]
pub async fn execute<S: Submission>(
    caller: &impl BatchCaller,
    batch: &mut Batch,
    commands: &CommandRuns,
    times: BatchTimes,
    submission: S,
) -> Result<S::Sink, Failure> {
    debug_assert!(batch.len() <= commands.len(), "each command of a batch is counted");
    if batch.writes() > 0 && caller.is_outdated() {
        return Err(Failure::NotRun);
    }
    let port = caller.port();
    let entrance = caller.entrance();
    let is_auxiliary = caller.is_auxiliary(commands);
    let mut unshown = None;
    if !entrance.admits_on_arrival() && !is_auxiliary {
        let filter = || WriteFilter::of_replica(submission.scripts());
        if let Some(until) = port.pause.holds_batch(batch, filter) {
            return Err(Failure::Paused { batch: std::mem::take(batch), until });
        }
        let audience = entrance.audience().filter(|audience| audience.listens(port));
        let monitors = audience.map(|audience| (audience, caller.client().shown_address()));
        unshown = Announcement { tracker: caller.tracker(), monitors }.prepare(port, batch.commands());
        // A longer batch may end early, and monitors must not see the rest twice.
        if let Some(lines) = unshown.take_if(|_| batch.len() == 1) {
            lines.show(port, 1);
        }
    }
    if !caller.is_audited() && may_be_audited(commands) {
        audit_batch(|| caller.client(), batch);
    }
    let outcome = submission.run(batch).await;
    match (unshown, &outcome) {
        (Some(lines), Ok(out)) => lines.show(port, out.replies()),
        (Some(lines), Err(Failure::Unknown)) => lines.show(port, usize::MAX),
        _ => {}
    }
    let mut out = outcome?;
    if !out.is_blocked() && !is_auxiliary {
        account(caller, commands, &mut out, times);
    }
    Ok(out)
}
