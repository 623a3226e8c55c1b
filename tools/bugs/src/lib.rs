//! Known bugs that a test-only build can bring back, to check whether tests that were not written for them find them.
//!
//! The crates that contain such bugs depend on this one only with their feature `bugs`, which no product build has. One
//! bug is chosen per process: by [`choose`], or for a server by the environment variable `KVORUM_BUG`. Otherwise no bug is active.

use std::sync::OnceLock;
use std::time::SystemTime;

/// A bug that similar systems had.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bug {
    /// A restarted replica votes at once, although it may have promised a lease before.
    LeaseWithoutRestartRule,
    /// Entries and votes are acknowledged before they are synced.
    AcknowledgeBeforeSync,
    /// A restarted replica does not know for which replica it voted.
    VoteForgotten,
    /// The first entry after a restart from a snapshot is applied twice.
    AppliedTwice,
    /// A read decides by the clock of its own machine whether a key has expired.
    LocalExpiry,
    /// A new leader reads before it has applied an entry of its own term.
    NoReadBarrier,
    /// The ownership of a slot is checked only when a command is routed.
    OwnershipAtRoutingOnly,
    /// Snapshots are received and installed without checking their checksums.
    SnapshotUnchecked,
    /// If there are two sets of voters, only the newer one counts: members change without joint consensus.
    MembershipWithoutJoint,
    /// A server that comes back without its data directory gets its old place, and votes there.
    WipedServerVotes,
    /// A server that lost its disk creates a cluster although members of its former one contact it.
    FoundsWithoutListening,
    /// A leader that transfers its leadership continues to answer reads by its lease.
    TransferKeepsLease,
    /// A leader asks for short promises, and answers reads for a whole lease.
    ReadsOutlastPromise,
    /// A replica that once had a lease keeps it for ever, even when another replica leads.
    DeposedLeaderAnswers,
    /// A shard's clock does not count the time without a leader.
    IdleTimeLost,
    /// A server that returns to an older copy of its data continues as if it had promised nothing since.
    OldDataTrusted,
    /// Only a few expired keys are removed at a time, however many there are.
    ExpiryTooSlow,
    /// A leader stays although its entries reach no other replica.
    StuckLeaderStays,
    /// A replica votes for a candidate that lacks entries which the replica has.
    VoteForAnyLog,
    /// A follower answers reads however old its data are.
    AgeUnchecked,
    /// A transaction with writes runs although a watched key has changed.
    WatchIgnored,
    /// Clients with CLIENT TRACKING are not told that they may have missed changes.
    MissedChangesUntold,
    /// Clients with CLIENT TRACKING are told of a change before it is visible.
    ChangesToldEarly,
    /// A new leader still serves the clients that waited for a key at the old one.
    OldWaitersServed,
    /// A change of a key wakes no client if nobody has begun to wait for a key since a client began to wait for this one.
    WakeUpMissed,
    /// The writes of scripts are applied with the clock of each machine.
    LocalClockInScripts,
    /// A script that is stopped in the middle keeps what it has written.
    HalfScriptKept,
    /// A replica that is restored from a snapshot has no scripts and functions.
    FunctionsLost,
    /// The writes of a script count although other entries came between its trial and them.
    GuardIgnored,
    /// The source of a move releases its slots without a pause, and whatever was written since the last piece.
    ReleaseUnguarded,
    /// The target of a move takes the slots before the source has released them.
    ActivatedEarly,
    /// A new leader of a source reports a move as failed although its predecessor has released the slots.
    ReleasedMoveUndone,
    /// Voters change although no majority of the new ones answers, and living replicas are retired before dead ones.
    DeadMajorityConfigured,
    /// The cluster does not store its replica count, so it neither restores nor misses a lost replica.
    ReplicaCountForgotten,
    /// A replica that moves is deleted although its successor was lost on the way.
    FailedMoveNotUndone,
    /// A learner becomes a voter while it lacks up to 128 entries.
    LaggingLearnerPromoted,
    /// S1: a batch runs although its session is closed.
    ClosedSessionRuns,
    /// S2: sessions stay open when their shard releases or activates slots.
    MoveKeepsSessions,
    /// S3: the leader reports the outcome of batches before their session is closed.
    AskedBeforeClosing,
    /// S4: a replica that is restored from a snapshot has no batch numbers.
    LanesNotInSnapshot,
    /// S5: a batch whose replies are not cached is reported as not run.
    MissingReplyNotRun,
    /// S6: followers do not run the reads that precede a write.
    ReadsNotLogged,
    /// S6: followers do not get the replies of scripts.
    ScriptReplyNotLogged,
    /// S7: a blocked command does not mark its lane when it is served.
    ServedWaiterUnmarked,
    /// S7: the blocked commands of a closed session are still served.
    ClosedSessionWaits,
    /// A server does not resend messages after a failed request.
    MessagesAreNotResent,
    /// A server delivers a resent message or notification again.
    ResentMessagesAreDeliveredAgain,
    /// Followers do not hold the changes whose notifications the leader may not have delivered.
    OnlyLeadersKeepMessages,
    /// A participant ends a lock after a while, without asking the coordinator.
    LockTimer,
    /// A commit does not record that its batches have run.
    CommitMarksNoLane,
    /// A write changes a locked slot.
    WritesIgnoreLocks,
    /// A linearizable read does not wait for a locked slot.
    ReadsIgnoreLocks,
    /// The calls of a round do not see what earlier rounds of their epoch have changed.
    TryOmitsEarlierEffects,
    /// An epoch commits although the sessions of its batches are closed.
    CommitIgnoresClosedSessions,
    /// An epoch commits if the session of any of its batches is open.
    CommitNeedsOneOpenSession,
    /// A coordinator lets a participant abort an epoch that may still commit.
    UndecidedEpochAborted,
    /// A former coordinator lets a participant abort an epoch of its successor.
    DeposedCoordinatorAborts,
    /// A repeated `Finish` applies its effects to a repeated `Lock`.
    FinishMatchesOnlyEpoch,
    /// A new coordinator has no outbox.
    OutboxLostInFailover,
    /// A participant keeps a lock until a coordinator ends it.
    ParticipantNeverAsks,
    /// An epoch without effects is answered although its coordinator may be deposed.
    ReadOnlyEpochUnconfirmed,
    /// A slot migration takes locked slots away.
    ReleaseIgnoresLocks,
    /// Expired keys are removed from locked slots.
    LockedKeysExpire,
    /// The effects of an epoch are applied at another time than they were tried at.
    FinishUsesCurrentClock,
    /// A slot that is added to a lock gets the time of the lock's first slots.
    AddedSlotGetsFirstClock,
    /// A split read is accepted although a transaction has changed its slots meanwhile.
    SplitReadUnvalidated,
    /// Batches run although a prepared part has marked their slots.
    BatchesIgnoreMarks,
    /// A prepared part marks only the slots that it writes.
    ReadsOfPartsUnmarked,
    /// A shard runs its decided parts in the order in which it has prepared them.
    PartsRunInPrepareOrder,
    /// The coordinator decides a round although a participant has dropped one of its parts.
    DecideIgnoresFence,
    /// An epoch locks slots on which a decided round has yet to run.
    EpochOvertakesRounds,
    /// A prepared part counts as not run when its session is closed.
    PreparedPartNotRun,
    /// A shard never asks about a part whose endpoint has died.
    OrphanedPartStays,
    /// A shard releases the slots of a prepared part.
    ReleaseIgnoresParts,
    /// A full shard rejects its part of a decided split write.
    FullShardTearsSplitWrite,
    /// A batch that waits for a mark does not mark its own slots.
    WaitersUnmarked,
    /// A request goes on after a shard has rejected one of its calls for lack of memory.
    MemoryErrorTearsRequest,
    /// A coordinator that leads again commits an epoch of its earlier term.
    CommitOfOldTerm,
    /// A backup accepts a cut at which a shard lacks committed effects.
    CutIgnoresOutbox,
    /// A long request commits before its shards have acknowledged their last pieces.
    CommitPrecedesLastPiece,
    /// Reads pass the lock of a long request that has staged all its effects.
    LastPieceLeavesLockOpen,
    /// A repeated piece is staged again.
    PieceStagedTwice,
    /// A request completes although some of its calls were only predicted.
    PredictionsUnverified,
    /// A wave passes the earlier commands of its pipeline that are for other shards.
    OrderIgnoresOtherSlots,
    /// A process keeps its clients and their requests through a long pause.
    PauseUnnoticed,
    /// A leader keeps the session of a router whose heartbeats have stopped.
    SilentLinkStays,
    /// A new session is used although the shard's clock shows that the process was frozen.
    FreezeUnnoticed,
    /// A read is confirmed by a vote that its witness has named before the read was sent.
    VoteReused,
    /// A batch runs although its predecessor has not.
    PredecessorIgnored,
    /// Scripts run as if the entries in flight changed nothing.
    TrialIgnoresEntriesInFlight,
    /// A proxy serves cached replies although it has not heard from their leader.
    CacheOutlivesBarrier,
    /// An error has another text than in the release.
    TextChanged,
    /// A command costs a script one unit of work more than in the release.
    CostChanged,
    /// A deadline counts for one byte more than in the release.
    SizeChanged,
    /// An eviction does not advance the change sequence, as it does in the release.
    EvictionChanged,
    /// A leader evicts for a new `maxmemory` before its log has the policies that came with it.
    EvictsBeforeProtection,
    /// The aggregator `avg` rounds differently than in the release.
    AggregationChanged,
    /// The target of an aborted slot migration keeps the staged keys, which the release discards.
    MigrationStepChanged,
    /// A closed session is deleted two seconds earlier than in the release.
    SessionChanged,
    /// JSON.NUMMULTBY stores another result than in the release.
    JsonUpdateChanged,
    /// An element of the TTL index counts for one allocated byte more than in the release.
    AllocatedSizeChanged,
    /// The effects of a cross-slot request apply a millisecond later than in the release.
    CrossSlotChanged,
    /// The keys of a pinned database belong to their own slots, unlike in the release.
    PinnedDatabaseChanged,
}

