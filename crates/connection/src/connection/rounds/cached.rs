//! Answers reads from the cache of a proxy.
//!
//! Contract: a read is a hit only if all earlier requests of its connection are answered.

use crate::connection::*;
use kvorum_endpoint::{CacheHit, CachedRead, Router};

impl<R: Backend, S: Socket> Connection<R, S> {
    /// Whether the cache may have the reply. WATCH and tracking need a read that the leader has seen.
    #[inline]
    pub(super) fn is_cacheable(&mut self, command: &'static Command, args: Args<'_>) -> bool {
        self.router().and_then(Router::cache).is_some_and(|cache| cache.covers(command, args))
            && self.session.watches.is_empty()
            && !self.client.tracked.is_on()
    }

    /// Answers a cacheable read, or lets it wait for the earlier requests. Returns false if it has to join a round.
    pub(super) fn takes_from_cache(
        &mut self,
        command: &'static Command,
        args: Args<'_>,
        options: BatchOptions,
    ) -> bool {
        if self.pipeline.open_round().is_some() {
            return false;
        }
        let Some(hit) = self.look_up(command, args, options) else { return false };
        if !self.pipeline.is_empty() {
            // In a round of its own, it would keep the next reads from the cache in turn.
            self.defer_command(command, args, options);
            return true;
        }
        self.shared.port.stats.proxy_cache.count_hit();
        self.tally.call(command, 1, Duration::ZERO);
        self.tally.latency(command, 1, clock::since(self.arrived));
        if !options.muted {
            self.reply(|_, _, out| hit.write(out));
        }
        true
    }

    fn look_up(&self, command: &'static Command, args: Args<'_>, options: BatchOptions) -> Option<CacheHit> {
        let uplink = self.uplink.as_ref()?;
        let BatchOptions { db, protocol, no_touch, .. } = options;
        uplink.router.cached(CachedRead { command, db, protocol, args }, || kvorum_endpoint::BatchOptions {
            caller: Arc::clone(&uplink.caller),
            protocol,
            no_touch,
            ..kvorum_endpoint::BatchOptions::default()
        })
    }
}
