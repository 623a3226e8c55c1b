//! The election that is under way, as far as one replica takes part in it.
//!
//! An election needs three syncs in a row: the candidate saves its vote, the voters save theirs, and all save who has won. On slow disks
//! that takes longer than any election timeout, and a replica that campaigned meanwhile would split the vote or depose the winner. So
//! the waits here grow with the measured sync time. Safety does not depend on them.
//!
//! After granting a pre-vote or persisting a vote, a replica does not campaign for two to four times its last
//! sync latency. While persisting a vote, it grants no pre-vote. A new leader keeps sending heartbeats while
//! followers persist its vote.

use std::time::Duration;

use parking_lot::Mutex;

use crate::env::clock::Environment;

/// Longest wait for another replica to save a vote.
pub(crate) const VOTE_TIMEOUT: Duration = Duration::from_secs(20);

/// The requests for votes that this replica has sent, the votes that it saves, and the pre-votes that it has granted.
#[derive(Debug)]
pub(crate) struct Ballots {
    environment: Environment,
    asking: Mutex<Activity>,
    saving: Mutex<Activity>,
    /// The highest term for which a pre-vote was granted, and when the first one was.
    granted: Mutex<Option<(u64, Duration)>>,
    /// When a member last answered a heartbeat while it was saving this leader's vote.
    member_saving: Mutex<Duration>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Activity {
    open: usize,
    ended: Option<Duration>,
}

/// Ends when it is dropped.
pub(crate) struct Ballot<'a> {
    activity: &'a Mutex<Activity>,
    environment: &'a Environment,
}

impl Ballots {
    pub(super) fn new(environment: Environment) -> Ballots {
        Ballots {
            environment,
            asking: Mutex::default(),
            saving: Mutex::default(),
            granted: Mutex::default(),
            member_saving: Mutex::default(),
        }
    }

    /// This replica asks for a vote or a pre-vote.
    pub(crate) fn ask(&self) -> Ballot<'_> {
        self.begin(&self.asking)
    }

    /// This replica saves a vote.
    pub(crate) fn save(&self) -> Ballot<'_> {
        self.begin(&self.saving)
    }

    fn begin<'a>(&'a self, activity: &'a Mutex<Activity>) -> Ballot<'a> {
        activity.lock().open += 1;
        Ballot { activity, environment: &self.environment }
    }

    pub(super) fn is_saving(&self) -> bool {
        self.saving.lock().open > 0
    }

    /// The last moment at which this replica asked for a vote or saved one.
    pub(super) fn last(&self) -> Duration {
        let last = |activity: &Mutex<Activity>| {
            let Activity { open, ended } = *activity.lock();
            if open > 0 { self.environment.now() } else { ended.unwrap_or_default() }
        };
        last(&self.asking).max(last(&self.saving))
    }

    /// Only the first one of a term counts, so that a candidate without a majority cannot keep this replica from campaigning.
    pub(super) fn pre_vote_granted(&self, term: u64) {
        let mut granted = self.granted.lock();
        if granted.is_none_or(|(known, _)| known < term) {
            *granted = Some((term, self.environment.now()));
        }
    }

    /// When the next message of the election should have arrived, if a sync takes this long.
    pub(super) fn settled_at(&self, sync_time: Duration) -> Duration {
        let granted = self.granted.lock().map(|(_, at)| at);
        let saved = self.saving.lock().ended;
        // A vote may have to wait for a sync that has begun before it.
        granted.max(saved).map_or(Duration::ZERO, |at| at + 2 * sync_time)
    }

    /// A member will acknowledge this leader's heartbeats when it has saved the vote.
    pub(super) fn member_is_saving(&self) {
        *self.member_saving.lock() = self.environment.now();
    }

    /// From when on a leader that was elected at this time can expect acknowledgements.
    pub(super) fn established_at(&self, elected: Duration) -> Duration {
        (*self.member_saving.lock()).clamp(elected, elected + VOTE_TIMEOUT)
    }
}

impl Drop for Ballot<'_> {
    fn drop(&mut self) {
        let mut activity = self.activity.lock();
        activity.open -= 1;
        activity.ended = Some(self.environment.now());
    }
}