/// All bugs, with the names by which they are chosen.
pub const BUGS: [(&str, Bug); 103] = [
    ("lease-without-restart-rule", Bug::LeaseWithoutRestartRule),
    ("acknowledge-before-sync", Bug::AcknowledgeBeforeSync),
    ("vote-forgotten", Bug::VoteForgotten),
    ("applied-twice", Bug::AppliedTwice),
    ("local-expiry", Bug::LocalExpiry),
    ("no-read-barrier", Bug::NoReadBarrier),
    ("ownership-at-routing-only", Bug::OwnershipAtRoutingOnly),
    ("snapshot-unchecked", Bug::SnapshotUnchecked),
    ("membership-without-joint", Bug::MembershipWithoutJoint),
    ("wiped-server-votes", Bug::WipedServerVotes),
    ("founds-without-listening", Bug::FoundsWithoutListening),
    ("transfer-keeps-lease", Bug::TransferKeepsLease),
    ("reads-outlast-promise", Bug::ReadsOutlastPromise),
    ("deposed-leader-answers", Bug::DeposedLeaderAnswers),
    ("idle-time-lost", Bug::IdleTimeLost),
    ("old-data-trusted", Bug::OldDataTrusted),
    ("expiry-too-slow", Bug::ExpiryTooSlow),
    ("stuck-leader-stays", Bug::StuckLeaderStays),
    ("vote-for-any-log", Bug::VoteForAnyLog),
    ("age-unchecked", Bug::AgeUnchecked),
    ("watch-ignored", Bug::WatchIgnored),
    ("missed-changes-untold", Bug::MissedChangesUntold),
    ("changes-told-early", Bug::ChangesToldEarly),
    ("old-waiters-served", Bug::OldWaitersServed),
    ("wake-up-missed", Bug::WakeUpMissed),
    ("local-clock-in-scripts", Bug::LocalClockInScripts),
    ("half-script-kept", Bug::HalfScriptKept),
    ("functions-lost", Bug::FunctionsLost),
    ("guard-ignored", Bug::GuardIgnored),
    ("release-unguarded", Bug::ReleaseUnguarded),
    ("activated-early", Bug::ActivatedEarly),
    ("released-move-undone", Bug::ReleasedMoveUndone),
    ("dead-majority-configured", Bug::DeadMajorityConfigured),
    ("replica-count-forgotten", Bug::ReplicaCountForgotten),
    ("failed-move-not-undone", Bug::FailedMoveNotUndone),
    ("lagging-learner-promoted", Bug::LaggingLearnerPromoted),
    ("closed-session-runs", Bug::ClosedSessionRuns),
    ("move-keeps-sessions", Bug::MoveKeepsSessions),
    ("asked-before-closing", Bug::AskedBeforeClosing),
    ("lanes-not-in-snapshot", Bug::LanesNotInSnapshot),
    ("missing-reply-not-run", Bug::MissingReplyNotRun),
    ("reads-not-logged", Bug::ReadsNotLogged),
    ("script-reply-not-logged", Bug::ScriptReplyNotLogged),
    ("served-waiter-unmarked", Bug::ServedWaiterUnmarked),
    ("closed-session-waits", Bug::ClosedSessionWaits),
    ("messages-are-not-resent", Bug::MessagesAreNotResent),
    ("resent-messages-are-delivered-again", Bug::ResentMessagesAreDeliveredAgain),
    ("only-leaders-keep-messages", Bug::OnlyLeadersKeepMessages),
    ("lock-timer", Bug::LockTimer),
    ("commit-marks-no-lane", Bug::CommitMarksNoLane),
    ("writes-ignore-locks", Bug::WritesIgnoreLocks),
    ("reads-ignore-locks", Bug::ReadsIgnoreLocks),
    ("try-omits-earlier-effects", Bug::TryOmitsEarlierEffects),
    ("commit-ignores-closed-sessions", Bug::CommitIgnoresClosedSessions),
    ("commit-needs-one-open-session", Bug::CommitNeedsOneOpenSession),
    ("undecided-epoch-aborted", Bug::UndecidedEpochAborted),
    ("deposed-coordinator-aborts", Bug::DeposedCoordinatorAborts),
    ("finish-matches-only-epoch", Bug::FinishMatchesOnlyEpoch),
    ("outbox-lost-in-failover", Bug::OutboxLostInFailover),
    ("participant-never-asks", Bug::ParticipantNeverAsks),
    ("read-only-epoch-unconfirmed", Bug::ReadOnlyEpochUnconfirmed),
    ("release-ignores-locks", Bug::ReleaseIgnoresLocks),
    ("locked-keys-expire", Bug::LockedKeysExpire),
    ("finish-uses-current-clock", Bug::FinishUsesCurrentClock),
    ("added-slot-gets-first-clock", Bug::AddedSlotGetsFirstClock),
    ("split-read-unvalidated", Bug::SplitReadUnvalidated),
    ("batches-ignore-marks", Bug::BatchesIgnoreMarks),
    ("reads-of-parts-unmarked", Bug::ReadsOfPartsUnmarked),
    ("parts-run-in-prepare-order", Bug::PartsRunInPrepareOrder),
    ("decide-ignores-fence", Bug::DecideIgnoresFence),
    ("epoch-overtakes-rounds", Bug::EpochOvertakesRounds),
    ("prepared-part-not-run", Bug::PreparedPartNotRun),
    ("orphaned-part-stays", Bug::OrphanedPartStays),
    ("release-ignores-parts", Bug::ReleaseIgnoresParts),
    ("full-shard-tears-split-write", Bug::FullShardTearsSplitWrite),
    ("waiters-unmarked", Bug::WaitersUnmarked),
    ("memory-error-tears-request", Bug::MemoryErrorTearsRequest),
    ("commit-of-old-term", Bug::CommitOfOldTerm),
    ("cut-ignores-outbox", Bug::CutIgnoresOutbox),
    ("commit-precedes-last-piece", Bug::CommitPrecedesLastPiece),
    ("last-piece-leaves-lock-open", Bug::LastPieceLeavesLockOpen),
    ("piece-staged-twice", Bug::PieceStagedTwice),
    ("predictions-unverified", Bug::PredictionsUnverified),
    ("order-ignores-other-slots", Bug::OrderIgnoresOtherSlots),
    ("pause-unnoticed", Bug::PauseUnnoticed),
    ("silent-link-stays", Bug::SilentLinkStays),
    ("freeze-unnoticed", Bug::FreezeUnnoticed),
    ("vote-reused", Bug::VoteReused),
    ("predecessor-ignored", Bug::PredecessorIgnored),
    ("trial-ignores-entries-in-flight", Bug::TrialIgnoresEntriesInFlight),
    ("cache-outlives-barrier", Bug::CacheOutlivesBarrier),
    ("text-changed", Bug::TextChanged),
    ("cost-changed", Bug::CostChanged),
    ("size-changed", Bug::SizeChanged),
    ("eviction-changed", Bug::EvictionChanged),
    ("evicts-before-protection", Bug::EvictsBeforeProtection),
    ("aggregation-changed", Bug::AggregationChanged),
    ("migration-step-changed", Bug::MigrationStepChanged),
    ("session-changed", Bug::SessionChanged),
    ("json-update-changed", Bug::JsonUpdateChanged),
    ("allocated-size-changed", Bug::AllocatedSizeChanged),
    ("cross-slot-changed", Bug::CrossSlotChanged),
    ("pinned-database-changed", Bug::PinnedDatabaseChanged),
];

static CHOSEN: OnceLock<Option<Bug>> = OnceLock::new();

fn named(name: &str) -> Option<Bug> {
    BUGS.iter().find(|(known, _)| *known == name).map(|(_, bug)| *bug)
}

/// The time of this machine, in milliseconds since the epoch, for [`Bug::LocalClockInScripts`].
pub fn local_clock_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64)
}

/// Brings a bug back for the rest of the process. Returns `false` if no bug has that name, or if one was already
/// chosen.
pub fn choose(name: &str) -> bool {
    named(name).is_some_and(|bug| CHOSEN.set(Some(bug)).is_ok())
}

/// Whether this bug was chosen.
///
/// # Panics
/// When `KVORUM_BUG` names none: a test without its bug would prove nothing.
pub fn has(bug: Bug) -> bool {
    let from_environment = || {
        let name = std::env::var("KVORUM_BUG").ok()?;
        Some(named(&name).unwrap_or_else(|| panic!("KVORUM_BUG: there is no bug {name}")))
    };
    *CHOSEN.get_or_init(from_environment) == Some(bug)
}
