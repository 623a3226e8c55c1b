//! The state that all links of a process share.

use kvorum_cluster::ShardId;
use kvorum_endpoint::LinkStats;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// For so long after `cross-slot` is switched off, leaders still serve the endpoints that do not know it yet.
const CROSS_SLOT_GRACE: Duration = Duration::from_secs(5);

/// One user's proxies get about a quarter of a shard's capacity, and all proxies three times that. The rest
/// is left to the servers.
const USER_SHARES: usize = 3;

/// What the links on a data port take from their shard.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LinkResource {
    Sessions,
    Lanes,
    /// The lanes up to the highest one that a blocking command has used. Their lower limit leaves lanes for other
    /// commands when leaked clients block for ever.
    BlockingLanes,
}

type Key = (ShardId, LinkResource, Vec<u8>);

/// Counters and limits of links.
#[derive(Debug, Default)]
pub struct Links {
    /// The counters of this process's routers.
    pub stats: Arc<LinkStats>,
    used: Arc<Mutex<BTreeMap<Key, usize>>>,
    cross_slot: Mutex<CrossSlotState>,
}

/// The setting `cross-slot` in this server's view.
#[derive(Clone, Copy, Debug, Default)]
enum CrossSlotState {
    #[default]
    Off,
    On,
    OffSince(Instant),
}

/// One link's part of its user's limit.
#[derive(Debug)]
pub struct LinkQuota {
    used: Arc<Mutex<BTreeMap<Key, usize>>>,
    key: Key,
    amount: usize,
}

impl Links {
    /// Takes the setting `cross-slot` of a new view.
    pub fn set_cross_slot(&self, is_on: bool) {
        let mut state = self.cross_slot.lock();
        *state = match *state {
            _ if is_on => CrossSlotState::On,
            CrossSlotState::On => CrossSlotState::OffSince(Instant::now()),
            off => off,
        };
    }

    /// Whether this server's leaders run commands that use several slots.
    pub fn accepts_cross_slot(&self) -> bool {
        let state = *self.cross_slot.lock();
        match state {
            CrossSlotState::Off => false,
            CrossSlotState::On => true,
            CrossSlotState::OffSince(since) => since.elapsed() < CROSS_SLOT_GRACE,
        }
    }

    /// An empty quota.
    pub fn quota(&self, shard: ShardId, resource: LinkResource, user: &[u8]) -> LinkQuota {
        LinkQuota { used: Arc::clone(&self.used), key: (shard, resource, user.to_vec()), amount: 0 }
    }
}

impl LinkQuota {
    /// Grows to at least `amount`. Fails with the error reply if that exceeds a limit.
    pub fn raise(&mut self, amount: usize) -> Result<(), String> {
        let added @ 1.. = amount.saturating_sub(self.amount) else { return Ok(()) };
        let (shard, resource, _) = self.key;
        let (name, user_limit) = match resource {
            LinkResource::Sessions => ("proxy sessions", 1024),
            LinkResource::Lanes => ("concurrent proxy requests", 250_000),
            LinkResource::BlockingLanes => ("blocked proxy requests", 200_000),
        };
        let mut used = self.used.lock();
        let own = used.get(&self.key).unwrap_or(&0) + added;
        let all = used.iter().filter(|(key, _)| (key.0, key.1) == (shard, resource)).map(|(_, used)| used);
        let shard_limit = USER_SHARES * user_limit;
        if own > user_limit {
            return Err(format!("ERR max number of {name} reached ({user_limit} per user and shard)"));
        }
        if all.sum::<usize>() + added > shard_limit {
            return Err(format!("ERR max number of {name} reached ({shard_limit} per shard)"));
        }
        used.insert(self.key.clone(), own);
        self.amount = amount;
        Ok(())
    }
}

impl Drop for LinkQuota {
    fn drop(&mut self) {
        let mut used = self.used.lock();
        if let Some((key, own)) = used.remove_entry(&self.key).filter(|(_, own)| *own > self.amount) {
            used.insert(key, own - self.amount);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_are_limited_per_user_and_per_shard() {
        let links = Links::default();
        let admit = |shard, user: &[u8]| {
            let mut quota = links.quota(shard, LinkResource::Sessions, user);
            quota.raise(1).map(|()| quota)
        };
        let fill = |user: &[u8]| std::iter::from_fn(|| admit(ShardId(0), user).ok()).collect::<Vec<_>>();
        let mut permits = [b"a", b"b", b"c", b"d"].map(|user| fill(user));
        assert_eq!(permits.each_ref().map(Vec::len), [1024, 1024, 1024, 0]);
        assert!(admit(ShardId(1), b"a").is_ok());
        permits[0].pop();
        assert!(admit(ShardId(0), b"b").unwrap_err().contains("per user"));
        assert_eq!(fill(b"d").len(), 1);
        drop(permits);
        assert!(links.used.lock().is_empty());
    }
}
