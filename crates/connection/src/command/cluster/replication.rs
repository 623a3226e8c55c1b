//! The role of a replica, and waiting for others: ROLE, REPLICAOF, WAIT and WAITAOF.

use crate::command::deferred_reply::Reply;
use crate::command::session::Session;
use crate::command::{
    Answer, Call, DONE, DeferredReply, at_once, in_order, integer, observing, reply, serve,
};
use crate::route::addressing::Addressing;
use futures::FutureExt;
use kvorum_cluster::{Mode, Replica as ReplicaSpec, ReplicaId, Shard, ShownRole, View};
use kvorum_endpoint::Router;
use kvorum_endpoint::round::{self, Wait};
use kvorum_keyspace::{Command, Error, Sink};
use std::time::Duration;

pub(in crate::command) static COMMANDS: &[Command] = &[
    serve("role", 1, &observing(role))
        .flags("noscript loading stale fast shows_role callable")
        .categories("admin dangerous")
        .about("server", "2.8.12", "Reports whether the node is a master or replica"),
    serve("replicaof", 3, &at_once(replicaof))
        .flags("admin noscript stale no_async_loading callable")
        .usage("<host port | NO ONE>")
        .about("server", "5.0.0", "Unsupported, except NO ONE on a master"),
    serve("slaveof", 3, &at_once(replicaof))
        .flags("admin noscript stale no_async_loading callable")
        .deprecated("5.0.0", "REPLICAOF")
        .usage("<host port | NO ONE>")
        .about("server", "1.0.0", "Unsupported, except NO ONE on a master"),
    serve("wait", 3, &in_order(wait))
        .flags("blocking callable was_noscript")
        .categories("connection")
        .tips("request_policy:all_shards response_policy:agg_min")
        .usage("numreplicas timeout")
        .about("generic", "3.0.0", "Waits until the connection's writes are replicated"),
    serve("waitaof", 4, &in_order(waitaof))
        .flags("blocking callable was_noscript")
        .categories("connection")
        .tips("request_policy:all_shards response_policy:agg_min")
        .usage("numlocal numreplicas timeout")
        .about("generic", "7.2.0", "Waits until the connection's writes are on disk"),
];

/// The host of a replaced cluster's master. Clients must not follow it, because only their own settings name the other site.
pub const UNKNOWN_MASTER: &str = "?";

/// ROLE: the role of the replica, and the addresses of the others.
fn role(Call { session, context, out, .. }: Call<'_>) -> Answer {
    let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    if context.port.shows_replacement() {
        out.array(5);
        out.bulk(b"slave");
        out.bulk(UNKNOWN_MASTER.as_bytes());
        out.int(0);
        out.bulk(b"connect");
        out.int(-1);
        return DONE;
    }
    let Some(replica) = context.shown_replica().filter(|replica| !replica.view().is_empty_node(replica.id()))
    else {
        out.array(3);
        out.bulk(b"master");
        out.int(0);
        out.array(0);
        return DONE;
    };
    let (view, me, raft_status) = (replica.view(), replica.id(), replica.admin().raft_status());
    let Some(role) = view.shown_role(me) else {
        out.null_array();
        return DONE;
    };
    if let ShownRole::Master(shard) = role {
        let others = others(&view, shard, me, session.addressing);
        out.array(3);
        out.bulk(b"master");
        out.int(number(raft_status.committed));
        out.array(others.len());
        for (other, host, port) in others {
            out.array(3);
            out.bulk(host.as_bytes());
            out.bulk(port.to_string().as_bytes());
            let offset = raft_status.matched.get(&other.id.0).copied().unwrap_or(0);
            out.bulk(offset.to_string().as_bytes());
        }
    } else if let ShownRole::Slave { master, is_led } = role {
        let (host, port) = session.addressing.replica(&view.topology, master.id).unwrap_or(("", 0));
        let is_linked = is_led && raft_status.leader == Some(master.id.0);
        out.array(5);
        out.bulk(b"slave");
        out.bulk(host.as_bytes());
        out.int(i64::from(port));
        out.bulk(if is_linked { b"connected" } else { b"connect" });
        out.int(number(raft_status.applied));
    }
    DONE
}

/// The replicas of a shard that follow its master and are up, with their addresses.
pub fn others<'a>(
    view: &'a View,
    shard: &'a Shard,
    master: ReplicaId,
    addressing: Addressing,
) -> Vec<(&'a ReplicaSpec, &'a str, u16)> {
    let followers = shard.replicas.iter().filter(|other| other.id != master && view.is_up(other));
    followers
        .filter_map(|other| {
            let (host, port) = addressing.replica(&view.topology, other.id)?;
            Some((other, host, port))
        })
        .collect()
}

