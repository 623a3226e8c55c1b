//! Proves to a [`NearCache`](crate::NearCache) at short intervals that it has all invalidations of a shard.

use super::{Event, ShardLink};
use crate::cache::Mark;
use crate::routes::Routes;
use crate::wire::Request;
use kvorum_cluster::{Feature, FeatureLevel};
use std::time::Duration;
use tokio::time::Instant;

/// Two barriers in a row may each take this long without a pause in the hits.
const BARRIER_INTERVAL: Duration = Duration::from_millis(150);

/// The barriers of the current session.
#[derive(Debug, Default)]
pub(super) struct Barriers {
    pub(super) next_at: Option<Instant>,
    /// The number of the unanswered one, and when it was sent.
    unanswered: Option<(u64, Mark)>,
}

impl ShardLink {
    /// Sends a barrier if one is due. It follows the subscription of the session.
    pub(super) fn send_barrier(&mut self, routes: &Routes, now: Instant) {
        let Some(cache) = &self.cache else { return };
        self.barriers.next_at.take_if(|at| *at <= now);
        let is_due = self.barriers.unanswered.is_none() && self.barriers.next_at.is_none();
        if is_due && self.claim().is_some() && routes.level.supports(Feature::NearCache) {
            self.counter += 1;
            self.barriers.unanswered = Some((self.counter, cache.mark()));
            Request::Barrier(self.counter).encode(&mut self.out);
        }
    }

    pub(super) fn on_settled(&mut self, number: u64, has_all: bool) {
        if let Some((_, sent)) = self.barriers.unanswered.take_if(|(own, _)| *own == number) {
            self.barriers.next_at = Some(sent.time + BARRIER_INTERVAL);
            self.events.extend(has_all.then_some(Event::Settled(sent)));
        }
    }
}
