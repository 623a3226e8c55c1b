//! Runs commands that other servers forward for their clients (see [`Node::forward`]).

use crate::acl::User;
use crate::port::ServerContext;
use crate::port::backend::{self, Failure};
use crate::port::outcome::BatchOutcome;
use crate::route;
use crate::stats::Tally;
use futures::FutureExt;
use futures::future::BoxFuture;
use kvorum_cluster::StoredUser;
use kvorum_node::{
    Batch, ForwardError, ForwardedClient, ForwardedReplies, Node, ReadError, RunsForwarded, Shard,
};
use kvorum_resp::Protocol;
use std::sync::Arc;

/// Runs forwarded commands where this server's own clients are served.
struct Host(Arc<ServerContext>);

/// Lets the node run forwarded commands.
pub(crate) fn run_forwarded(node: &Node, server: &Arc<ServerContext>) {
    node.run_forwarded(Arc::new(Host(Arc::clone(server))));
}

impl RunsForwarded for Host {
    fn run(
        &self,
        shard: Shard,
        batch: Batch,
        ForwardedClient { protocol, user }: ForwardedClient,
    ) -> BoxFuture<'static, Result<ForwardedReplies, ForwardError>> {
        let protocol = if protocol == 3 { Protocol::Resp3 } else { Protocol::Resp2 };
        let runtime = shard.runtime().clone();
        let mut out = Box::new(BatchOutcome::new(protocol));
        let server = &self.0;
        out.commands = Some(server.commands);
        out.user = user.split_first().map(|(name, rules)| {
            Arc::new(User::from_stored(
                &server.commands.acl,
                name,
                &StoredUser { rules: rules.to_vec(), credentials_ms: 0 },
            ))
        });
        // The replies are copied once more on their way.
        out.limit(usize::try_from(server.allowance.reply_bytes(false) / 2).unwrap_or(usize::MAX), || {
            server.allowance.meter()
        });
        if let Some(port) = server.all_ports.of(shard.replica()) {
            out.belongs_to(0, || port);
        }
        let running = runtime.spawn(run(shard, batch, out));
        async { running.await.unwrap_or(Err(ForwardError::Unknown)) }.boxed()
    }
}

async fn run(
    shard: Shard,
    batch: Batch,
    mut out: Box<BatchOutcome>,
) -> Result<ForwardedReplies, ForwardError> {
    let writes = batch.writes() > 0;
    let ran = if writes {
        backend::submit(shard, batch, out).await
    } else {
        match shard.read(&batch, &mut *out).await {
            Ok(()) => Ok(out),
            Err(ReadError::NotLeader | ReadError::TooStale | ReadError::SessionClosed) => {
                Err(Failure::NotLeader(batch))
            }
        }
    };
    match ran {
        Ok(out) if out.is_cut() && writes => Err(ForwardError::Unknown),
        Ok(out) if out.is_cut() => {
            Err(ForwardError::Refused("OOM the reply is larger than maxmemory-clients allows".to_owned()))
        }
        Ok(mut out) => {
            // In a standalone cluster, the only shard has all slots.
            out.resolve_unserved(|_| route::NOT_SERVED.to_owned());
            let mut tally = Tally::default();
            if let Some(port) = out.report_calls(&mut tally) {
                tally.flush(&port.stats);
            }
            Ok(out.take_forwarded())
        }
        Err(Failure::NotLeader(batch)) => Err(ForwardError::NotLeader(batch)),
        Err(Failure::Unknown) => Err(ForwardError::Unknown),
        Err(Failure::Refused(text)) => Err(ForwardError::Refused(text.into_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_keyspace::Sink;

    #[test]
    fn replies_arrive_as_they_were_written() {
        let mut written = BatchOutcome::new(Protocol::Resp3);
        written.int(7);
        written.error(b"ERR no");
        written.array(2);
        written.bulk(b"a");
        written.error(b"WRONG inside");
        written.null();
        written.error(b"LAST one");
        let expected = [b"+OK\r\n", written.bytes()].concat();
        let mut out = BatchOutcome::new(Protocol::Resp3);
        out.ok();
        out.append_forwarded(&written.take_forwarded());
        assert_eq!(out.bytes(), expected);
        assert_eq!(out.replies(), 6);
        let errors: Vec<_> = out.errors().collect();
        assert_eq!(errors, [(2, &b"ERR no"[..]), (5, b"LAST one")]);
    }

    #[test]
    fn senseless_places_are_no_panic() {
        let replies = ForwardedReplies {
            encoded: b"-ERR\r\n"[..].into(),
            count: 1,
            errors: vec![(usize::MAX, usize::MAX), (0, 9)],
            publications: Vec::new(),
            watched: Vec::new(),
        };
        let mut out = BatchOutcome::new(Protocol::Resp2);
        out.append_forwarded(&replies);
        assert_eq!(out.errors().count(), 2);
    }
}