fn wait(Call { session, args, context, out, .. }: Call<'_>) -> Answer {
    let links = session.reach.links_for_wait(context, &session.client);
    if links.is_none() && !context.is_master() {
        return Err(Error::new(
            "ERR WAIT cannot be used with replica instances. Please also note that since Redis 4.0 if a replica is configured \
             to be writable (which is not the default) writes to replicas are just local and are not propagated.",
        ));
    }
    let replicas = integer(args[1])?;
    let replicas = usize::try_from(replicas).unwrap_or(0);
    let timeout = parse_timeout(args[2])?;
    if let Some(router) = links {
        return wait_at_leaders(session, &router, Wait::Replicas(replicas), timeout);
    }
    let Some(replica) = context.replica else {
        out.int(0);
        return DONE;
    };
    let count = |timeout| {
        let count = replica.admin().wait_replicas(replicas, timeout);
        async move {
            let count = count.await;
            reply(move |out| out.count(count))
        }
    };
    until(timeout, count).answer()
}

fn waitaof(Call { session, args, context, out, .. }: Call<'_>) -> Answer {
    let local = match integer(args[1])? {
        local @ (0 | 1) => local == 1,
        _ => return Err(Error::new("ERR value is out of range, value must between 0 and 1")),
    };
    let replicas = integer(args[2]).ok().and_then(|replicas| usize::try_from(replicas).ok());
    let replicas = replicas.ok_or(Error::new("ERR value is out of range, must be positive"))?;
    let timeout = parse_timeout(args[3])?;
    let links = session.reach.links_for_wait(context, &session.client);
    if let Some(router) = links {
        return wait_at_leaders(session, &router, Wait::OnDisk { local, replicas }, timeout);
    }
    if !context.is_master() {
        return Err(Error::new(
            "ERR WAITAOF cannot be used with replica instances. Please also note that writes to replicas are just local and \
             are not propagated.",
        ));
    }
    let Some(replica) = context.replica else {
        out.array(2);
        out.int(0);
        out.int(0);
        return DONE;
    };
    let count = |timeout| {
        let count = replica.admin().wait_on_disk(local, replicas, timeout);
        async move {
            let (local, replicas) = count.await;
            reply(move |out| {
                out.array(2);
                out.int(i64::from(local));
                out.count(replicas);
            })
        }
    };
    until(timeout, count).answer()
}

/// Asks the leaders that have the client's writes.
fn wait_at_leaders(session: &Session, router: &Router, what: Wait, timeout: Option<Duration>) -> Answer {
    let count = |timeout| {
        let shards = session.written_shards.clone();
        round::wait(router.clone(), session.batch_options(), shards, what, timeout)
            .map(|encoded| reply(move |out| out.encoded(&encoded)))
    };
    DeferredReply { is_remote: true, ..until(timeout, count) }.answer()
}

/// Replies with the count when it is high enough, after the time-out, or after CLIENT UNBLOCK.
fn until<F: Future<Output = Reply> + Send + 'static>(
    timeout: Option<Duration>,
    count: impl Fn(Option<Duration>) -> F,
) -> DeferredReply {
    let later = DeferredReply::new(count(timeout)).unblocked_with(count(Some(Duration::ZERO)));
    DeferredReply { ends_with_client: timeout.is_none(), ..later }
}

/// Parses a time-out in milliseconds; 0 for none.
fn parse_timeout(text: &[u8]) -> Result<Option<Duration>, Error> {
    let timeout = integer(text).map_err(|_| Error::new("ERR timeout is not an integer or out of range"))?;
    let timeout = u64::try_from(timeout).map_err(|_| Error::new("ERR timeout is negative"))?;
    Ok((timeout > 0).then(|| Duration::from_millis(timeout)))
}

/// REPLICAOF. Raft decides which replica leads.
fn replicaof(Call { args, context, out, .. }: Call<'_>) -> Answer {
    if context.mode() == Mode::Cluster {
        return Err(Error::new("ERR REPLICAOF not allowed in cluster mode."));
    }
    if args[1].eq_ignore_ascii_case(b"no") && args[2].eq_ignore_ascii_case(b"one") {
        if !context.is_master() {
            return Err(Error::new("ERR REPLICAOF NO ONE is not supported: replicas elect their leader"));
        }
        // The replica is the master already.
        out.ok();
        return DONE;
    }
    let port = integer(args[2]).ok().and_then(|port| u16::try_from(port).ok());
    if port.is_none() {
        return Err(Error::new("ERR Invalid master port"));
    }
    Err(Error::new("ERR REPLICAOF is not supported: use `kvorum cluster create` to set up replication"))
}
