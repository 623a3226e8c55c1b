//! The entrance of the `Forward` RPC (see [`Node::forward`]).
//!
//! The request does not name its client, so the sender has already audited the commands, tracked their keys and
//! shown them to monitors.

use super::submission::InOwnTask;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use kvorum_cluster::StoredUser;
use kvorum_connection::acl::{Login, User};
use kvorum_connection::client::{Client, Clients};
use kvorum_connection::executor::{BatchCaller, BatchTimes, CommandRuns, Entrance, execute};
use kvorum_connection::port::backend::Failure;
use kvorum_connection::port::outcome::BatchOutcome;
use kvorum_connection::port::{OpenPort, Port};
use kvorum_connection::route;
use kvorum_keyspace::command::series::is_search_part;
use kvorum_node::{ForwardError, ForwardedClient, Node, RunsForwarded, Shard};
use kvorum_replica::{Batch, ForwardedReplies};
use kvorum_resp::Protocol;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

/// Lets the node run forwarded commands. `find_port` returns the data port of a replica.
pub(crate) fn run_forwarded(
    node: &Node,
    find_port: impl Fn(&Shard) -> Option<Arc<dyn OpenPort>> + Send + Sync + 'static,
) {
    node.run_forwarded(Arc::new(ForwardHandler(find_port)));
}

struct ForwardHandler<F>(F);

impl<F: Fn(&Shard) -> Option<Arc<dyn OpenPort>> + Send + Sync> RunsForwarded for ForwardHandler<F> {
    fn run(
        &self,
        shard: Shard,
        batch: Batch,
        ForwardedClient { protocol, user }: ForwardedClient,
    ) -> BoxFuture<'static, Result<ForwardedReplies, ForwardError>> {
        // The sender holds the batch until the port is open.
        let Some(open) = (self.0)(&shard) else { return ready(Err(ForwardError::NotLeader(batch))).boxed() };
        let user = user.split_first().map(|(name, rules)| {
            let stored = StoredUser { rules: rules.to_vec(), credentials_ms: 0 };
            Arc::new(User::from_stored(&open.port().server.commands.acl, name, &stored))
        });
        let protocol = if protocol == 3 { Protocol::Resp3 } else { Protocol::Resp2 };
        let running = shard.runtime().clone().spawn(ForwardCaller { open, user, protocol }.run(shard, batch));
        async { running.await.unwrap_or(Err(ForwardError::Unknown)) }.boxed()
    }
}

struct ForwardCaller {
    open: Arc<dyn OpenPort>,
    /// `None` if the user may do everything.
    user: Option<Arc<User>>,
    protocol: Protocol,
}

impl BatchCaller for ForwardCaller {
    fn entrance(&self) -> Entrance {
        Entrance::Forward
    }

    fn port(&self) -> &Port {
        self.open.port()
    }

    fn client(&self) -> Arc<Client> {
        let unknown = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        let client = Clients::default().enter(unknown, unknown, -1);
        client.set_login(Login { user: self.user.clone(), proof: None });
        client
    }

    fn is_audited(&self) -> bool {
        true
    }

    /// A label query would otherwise count once for each shard.
    fn is_auxiliary(&self, commands: &CommandRuns) -> bool {
        commands.get(0).is_some_and(is_search_part)
    }
}

impl ForwardCaller {
    #[expect(clippy::result_large_err, reason = "the error returns the batch")]
    async fn run(self, shard: Shard, mut batch: Batch) -> Result<ForwardedReplies, ForwardError> {
        let writes = batch.writes() > 0;
        let mut commands = CommandRuns::default();
        for (command, ..) in batch.commands() {
            commands.push(command);
        }
        let submission = InOwnTask { shard: &shard, out: self.sink() };
        match execute(&self, &mut batch, &commands, BatchTimes::now(), submission).await {
            Ok(out) if out.is_cut() && writes => Err(ForwardError::Unknown),
            Ok(out) if out.is_cut() => {
                Err(ForwardError::Refused("OOM the reply is larger than maxmemory-clients allows".to_owned()))
            }
            Ok(mut out) => Ok(out.take_forwarded()),
            // The sender waits. If the RPC timed out or this server died instead, the outcome would be unknown.
            Err(Failure::Paused { batch, .. }) => Err(ForwardError::Paused(batch)),
            Err(Failure::NotLeader(batch)) => Err(ForwardError::NotLeader(batch)),
            Err(Failure::NotRun | Failure::CrossSlot(_)) => {
                Err(ForwardError::Refused(route::CLUSTER_DOWN.to_owned()))
            }
            Err(Failure::Unknown) => Err(ForwardError::Unknown),
            Err(Failure::Refused(text)) => Err(ForwardError::Refused(text.into_owned())),
        }
    }

    fn sink(&self) -> Box<BatchOutcome> {
        let allowance = &self.port().server.allowance;
        let mut out = Box::new(BatchOutcome::new(self.protocol));
        // The replies are copied once more on their way.
        out.limit(usize::try_from(allowance.reply_bytes(false) / 2).unwrap_or(usize::MAX), || {
            allowance.meter()
        });
        out.watch_for_slow(self.port().settings.slow_after());
        out.belongs_to(0, || Arc::clone(&self.open));
        out.user.clone_from(&self.user);
        out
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
