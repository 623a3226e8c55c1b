//! The session of a link: opens it, reports the verdicts on the previous one, and announces its end.

use super::Link;
use super::origin::{charged, messages};
use futures::FutureExt;
use futures::future::BoxFuture;
use kvorum_cluster::SessionKey;
use kvorum_connection::port::links::{LinkQuota, LinkResource};
use kvorum_endpoint::wire::{BatchRequest, FrameWriter, LinkError, Response, ShardClock, Status, Tag};
use kvorum_endpoint::{Outcome, Replies};
use kvorum_keyspace::{Flags, argv};
use kvorum_node::{BatchVerdict, SessionError, Shard, ShardSession};
use ring::rand::{SystemRandom, generate};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

/// A session ends after this many pings in a row that found the leader without a lease.
const UNLEASED_PINGS: u32 = 2;

/// Blocking commands on these lanes need no quota of their own, so a leak behind other proxies cannot stop them.
const FREE_BLOCKING_LANES: usize = 32;

/// The one session that a link may hold. Dropping this closes it.
#[derive(Default)]
pub(super) struct LinkSession {
    /// With the future of its closure.
    current: Option<(Arc<ShardSession>, BoxFuture<'static, ()>)>,
    opening: Option<Opening>,
    session_quota: Option<LinkQuota>,
    lane_quota: Option<LinkQuota>,
    blocking_quota: Option<LinkQuota>,
    unleased_pings: u32,
    has_heartbeats: bool,
}

struct Opening {
    token: u128,
    unanswered: Vec<Tag>,
    result: BoxFuture<'static, Result<(ShardSession, Vec<BatchVerdict>), SessionError>>,
}

impl LinkSession {
    /// The session with this ID, if it is the current one.
    pub(super) fn get(&self, id: u64) -> Weak<ShardSession> {
        let current = self.current.as_ref().filter(|(session, _)| session.id() == id);
        current.map(|(session, _)| Arc::downgrade(session)).unwrap_or_default()
    }

    pub(super) fn is_open(&self) -> bool {
        self.current.is_some()
    }

    pub(super) fn open(
        &mut self,
        link: &Link,
        previous: Option<SessionKey>,
        unanswered: Vec<Tag>,
        out: &mut FrameWriter,
    ) -> Result<(), LinkError> {
        if self.opening.is_some() {
            return Err(LinkError::Invalid("message order"));
        }
        if !link.has_current_shard() {
            return Err(LinkError::Invalid("target: this port has no replica"));
        }
        if let Err(error) = self.admit(link) {
            Response::NotOpened(error).encode(out);
            return Ok(());
        }
        let shard = link.shard.clone();
        let token = generate(&SystemRandom::new()).map_err(|_| std::io::Error::other("no random numbers"))?;
        let token = u128::from_le_bytes(token.expose());
        let lanes: Vec<_> = unanswered.iter().map(|tag| (tag.lane, tag.number)).collect();
        let result = async move { shard.open_session(token, previous, &lanes).await }.boxed();
        self.opening = Some(Opening { token, unanswered, result });
        Ok(())
    }

    /// Fails with the error for the waiting clients, or with `None` if they should wait for a leader.
    fn admit(&mut self, link: &Link) -> Result<(), Option<String>> {
        if !link.shard.serves() || link.open.is_draining() {
            return Err(None);
        }
        Ok(reserve(&mut self.session_quota, link, LinkResource::Sessions, 1)?)
    }

    /// The shard stores all lanes of a session up to the highest one that was used.
    pub(super) fn reserve_lane(&mut self, link: &Link, request: &BatchRequest<'_>) -> Result<(), String> {
        let lanes = request.tag.lane as usize + 1;
        if lanes > FREE_BLOCKING_LANES && link.client.is_some() && may_block(&request.packed) {
            reserve(
                &mut self.blocking_quota,
                link,
                LinkResource::BlockingLanes,
                lanes - FREE_BLOCKING_LANES,
            )?;
        }
        reserve(&mut self.lane_quota, link, LinkResource::Lanes, lanes)
    }

