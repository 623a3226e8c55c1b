//! Feeds the cache of a proxy from the leaders' tracking feeds.

use super::wire::{Kind, Prefixes, Record};
use kvorum_endpoint::{CacheFeed, NearCache};
use std::sync::Arc;

/// What a router needs to keep this cache current.
pub fn cache_feed(cache: Arc<NearCache>) -> CacheFeed {
    let request = Prefixes::union(std::iter::once(cache.prefixes().to_vec())).encode().into();
    CacheFeed { cache, request, apply }
}

fn apply(cache: &NearCache, push: &[u8]) {
    for record in Record::decode_all(push) {
        match record.kind {
            Kind::Changed | Kind::Expired => cache.invalidate(record.key),
            Kind::Flushed => cache.clear(),
            Kind::Read | Kind::StaleRead => {}
        }
    }
}
