//! The state that all links of a process share.

use kvorum_cluster::ShardId;
use kvorum_endpoint::LinkStats;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The sessions that one user may hold on the data port of a shard.
const USER_SESSIONS: usize = 1024;
/// The same for all users together. The rest of the shard's 4,096 sessions is left to the servers.
const PORT_SESSIONS: usize = 3072;

type Counts = Arc<Mutex<BTreeMap<(ShardId, Vec<u8>), usize>>>;

/// Counters and limits of links.
#[derive(Debug, Default)]
pub(crate) struct Links {
    /// The counters of this process's routers.
    pub(crate) stats: Arc<LinkStats>,
    sessions: Counts,
}

/// The right of a link on a data port to hold one session.
#[derive(Debug)]
pub(crate) struct SessionPermit {
    counts: Counts,
    key: (ShardId, Vec<u8>),
}

impl Links {
    /// Fails with the error reply if a limit is reached.
    pub(crate) fn admit(&self, shard: ShardId, user: &[u8]) -> Result<SessionPermit, String> {
        let mut counts = self.sessions.lock();
        let of_shard = counts.iter().filter(|((id, _), _)| *id == shard);
        if of_shard.map(|(_, count)| count).sum::<usize>() >= PORT_SESSIONS {
            return Err(format!("ERR max number of proxy sessions reached ({PORT_SESSIONS} per shard)"));
        }
        let key = (shard, user.to_vec());
        let count = counts.entry(key.clone()).or_default();
        if *count >= USER_SESSIONS {
            return Err(format!(
                "ERR max number of proxy sessions reached ({USER_SESSIONS} per user and shard)"
            ));
        }
        *count += 1;
        Ok(SessionPermit { counts: Arc::clone(&self.sessions), key })
    }
}

impl Drop for SessionPermit {
    fn drop(&mut self) {
        let mut counts = self.counts.lock();
        if let Some((key, count @ 2..)) = counts.remove_entry(&self.key) {
            counts.insert(key, count - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_are_limited_per_user_and_per_shard() {
        let links = Links::default();
        let fill =
            |user: &[u8]| std::iter::from_fn(|| links.admit(ShardId(0), user).ok()).collect::<Vec<_>>();
        let mut permits = [b"a", b"b", b"c", b"d"].map(|user| fill(user));
        assert_eq!(permits.each_ref().map(Vec::len), [1024, 1024, 1024, 0]);
        assert!(links.admit(ShardId(1), b"a").is_ok());
        permits[0].pop();
        assert!(links.admit(ShardId(0), b"b").unwrap_err().contains("per user"));
        assert_eq!(fill(b"d").len(), 1);
        drop(permits);
        assert!(links.sessions.lock().is_empty());
    }
}
