//! Carries one stream of openraft's appends to a follower, and its answers back.
//!
//! A stream begins with one request. When the follower has accepted it, many may wait for their answers. A request that only reports what is
//! committed waits for a moment, and is dropped when entries follow that carry the report: under load, a follower gets half as many.
//! Right after entries were sent, openraft is not even asked for such a request.
//!
//! openraft purges no entry that a stream needs. So a stream fails when it needs entries that the log has to release. openraft then purges
//! them, and sends a snapshot.
//!
//! Up to 15 acknowledgements of committed entries are reported with a later one, because each wake-up of
//! openraft's core rebuilds its metrics. Leases see each of them.

use std::{collections::VecDeque, sync::atomic::Ordering, time::Duration};

use futures::{Stream, StreamExt, future::OptionFuture};
use kvorum_proto::raft::{self as wire, append_reply::Outcome};
use openraft::{
    errors::RPCError,
    raft::{AppendEntriesRequest, AppendError, AppendResult},
};
use tokio::sync::oneshot;

use super::{
    network::{Client, unreachable},
    types::{Types, from_engine, hearsay, log_id, position, record},
};
use crate::{
    env::runtime::Alarm,
    replica::{Event, progress::Moment},
    transport::{self, Answer, Departure, LinkError},
    types::{Append, Vote, from_log_id, log_order},
    wal::Position,
};

/// Most requests in flight.
const WINDOW: usize = 64;

/// No request is sent while this many bytes of entries are in flight.
const WINDOW_BYTES: usize = 8 << 20;

/// Longest wait for an answer, so that a follower whose disk stalls is not given up too early. The transport notices a dead
/// connection much sooner.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a request that only reports what is committed waits for entries to travel with.
const COMMIT_HOLD: Duration = Duration::from_millis(5);

/// How often a stream that gets no answers checks whether it pins the log.
const RELEASE_CHECK: Duration = Duration::from_millis(500);

/// Answers renew the lease at most this often. The heartbeats renew it, too.
const RENEWAL: Duration = Duration::from_millis(50);

/// Most acknowledgements in a row that are not passed to openraft.
const MAX_UNREPORTED: usize = 15;

type Answered = Result<AppendResult<Types>, RPCError<Types>>;

/// One stream.
pub(super) struct Pipeline<S> {
    client: Client,
    stream: u64,
    /// `None` when openraft has no more.
    requests: Option<S>,
    /// A request without entries, and when it has to leave.
    held: Option<(AppendEntriesRequest<Types>, Duration)>,
    /// The last entry sent, and until when `requests` is polled only for newer ones.
    quiet: Option<(Position, Duration)>,
    in_flight: VecDeque<Sent>,
    bytes_in_flight: usize,
    /// Sends the newest request, which has not left completely.
    departure: Option<Departure>,
    /// The follower has accepted a request of this stream.
    is_steady: bool,
    /// The previous and last entry of each acknowledged request since openraft's last answer.
    unreported: Vec<(Position, Position)>,
    /// A failure that waits until those are reported.
    failure: Option<Answered>,
    /// When the follower last answered, or the first request after that was sent.
    heard: Duration,
    /// When the request was sent whose answer last renewed the lease.
    renewed: Option<Duration>,
    alarm: Alarm,
}

/// A request that waits for its answer.
struct Sent {
    vote: Vote,
    previous: Option<Position>,
    last: Option<Position>,
    committed: Option<Position>,
    bytes: usize,
    at: Duration,
    moment: Moment,
    answer: oneshot::Receiver<Result<wire::AppendReply, LinkError>>,
}

impl<S> Pipeline<S> {
    pub(super) fn new(client: Client, stream: u64, requests: S) -> Pipeline<S> {
        Pipeline {
            client,
            stream,
            requests: Some(requests),
            held: None,
            quiet: None,
            in_flight: VecDeque::new(),
            bytes_in_flight: 0,
            departure: None,
            is_steady: false,
            unreported: Vec::new(),
            failure: None,
            heard: Duration::ZERO,
            renewed: None,
            alarm: Alarm::default(),
        }
    }
}

