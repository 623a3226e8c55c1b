//! Opens and closes sessions on a leader, and reports what became of the batches of a closed one.

use super::RecoveredReplies;
use super::logging::loggable_len;
use crate::shard::Shard;
use crate::shard::proposer::steps::{Control, StepError, Steps};
use crate::shard::state::ShardState;
use kvorum_cluster::{BatchTag, FeatureLevel, Mode, PreparedPart, SessionKey, SessionPart, SlotSet};
use kvorum_replica::{Batch, Closure};
use kvorum_resp::Protocol;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

/// Pause before a failed `Close` is proposed again.
const CLOSE_RETRY: Duration = Duration::from_millis(100);

/// How long `Open` waits for the prepared parts of the previous session, before its endpoint has to ask again.
const PARTS_WAIT: Duration = Duration::from_millis(500);

/// A session on its leader. Dropping it closes the session.
#[derive(Debug)]
pub struct ShardSession {
    id: u64,
    slots: SlotSet,
    mode: Mode,
    closure: Arc<Closure>,
    _in_use: oneshot::Sender<()>,
}

/// What became of a batch whose session is closed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BatchVerdict {
    /// It changed nothing and never will, so it can be sent again.
    NotRun,
    /// It ran.
    Replies(RecoveredReplies),
    /// It may have run: the session is unknown, or the replies are not cached.
    Unknown,
}

/// Why no session was opened. The request can be repeated. The messages are error replies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SessionError {
    /// The replica is not the leader, a majority did not respond in time, or the session was closed at once.
    #[error("CLUSTERDOWN The cluster is down")]
    NotLeader,
    /// The shard has its maximum number of open sessions.
    #[error("ERR max number of endpoint sessions reached for this shard")]
    TooMany,
    /// Even the disk's reserve is used up.
    #[error("MISCONF The disk is full")]
    NoSpace,
}

impl Shard {
    /// Closes the `previous` session and opens another one, in one entry. Returns a verdict for the lane and
    /// number of each `unanswered` batch. If there is none, the previous session is deleted. Cancel-safe.
    ///
    /// # Errors
    /// See [`SessionError`].
    pub async fn open_session(
        &self,
        token: u128,
        previous: Option<SessionKey>,
        unanswered: &[(u32, u64)],
    ) -> Result<(ShardSession, Vec<BatchVerdict>), SessionError> {
        if !self.0.replica.active_level().is_served() {
            return Err(SessionError::NotLeader);
        }
        #[cfg(feature = "bugs")]
        let early = kvorum_bugs::has(kvorum_bugs::Bug::AskedBeforeClosing)
            .then(|| self.verdicts(previous, unanswered));
        let close = previous.map(|session| SessionPart::Close { session, forgets: unanswered.is_empty() });
        let (opened, outcome) = oneshot::channel();
        self.0.environment.spawn(self.session_task().run(token, close, opened));
        let outcome = timeout(self.0.write_timeout, outcome).await;
        let session = outcome.ok().and_then(Result::ok).unwrap_or(Err(SessionError::NotLeader))?;
        #[cfg(feature = "bugs")]
        if let Some(early) = early {
            return Ok((session, early));
        }
        // A prepared part can run in a closed session, so its verdict is final only when it has ended.
        let is_asked_about = |part: &PreparedPart| {
            previous.is_some_and(|key| key.id == part.tag.session)
                && unanswered.contains(&(part.tag.lane, part.tag.number))
        };
        #[cfg(feature = "bugs")]
        let is_asked_about = |part: &PreparedPart| {
            is_asked_about(part) && !kvorum_bugs::has(kvorum_bugs::Bug::PreparedPartNotRun)
        };
        if !self.await_no_part(PARTS_WAIT, is_asked_about).await {
            return Err(SessionError::NotLeader);
        }
        let verdicts = self.verdicts(previous, unanswered);
        // A replica that has begun to load a snapshot knows less than its successor.
        if session.is_closed() { Err(SessionError::NotLeader) } else { Ok((session, verdicts)) }
    }

    /// Closes and deletes a session that its endpoint will not ask about. If this fails, the session expires.
    pub fn forget_session(&self, session: SessionKey) {
        if self.0.replica.with(|machine| machine.sessions().matches(session))
            && self.0.replica.sessions.begin_forgetting(session.id)
        {
            drop(self.session_task().propose(vec![SessionPart::Close { session, forgets: true }]));
        }
    }

    /// Whether an endpoint may still ask about a batch that used keys of this shard.
    pub(crate) fn has_unresolved_sessions(&self) -> bool {
        let now_ms = self.clock_ms();
        self.0.replica.with(|machine| machine.sessions().has_unresolved(now_ms))
    }

    /// The number of sessions that this replica serves, and the bytes of its cached replies.
    pub(crate) fn session_usage(&self) -> (usize, u64) {
        let sessions = &self.0.replica.sessions;
        (sessions.open_count(), sessions.replies.memory_bytes())
    }

