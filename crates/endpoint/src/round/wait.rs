//! WAIT and WAITAOF across shards.

use super::reply::{self, NOT_SERVED, Reply};
use crate::{BatchOptions, Outcome, Retry, Router};
use kvorum_cluster::ShardId;
use std::time::Duration;
use tokio::time::Instant;

/// How long after the deadline a leader's wait is cancelled, because a failover has restarted it.
const GRACE: Duration = Duration::from_millis(250);

/// What a client waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wait {
    /// WAIT: this many followers have applied the writes.
    Replicas(usize),
    /// WAITAOF: the writes are on disk.
    OnDisk {
        /// Whether to wait for the leader's disk.
        local: bool,
        /// The number of followers.
        replicas: usize,
    },
}

/// Returns the encoded minimum of the counts on the `written` shards. All shards count if none was written, or
/// if one of them was removed. A timeout of `None` waits forever, and one of zero counts at once.
pub async fn wait(
    router: Router,
    options: BatchOptions,
    written: Vec<ShardId>,
    what: Wait,
    timeout: Option<Duration>,
) -> Vec<u8> {
    let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
    loop {
        let Some(routes) = router.routes() else { return Reply::error(NOT_SERVED).encoded.into() };
        let owners =
            routes.shards().iter().filter(|(_, slots)| !slots.is_empty() || routes.shards().len() == 1);
        let mut shards: Vec<ShardId> = owners.map(|(shard, _)| *shard).collect();
        if !written.is_empty() && written.iter().all(|shard| shards.contains(shard)) {
            shards.clone_from(&written);
        }
        let counts = shards.into_iter().map(|shard| count(&router, &options, shard, what, deadline));
        let replies: Option<Vec<Reply>> = futures::future::join_all(counts).await.into_iter().collect();
        if let Some(replies) = replies {
            return reply::combine(&replies, false, |replies| minimum(what, replies)).encoded.into();
        }
    }
}

/// Waits on one shard. The leader applies the timeout, because a cancelled wait counts only the followers
/// that have its latest entry: on a busy shard, often none.
async fn count(
    router: &Router,
    options: &BatchOptions,
    shard: ShardId,
    what: Wait,
    deadline: Option<Instant>,
) -> Option<Reply> {
    let call = |timeout: Option<Duration>| {
        let wanted = |count: usize| if timeout == Some(Duration::ZERO) { 0 } else { count };
        let timeout_ms = timeout.map_or(0, |timeout| timeout.as_nanos().div_ceil(1_000_000));
        let line = match what {
            Wait::Replicas(replicas) => format!("WAIT {} {timeout_ms}", wanted(replicas)),
            Wait::OnDisk { local, replicas } => {
                format!("WAITAOF {} {} {timeout_ms}", wanted(local.into()), wanted(replicas))
            }
        };
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        router.call(shard, options.clone(), 0, &args, Retry::Always)
    };
    let timeout = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
    let mut pending = call(timeout);
    let mut ended = None;
    if let Some(timeout) = timeout {
        ended = tokio::time::timeout(timeout + GRACE, &mut pending).await.ok();
    }
    let (_, outcome) = match ended {
        Some(ended) => ended,
        None => {
            if deadline.is_some() {
                pending.cancel();
            }
            pending.await
        }
    };
    let outcome = if outcome == Outcome::Cancelled { call(Some(Duration::ZERO)).await.1 } else { outcome };
    Reply::of(outcome, options.protocol)
}

fn minimum(what: Wait, replies: &[Reply]) -> Option<Reply> {
    let least = |element: Option<usize>| {
        let count = |reply: &Reply| match element {
            Some(index) => reply::integer(reply::elements(&reply.encoded)?.nth(index)?),
            None => reply::integer(&reply.encoded),
        };
        replies.iter().map(count).min()?
    };
    Some(Reply::new(match what {
        Wait::Replicas(_) => format!(":{}\r\n", least(None)?),
        Wait::OnDisk { .. } => format!("*2\r\n:{}\r\n:{}\r\n", least(Some(0))?, least(Some(1))?),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_count_is_the_minimum_over_the_shards() {
        let counts = [":2\r\n", ":1\r\n", ":10\r\n"].map(Reply::new);
        assert_eq!(minimum(Wait::Replicas(2), &counts).unwrap().encoded, ":1\r\n");
        let pairs = ["*2\r\n:0\r\n:2\r\n", "*2\r\n:1\r\n:1\r\n"].map(Reply::new);
        let on_disk = Wait::OnDisk { local: true, replicas: 2 };
        assert_eq!(minimum(on_disk, &pairs).unwrap().encoded, "*2\r\n:0\r\n:1\r\n");
    }
}