impl<S: Stream<Item = AppendEntriesRequest<Types>> + Unpin> Pipeline<S> {
    /// Sends requests until there is an answer for openraft. `None` when all are answered.
    pub(super) async fn next_answer(&mut self) -> Option<Answered> {
        if self.failure.is_some() {
            return self.failure.take();
        }
        let answer = self.exchange().await;
        match self.unreported.drain(..).next_back() {
            Some((_, last)) if !matches!(answer, Some(Ok(Ok(_)))) => {
                self.failure = answer;
                Some(Ok(Ok(Some(log_id(last)))))
            }
            _ => answer,
        }
    }

    /// Like [`Pipeline::next_answer`], but also returns `None` when unreported acknowledgements hold up a purge.
    async fn exchange(&mut self) -> Option<Answered> {
        loop {
            let released = self.client.shared.released.load(Ordering::Relaxed);
            if self.unreported.first().is_some_and(|(previous, _)| previous.index < released) {
                return None;
            }
            let now = self.client.shared.environment.now();
            let window = if self.is_steady { WINDOW } else { 1 };
            let may_send = self.in_flight.len() < window
                && self.bytes_in_flight < WINDOW_BYTES
                && self.departure.is_none();
            let is_last = self.requests.is_none();
            if let Some((request, _)) = self.held.take_if(|(_, due)| may_send && (is_last || now >= *due)) {
                match self.send(request) {
                    Ok(()) => continue,
                    Err(error) => return Some(Err(error)),
                }
            }
            if self.pins_log(released) {
                return Some(Err(unreachable("the follower needs entries that are being purged")));
            }
            // No answer is due for a request that has not left.
            let awaits_answer = self.in_flight.len() > usize::from(self.departure.is_some());
            let given_up = awaits_answer.then(|| self.heard + ANSWER_TIMEOUT);
            match given_up {
                None if is_last && self.in_flight.is_empty() => return None,
                Some(due) if now >= due => {
                    return Some(Err(unreachable(LinkError::TimedOut(ANSWER_TIMEOUT))));
                }
                _ => {}
            }
            let held = self.held.as_ref().filter(|_| may_send).map(|(_, due)| *due);
            let appended = self.client.shared.appended.notified();
            self.quiet.take_if(|(last, _)| self.client.shared.log.last() != Some(*last));
            // A commit that came during the quiet period has been held long enough.
            let quiet_end = self.quiet.take_if(|(_, end)| now >= *end).map(|(_, end)| end);
            let quiet = self.quiet.map(|(_, end)| end);
            let check = self.in_flight.front().map(|_| now + RELEASE_CHECK);
            self.alarm.set(now, given_up.into_iter().chain(held).chain(quiet).chain(check).min());
            let (requests, oldest) =
                (self.requests.as_mut().filter(|_| may_send && quiet.is_none()), self.in_flight.front_mut());
            let departure = self.departure.as_mut();
            tokio::select! {
                biased;
                Some(()) = OptionFuture::from(departure) => {
                    self.departure = None;
                    if !awaits_answer {
                        self.heard = self.client.shared.environment.now();
                    }
                }
                Some(request) = async { Some(requests?.next().await) } => match request {
                    None => self.requests = None,
                    Some(request) if request.entries.is_empty() => {
                        let due = held.or(quiet_end).unwrap_or_else(|| self.client.shared.environment.now() + COMMIT_HOLD);
                        self.held = Some((request, due));
                    }
                    Some(request) => {
                        self.held = None;
                        if let Err(error) = self.send(request) {
                            return Some(Err(error));
                        }
                    }
                },
                Some(answer) = async { Some((&mut oldest?.answer).await) } => {
                    let sent = self.in_flight.pop_front()?;
                    let reply = answer.unwrap_or_else(|_| Err(LinkError::interrupted("the request was dropped")));
                    self.bytes_in_flight -= sent.bytes;
                    let is_redundant = self.is_redundant(&sent);
                    match reply.map_err(unreachable).and_then(|reply| self.answered(&sent, reply)) {
                        Ok(Ok(_)) if is_redundant => self.unreported.extend(sent.previous.zip(sent.last)),
                        answered => return Some(answered),
                    }
                }
                () = appended, if quiet.is_some() => {}
                () = self.client.shared.wants_commit(self.client.to), if held.or(quiet).is_some() => {
                    self.quiet = None;
                    if let Some((_, due)) = &mut self.held {
                        *due = now;
                    }
                }
                () = self.alarm.rings() => {}
            }
        }
    }

