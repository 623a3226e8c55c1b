//! Answers reads from a [`NearCache`], and keeps its busy keys in use on their shards.

use super::Router;
use crate::batch::{BatchOptions, ShardBatch};
use crate::cache::{CacheFeed, CacheHit, CachedRead, NearCache};

impl Router {
    /// Lets this router fill a cache, and keep it current. It must not have sent anything yet.
    pub fn use_cache(&self, feed: CacheFeed) {
        self.0.shared.cache.get_or_init(|| feed);
        drop(self.subscribe(None));
    }

    /// That cache.
    #[inline]
    pub fn cache(&self) -> Option<&NearCache> {
        self.0.shared.cache.get().map(|feed| &*feed.cache)
    }

    /// The reply to an authorized read, if the cache has it. Shards evict the keys that nobody reads, so a key with hits
    /// is read again from time to time, with the given options.
    pub fn cached(&self, read: CachedRead<'_>, options: impl Fn() -> BatchOptions) -> Option<CacheHit> {
        let mut refreshes = Vec::new();
        let hit = self.cache()?.find(self.id(), read, &mut |shard, args| {
            let mut batch = ShardBatch::new(options());
            batch.push(read.command, read.db, args, None);
            refreshes.push((shard, batch));
        });
        for (shard, batch) in refreshes {
            tokio::spawn(self.send(shard, batch));
        }
        hit
    }
}
