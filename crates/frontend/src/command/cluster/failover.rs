//! FAILOVER and CLUSTER FAILOVER: transfer the leadership to another replica.
//!
//! Redis replies when the failover has begun. This server replies when the other replica leads, or with the reason why
//! it does not. Raft transfers the leadership, so no acknowledged write is lost. The options by which Redis accepts
//! losses (FORCE, TAKEOVER) therefore change nothing.

use crate::command::handlers::{Handlers, handle};
use kvorum_cluster::{Mode, ReplicaId};
use kvorum_connection::client::Client;
use kvorum_connection::client::auth::Author;
use kvorum_connection::command::cluster::replication::others;
use kvorum_connection::command::{Answer, Call, DeferredReply, integer, reply};
use kvorum_connection::port::backend::Backend;
use kvorum_keyspace::{Error, Sink};
use kvorum_replica::LeaderTransferError;

pub(in crate::command) static HANDLERS: &[Handlers] = &[handle("failover", failover).on_standalone_leader()];

/// The command that asked for a leader transfer; its error texts depend on it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Asked {
    /// FAILOVER.
    ByFailover {
        /// Whether a replica was named.
        named: bool,
    },
    /// CLUSTER FAILOVER.
    ByClusterFailover,
}

impl Asked {
    /// The error reply when the transfer failed.
    fn refusal(self, why: &LeaderTransferError) -> String {
        let text = match (self, why) {
            (Asked::ByFailover { .. }, LeaderTransferError::InProgress) => "FAILOVER already in progress.",
            (Asked::ByFailover { .. }, LeaderTransferError::NoLeader) => NOT_ON_A_REPLICA,
            (Asked::ByFailover { named: true }, LeaderTransferError::NotReady) => {
                "FAILOVER target replica is not online."
            }
            (Asked::ByFailover { .. }, LeaderTransferError::NoTarget) => NO_REPLICAS,
            (Asked::ByClusterFailover, LeaderTransferError::NoLeader) => MASTER_DOWN,
            (_, why) => return format!("ERR leadership transfer failed: {why}"),
        };
        format!("ERR {text}")
    }
}

const NOT_ON_A_REPLICA: &str = "FAILOVER is not valid when server is a replica.";

const NO_REPLICAS: &str = "FAILOVER requires connected replicas.";

const MASTER_DOWN: &str = "Master is down or failed, its replicas elect a new one automatically";

fn failover(Call { session, args, context, .. }: Call<'_>) -> Answer {
    if context.mode() == Mode::Cluster {
        return Err(Error::new(
            "ERR FAILOVER not allowed in cluster mode. Use CLUSTER FAILOVER command instead.",
        ));
    }
    if let [_, abort] = args
        && abort.eq_ignore_ascii_case(b"abort")
    {
        // A running transfer takes milliseconds, and Raft cannot cancel it.
        return Err(Error::new("ERR No failover in progress."));
    }
    let mut options = &args[1..];
    let (mut force, mut timeout, mut target) = (false, None, None);
    while let [option, rest @ ..] = options {
        options = match (option.to_ascii_lowercase().as_slice(), rest) {
            (b"force", rest) if !force => {
                force = true;
                rest
            }
            (b"timeout", [value, rest @ ..]) if timeout.is_none() => {
                timeout = Some(integer(value)?);
                if timeout <= Some(0) {
                    return Err(Error::new("ERR FAILOVER timeout must be greater than 0"));
                }
                rest
            }
            (b"to", [host, port, rest @ ..]) if target.is_none() => {
                target = Some((*host, integer(port)?));
                rest
            }
            _ => return Err(Error::SYNTAX),
        };
    }
    if !context.is_master() {
        return Err(Error::owned(format!("ERR {NOT_ON_A_REPLICA}")));
    }
    let none = || Error::owned(format!("ERR {NO_REPLICAS}"));
    let replica = context.replica.ok_or_else(none)?;
    let (view, me) = (replica.view(), replica.id());
    let (shard, _) = view.topology.replica(me).ok_or_else(none)?;
    if others(&view, shard, me, session.addressing).is_empty() {
        return Err(none());
    }
    if force && (timeout.is_none() || target.is_none()) {
        return Err(Error::new(
            "ERR FAILOVER with force option requires both a timeout and target HOST and IP.",
        ));
    }
    let to = match target {
        None => None,
        Some((host, port)) => {
            let is_there = |id: ReplicaId| {
                session.addressing.replica(&view.topology, id).is_some_and(|(its_host, its_port)| {
                    its_host.as_bytes() == host && i64::from(its_port) == port
                })
            };
            let found = shard.replicas.iter().find(|other| other.id != me && is_there(other.id));
            Some(found.ok_or(Error::new("ERR FAILOVER target HOST and PORT is not a replica."))?.id)
        }
    };
    transfer_leadership(&session.client, replica, to, Asked::ByFailover { named: to.is_some() })
}

/// CLUSTER FAILOVER, sent to the replica that is to lead.
pub(in crate::command) fn cluster_failover(Call { session, args, context, .. }: Call<'_>) -> Answer {
    match args {
        [_, _] => {}
        [_, _, how] if how.eq_ignore_ascii_case(b"force") || how.eq_ignore_ascii_case(b"takeover") => {}
        [_, _, _] => return Err(Error::SYNTAX),
        _ => return Err(Error::unknown_subcommand_or_arity("cluster", args[1])),
    }
    if context.is_master() {
        return Err(Error::new("ERR You should send CLUSTER FAILOVER to a replica"));
    }
    let replica = context.replica.ok_or(Error::new("ERR I'm a replica but my master is unknown to me"))?;
    transfer_leadership(&session.client, replica, Some(replica.id()), Asked::ByClusterFailover)
}

/// Replies `OK` when the other replica leads, or the reason why it does not.
fn transfer_leadership(
    client: &Client,
    replica: &dyn Backend,
    to: Option<ReplicaId>,
    asked: Asked,
) -> Answer {
    let handover = replica.admin().transfer_leadership(to);
    let outcome = async move {
        let outcome = handover.await.map_err(|why| asked.refusal(&why));
        reply(move |out| match outcome {
            Ok(()) => out.ok(),
            Err(why) => out.error(why.as_bytes()),
        })
    };
    DeferredReply { confirms_author: Author::confirms_failovers(client), ..DeferredReply::new(outcome) }
        .answer()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_transfer_is_explained_in_the_words_of_the_command() {
        let said = |asked: Asked, why: LeaderTransferError| asked.refusal(&why);
        let named = Asked::ByFailover { named: true };
        assert_eq!(said(named, LeaderTransferError::NotReady), "ERR FAILOVER target replica is not online.");
        assert_eq!(said(named, LeaderTransferError::InProgress), "ERR FAILOVER already in progress.");
        let any = Asked::ByFailover { named: false };
        assert_eq!(said(any, LeaderTransferError::NoTarget), "ERR FAILOVER requires connected replicas.");
        assert!(
            said(Asked::ByClusterFailover, LeaderTransferError::NoLeader)
                .starts_with("ERR Master is down or failed")
        );
        let lags = "ERR leadership transfer failed: that replica cannot take over now";
        assert_eq!(said(Asked::ByClusterFailover, LeaderTransferError::NotReady), lags);
    }
}