    /// Whether openraft can do without the acknowledgement of this request: it would commit nothing, and that of a
    /// later request will cover it.
    fn is_redundant(&self, sent: &Sent) -> bool {
        let committed = self.client.shared.committed.load(Ordering::Relaxed);
        let commit_follows = self.quiet.is_some() && log_order(sent.committed) < log_order(sent.last);
        self.unreported.len() < MAX_UNREPORTED
            && (commit_follows || self.held.is_some() || !self.in_flight.is_empty())
            && sent.previous.and(sent.last).is_some_and(|last| last.index < committed)
    }

    /// Whether the follower has yet to acknowledge an entry that the log has to release.
    fn pins_log(&self, released: u64) -> bool {
        let oldest = self.in_flight.iter().find(|sent| sent.last != sent.previous);
        oldest.is_some_and(|sent| sent.previous.map_or(0, |previous| previous.index + 1) < released)
    }

    fn send(&mut self, request: AppendEntriesRequest<Types>) -> Result<(), RPCError<Types>> {
        let Client { shared, to, link, .. } = &self.client;
        let append = Append {
            vote: from_engine(&request.vote),
            previous: request.prev_log_id.map(position),
            entries: request.entries.into_iter().map(record).collect(),
            committed: request.leader_commit.map(position),
        };
        if let Some(loss) = shared.followers.forgot(append.vote.term, *to) {
            return Err(unreachable(loss));
        }
        shared.visibility.record_announced(append.committed.map_or(0, |committed| committed.index));
        let (tell, answer) = oneshot::channel();
        let sent = Sent {
            vote: append.vote,
            previous: append.previous,
            last: append.last(),
            committed: append.committed,
            bytes: append.entries.iter().map(|entry| entry.payload.len()).sum(),
            at: shared.environment.now(),
            moment: shared.followers.now(),
            answer,
        };
        let request = transport::Append {
            group: shared.group.0,
            to: *to,
            stream: self.stream,
            request: append.to_wire(),
        };
        self.departure =
            link.append(request, Answer::new(move |result| _ = tell.send(result))).map_err(unreachable)?;
        if self.in_flight.is_empty() {
            self.heard = sent.at;
        }
        self.quiet =
            sent.last.filter(|_| self.is_steady && sent.bytes > 0).map(|last| (last, sent.at + COMMIT_HOLD));
        self.bytes_in_flight += sent.bytes;
        self.in_flight.push_back(sent);
        Ok(())
    }

    /// openraft is not told of a follower that lost entries which it had acknowledged, because it takes that for impossible.
    fn answered(&mut self, sent: &Sent, reply: wire::AppendReply) -> Answered {
        let (shared, to, term) = (&self.client.shared, self.client.to, sent.vote.term);
        match (reply.outcome, sent.previous) {
            (Some(Outcome::Matched(wire::Matched { log_id: last })), _)
                if last.map(from_log_id) == sent.last =>
            {
                (self.is_steady, self.heard) = (true, shared.environment.now());
                if self.renewed.is_none_or(|renewed| sent.at >= renewed + RENEWAL) {
                    self.renewed = Some(sent.at);
                    shared.lease.acknowledged(term, to, sent.at);
                }
                sent.last.inspect(|last| shared.acknowledged(term, to, last.index));
                Ok(Ok(sent.last.map(log_id)))
            }
            (Some(Outcome::Conflict(_)), Some(previous)) => {
                if shared.followers.lacks(term, to, previous.index, sent.moment).is_some() {
                    shared.mailbox.notify(Event::Forgot);
                }
                if shared.followers.has(term, to) >= Some(previous.index) {
                    return Err(unreachable("the follower is missing an entry that it acknowledged"));
                }
                Ok(Err(AppendError::Conflict { log_id: log_id(previous), hint: None }))
            }
            (Some(Outcome::HigherVote(theirs)), _) => {
                let theirs = shared.outvoted(&sent.vote, theirs).map_err(unreachable)?;
                Ok(Err(AppendError::HigherVote(hearsay(theirs, shared.me))))
            }
            (Some(Outcome::Refused(reason)), _) => Err(unreachable(reason)),
            _ => Err(unreachable("the reply does not match the append request")),
        }
    }
}