    pub(super) fn poll(&mut self, cx: &mut Context<'_>, link: &Link, out: &mut FrameWriter) {
        if let Some(Poll::Ready(result)) = self.opening.as_mut().map(|opening| opening.result.poll_unpin(cx))
            && let Some(Opening { token, unanswered, .. }) = self.opening.take()
        {
            match result {
                Ok((session, verdicts)) => {
                    if self.has_heartbeats {
                        Response::OpenedAt(clock_of(&link.shard)).encode(out);
                    }
                    for (tag, verdict) in unanswered.into_iter().zip(verdicts) {
                        // An unknown verdict must not overtake a reply that was too large to cache.
                        if !out.is_sending(tag) {
                            Response::Reply(tag, status(link, verdict, self.has_heartbeats)).encode(out);
                        }
                    }
                    Response::Opened(SessionKey { id: session.id(), token }, session.slots().clone())
                        .encode(out);
                    self.offer_mandate(link, out);
                    self.lane_quota = None;
                    self.blocking_quota = None;
                    let closed = session.closed().boxed();
                    self.current = Some((Arc::new(session), closed));
                }
                // A shard follows the cluster's level after a moment.
                Err(SessionError::NotLeader) => Response::NotOpened(None).encode(out),
                Err(error) => Response::NotOpened(Some(error.to_string())).encode(out),
            }
        }
        if self.current.as_mut().is_some_and(|(_, closed)| closed.poll_unpin(cx).is_ready()) {
            self.close(out);
        }
    }

    /// A leader that is cut off from its followers still answers pings, so it has to say that it cannot serve.
    pub(super) fn on_ping(&mut self, link: &Link, out: &mut FrameWriter) {
        let leader = Some(&link.shard).filter(|shard| shard.serves_for_sure());
        self.unleased_pings = if leader.is_some() { 0 } else { self.unleased_pings.saturating_add(1) };
        if self.unleased_pings >= UNLEASED_PINGS {
            self.close(out);
        }
        match leader.filter(|shard| self.opening.is_some() && shard.busy(0, Duration::ZERO).is_some()) {
            Some(shard) => {
                Response::Busy(shard.busy(0, link.port().settings.busy_after()).map(str::to_owned))
            }
            None => Response::Pong,
        }
        .encode(out);
    }

    /// Whether the router has promised to send something every second.
    pub(super) fn has_heartbeats(&self) -> bool {
        self.has_heartbeats
    }

    pub(super) fn on_heartbeat(&mut self, link: &Link, out: &mut FrameWriter) {
        self.has_heartbeats = true;
        let leader = Some(&link.shard).filter(|shard| shard.serves_for_sure());
        Response::Alive(leader.map(clock_of)).encode(out);
        self.offer_mandate(link, out);
    }

    /// Only a router with heartbeats can decode it.
    fn offer_mandate(&self, link: &Link, out: &mut FrameWriter) {
        if let Some(mandate) = link.shard.mandate().filter(|_| self.has_heartbeats) {
            Response::Mandate(mandate).encode(out);
        }
    }

    pub(super) fn close(&mut self, out: &mut FrameWriter) {
        if let Some((session, _)) = self.current.take() {
            Response::Closed(session.id()).encode(out);
        }
    }
}

fn clock_of(leader: &Shard) -> ShardClock {
    ShardClock { term: leader.term(), time_ms: leader.clock_ms() }
}

/// Whether a batch begins with a blocking command. One that really blocks is alone in its batch.
pub(super) fn may_block(packed: &[u8]) -> bool {
    let command = argv::argument(packed, 0).and_then(kvorum_connection::command::lookup);
    command.is_some_and(|command| command.flags.has(Flags::BLOCKING))
}

/// Only proxies have quotas.
fn reserve(
    quota: &mut Option<LinkQuota>,
    link: &Link,
    resource: LinkResource,
    amount: usize,
) -> Result<(), String> {
    let Some(client) = &link.client else { return Ok(()) };
    let links = &link.port().server.links;
    quota.get_or_insert_with(|| links.quota(link.shard.id(), resource, client.login().name())).raise(amount)
}

fn status(link: &Link, verdict: BatchVerdict, has_level_5: bool) -> Status {
    let recovered = match verdict {
        BatchVerdict::NotRun => return Status::NotRun,
        BatchVerdict::Unknown => return Status::Done(Outcome::Unknown),
        BatchVerdict::Replies(recovered) => recovered,
    };
    let replies = Replies::parse(charged(link.port(), recovered.encoded)).filter(|replies| replies.count > 0);
    Status::Done(replies.map_or(Outcome::Unknown, |replies| {
        Outcome::Replies(Replies {
            watched: recovered.watched,
            messages: messages(recovered.publications, has_level_5),
            ..replies
        })
    }))
}