    fn verdicts(&self, session: Option<SessionKey>, batches: &[(u32, u64)]) -> Vec<BatchVerdict> {
        let replica = &self.0.replica;
        let mut lanes = BTreeSet::new();
        let mut verdict = |lane, number| {
            // Repeating a lane must not multiply its replies in memory.
            let key = session.filter(|_| lanes.insert(lane))?;
            if !replica.with(|machine| machine.sessions().has_run(key, lane, number))? {
                return Some(BatchVerdict::NotRun);
            }
            let replies = replica.sessions.replies.get(key.id, lane, number);
            #[cfg(feature = "bugs")]
            if replies.is_none() && kvorum_bugs::has(kvorum_bugs::Bug::MissingReplyNotRun) {
                return Some(BatchVerdict::NotRun);
            }
            replies.map(BatchVerdict::Replies)
        };
        batches.iter().map(|&(lane, number)| verdict(lane, number).unwrap_or(BatchVerdict::Unknown)).collect()
    }

    fn session_task(&self) -> SessionTask {
        SessionTask { replica: Arc::clone(&self.0.replica), controls: self.0.controls.clone() }
    }
}

impl ShardSession {
    /// The session's ID within its shard.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// The slots that the shard owns until the session is closed.
    pub fn slots(&self) -> &SlotSet {
        &self.slots
    }

    /// The mode that the shard has until the session is closed.
    pub fn mode(&self) -> Mode {
        self.mode
    }

    /// Whether this replica knows that the session is closed.
    pub fn is_closed(&self) -> bool {
        self.closure.is_set()
    }

    /// Waits until [`is_closed`](Self::is_closed).
    pub fn closed(&self) -> impl Future<Output = ()> + Send + use<> {
        Arc::clone(&self.closure).wait()
    }

    /// Assigns a complete batch to this session. It must then be run with an empty sink.
    ///
    /// The batch is shortened around commands whose replies followers cannot compute with the others, and it ends
    /// early if its replies are large. The caller must send the commands without a reply again.
    pub fn tag(&self, batch: &mut Batch, (lane, number): (u32, u64), protocol: Protocol, user: &[u8]) {
        batch.shorten(loggable_len(batch));
        let tag = BatchTag { session: self.id, lane, number, is_resp3: protocol == Protocol::Resp3 };
        batch.set_session(tag, user_hash(user), Arc::clone(&self.closure));
    }
}

/// See [`BatchOptions::user`](kvorum_cluster::BatchOptions::user).
pub(crate) fn user_hash(name: &[u8]) -> u32 {
    if name == b"default" { 0 } else { crc32c::crc32c(name) }
}

/// Opens a session, and closes it when its handle is dropped or was never received.
struct SessionTask {
    replica: Arc<ShardState>,
    controls: mpsc::UnboundedSender<Control>,
}

impl SessionTask {
    async fn run(
        self,
        token: u128,
        close_previous: Option<SessionPart<'static>>,
        opened: oneshot::Sender<Result<ShardSession, SessionError>>,
    ) {
        let (in_use, dropped) = oneshot::channel();
        let parts = close_previous.into_iter().chain([SessionPart::Open { token }]).collect();
        let outcome = match self.propose(parts).await {
            Ok(Ok(index)) => self.handle(index, in_use),
            Ok(Err(StepError::Full)) => Err(SessionError::NoSpace),
            Ok(Err(StepError::NotLeader)) | Err(_) => Err(SessionError::NotLeader),
        };
        let session = outcome.as_ref().ok().map(|session| (session.id, session.closed()));
        // No endpoint can ask about a session that it has never received.
        let forgets = opened.send(outcome).is_err();
        let Some((id, closed)) = session else { return };
        let close = async {
            let _ = dropped.await;
            let close = SessionPart::Close { session: SessionKey { id, token }, forgets };
            while let Ok(Err(_)) = self.propose(vec![close]).await {
                sleep(CLOSE_RETRY).await;
            }
        };
        tokio::select! {
            biased;
            () = closed => {}
            () = close => {}
        }
    }

    fn handle(&self, id: u64, in_use: oneshot::Sender<()>) -> Result<ShardSession, SessionError> {
        let session = self.replica.with_loaded(|machine| {
            if !machine.sessions().is_open(id) {
                let was_opened = machine.sessions().contains(id);
                return Err(if was_opened { SessionError::NotLeader } else { SessionError::TooMany });
            }
            let closure = self.replica.sessions.register(id);
            let mode = machine.configured().map_or(Mode::Cluster, |configuration| configuration.mode);
            Ok(ShardSession { id, slots: machine.slots(), mode, closure, _in_use: in_use })
        });
        session.unwrap_or(Err(SessionError::NotLeader))
    }

    fn propose(&self, sessions: Vec<SessionPart<'static>>) -> oneshot::Receiver<Result<u64, StepError>> {
        let (applied, outcome) = oneshot::channel();
        let steps = Steps { sessions, ..Steps::new(applied) };
        let _ = self.controls.send(steps.into());
        outcome
    }
}
