//! CLUSTER: shows the cluster as this server knows it, and moves [slots]. Other subcommands that change a cluster get an error
//! that names the command to use instead, because a Kvorum cluster manages its members itself.

pub(crate) mod failover;
pub(crate) mod migration;
pub(crate) mod search;
pub(crate) mod slots;

use super::endpoint::leaders;
use crate::backend::vacancy::OnServer;
use crate::command::handlers::{Handlers, handle};
use kvorum_cluster::{NodeId, describe};
use kvorum_connection::command::{Answer, Call, DONE, integer};
use kvorum_connection::stats::clock::wall_time;
use kvorum_keyspace::{Error, Sink, Slot};
use kvorum_node::{LinkDirection, Node};
use std::time::UNIX_EPOCH;

pub(in crate::command) static HANDLERS: &[Handlers] = &[
    handle("cluster|countkeysinslot", countkeysinslot).at_endpoint(leaders::slot_owner),
    handle("cluster|failover", failover::cluster_failover),
    handle("cluster|getkeysinslot", getkeysinslot).at_endpoint(leaders::slot_owner),
    handle("cluster|info", info),
    handle("cluster|links", links),
    handle("cluster|myid", myid),
    handle("cluster|myshardid", myshardid),
    handle("cluster|nodes", nodes),
    handle("cluster|replicas", replicas),
    handle("cluster|shards", shards),
    handle("cluster|slaves", replicas),
    handle("cluster|slots", slots),
    handle("cluster|addslots", |call| managed(call, OWNS_SLOTS)),
    handle("cluster|addslotsrange", |call| managed(call, OWNS_SLOTS)),
    handle("cluster|bumpepoch", |call| managed(call, TERMS)),
    handle("cluster|count-failure-reports", count_failure_reports),
    handle("cluster|delslots", |call| managed(call, KEEPS_SLOTS)),
    handle("cluster|delslotsrange", |call| managed(call, KEEPS_SLOTS)),
    handle("cluster|flushslots", |call| managed(call, KEEPS_SLOTS)),
    handle("cluster|forget", |call| managed(call, NO_LEAVING)),
    handle("cluster|meet", |call| managed(call, MEETS)),
    handle("cluster|replicate", |call| managed(call, PLACES)),
    handle("cluster|reset", |call| managed(call, NO_LEAVING)),
    handle("cluster|saveconfig", |call| managed(call, SAVES)),
    handle("cluster|set-config-epoch", |call| managed(call, TERMS)),
    handle("cluster|setslot", slots::setslot),
    handle("cluster|migrateslots", slots::migrateslots),
    handle("cluster|getslotmigrations", slots::getslotmigrations),
    handle("cluster|cancelslotmigrations", slots::cancelslotmigrations),
    handle("cluster|migration", migration::migration),
    handle("cluster|slot-stats", slots::slot_stats),
];

const LOADING: Error = Error::new(kvorum_connection::route::LOADING);

fn countkeysinslot(Call { session, args, context, out, .. }: Call<'_>) -> Answer {
    let slot = slot(args[2])?.ok_or(Error::new("ERR Invalid slot"))?;
    out.count(
        context
            .replica
            .map_or(Some(0), |replica| replica.admin().count_in_slot(session.client.db(), slot))
            .ok_or(LOADING)?,
    );
    DONE
}

fn getkeysinslot(Call { session, args, context, out, .. }: Call<'_>) -> Answer {
    let (slot, limit) = (slot(args[2])?, integer(args[3])?);
    let (Some(slot), Ok(limit)) = (slot, usize::try_from(limit)) else {
        return Err(Error::new("ERR Invalid slot or number of keys"));
    };
    let replica = context.replica.filter(|_| !context.port.moves.is_migrating(slot));
    let keys = replica
        .map_or(Some(Vec::new()), |replica| replica.admin().keys_in_slot(session.client.db(), slot, limit))
        .ok_or(LOADING)?;
    out.array(keys.len());
    keys.iter().for_each(|key| out.bulk(key));
    DONE
}

/// CLUSTER LINKS. The nodes of another server share the connections with it; those of this server need none.
fn links(Call { context, out, .. }: Call<'_>) -> Answer {
    let open = context.node().map(Node::peer_links).unwrap_or_default();
    let view = context.replica.map(|replica| replica.view());
    let mut links = Vec::new();
    for (_, replica) in view.iter().flat_map(|view| view.topology.all_replicas()) {
        for (name, direction) in [("to", LinkDirection::Outbound), ("from", LinkDirection::Inbound)] {
            links
                .extend(open.get(&(replica.server.0, direction)).map(|stats| (name, replica.node_id, stats)));
        }
    }
    out.array(links.len());
    for (direction, node_id, stats) in links {
        out.map(6);
        for text in ["direction", direction, "node", &node_id.to_string(), "create-time"] {
            out.bulk(text.as_bytes());
        }
        out.int(stats.created.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as i64);
        out.bulk(b"events");
        out.bulk(if stats.queued_bytes > 0 { b"rw" } else { b"r" });
        out.bulk(b"send-buffer-allocated");
        out.count(stats.allocated_bytes);
        out.bulk(b"send-buffer-used");
        out.count(stats.queued_bytes);
    }
    DONE
}

fn count_failure_reports(Call { args, context, out, .. }: Call<'_>) -> Answer {
    let server = context.replica.and_then(|replica| {
        let view = replica.view();
        let (_, named) = view.topology.replica_by_node_id(NodeId::parse(args[2]).ok()?)?;
        Some(named.server)
    });
    let server = server.ok_or_else(|| Error::quoting("ERR Unknown node ", args[2], ""))?;
    out.count(context.node().map_or(0, |node| node.failure_reports(server)));
    DONE
}

fn myid(Call { context, out, .. }: Call<'_>) -> Answer {
    match context.replica {
        Some(replica) => {
            let view = replica.view();
            let (_, replica) =
                view.topology.replica(replica.id()).ok_or(Error::new("CLUSTERDOWN The cluster is down"))?;
            out.bulk(replica.node_id.to_string().as_bytes());
        }
        None => out.bulk(context.port.server_hex.as_bytes()),
    }
    DONE
}

fn nodes(Call { session, context, out, .. }: Call<'_>) -> Answer {
    let port = context.port;
    let text = match context.replica {
        Some(replica) => describe::nodes(&session.addressing.view(replica.view()), replica.id(), now_ms()),
        None => format!(
            "{} :{}@{} myself,master - 0 0 0 connected\n",
            port.server_hex, port.number, port.peer_port
        ),
    };
    out.verbatim("txt", text.as_bytes());
    DONE
}

fn info(Call { context, out, .. }: Call<'_>) -> Answer {
    const EMPTY: &str = "cluster_state:fail\r\ncluster_slots_assigned:0\r\ncluster_slots_ok:0\r\n\
        cluster_slots_pfail:0\r\ncluster_slots_fail:0\r\ncluster_known_nodes:1\r\ncluster_size:0\r\n\
        cluster_current_epoch:0\r\ncluster_my_epoch:0\r\n";
    let text = context.replica.map(|replica| describe::info(&replica.view(), replica.id()));
    out.verbatim("txt", text.unwrap_or_else(|| EMPTY.to_owned() + &describe::info_counters(0)).as_bytes());
    DONE
}

fn slots(Call { session, context, out, .. }: Call<'_>) -> Answer {
    match context.replica {
        Some(replica) => describe::slots(&session.addressing.view(replica.view()), out),
        None => out.array(0),
    }
    DONE
}

/// CLUSTER MYSHARDID: 40 hex digits that all replicas of a shard have for as long as the cluster exists.
fn myshardid(Call { context, out, .. }: Call<'_>) -> Answer {
    let Some(replica) = context.replica else {
        out.bulk(context.port.server_hex.as_bytes());
        return DONE;
    };
    let view = replica.view();
    let (shard, _) =
        view.topology.replica(replica.id()).ok_or(Error::new("CLUSTERDOWN The cluster is down"))?;
    let cluster: String = view.topology.cluster_id.chars().filter(char::is_ascii_hexdigit).take(36).collect();
    out.bulk(format!("{cluster:0<36}{:04x}", shard.id.0).as_bytes());
    DONE
}

fn shards(Call { session, context, out, .. }: Call<'_>) -> Answer {
    match context.replica {
        Some(replica) => describe::shards(&session.addressing.view(replica.view()), &|_| 0, out),
        None => out.array(0),
    }
    DONE
}

fn replicas(Call { session, args, context, out, .. }: Call<'_>) -> Answer {
    let Some(replica) = context.replica else { return Err(Error::quoting("ERR Unknown node ", args[2], "")) };
    describe::replicas(&session.addressing.view(replica.view()), args[2], replica.id(), now_ms(), out)?;
    DONE
}

const OWNS_SLOTS: &str = "slots are assigned automatically by 'kvorum cluster create'";

const KEEPS_SLOTS: &str = "a slot is always assigned, use 'kvorum cluster move-slots' to migrate it";

const MEETS: &str = "use 'kvorum cluster create' or 'kvorum cluster join' to add servers, and 'kvorum \
                     cluster add-shard' to add masters";

const NO_LEAVING: &str = "use 'kvorum cluster remove' or 'kvorum cluster leave' to remove servers, and \
                          'kvorum cluster remove-shard' to remove masters";

const PLACES: &str = "replicas are placed by 'kvorum cluster create' and 'kvorum cluster replicas'";

const TERMS: &str =
    "epochs are Raft terms and increase with each election, use 'kvorum cluster status' to see them";

const SAVES: &str = "the topology is saved with every change, use 'kvorum cluster status' to see it";

/// Refuses a subcommand that changes a cluster, and says what to use instead.
fn managed(call: Call<'_>, instead: &str) -> Answer {
    let name = call.command.subname().to_ascii_uppercase();
    Err(Error::owned(format!("ERR CLUSTER {name} is not supported: {instead}")))
}

/// Parses a slot number; `None` if there is no such slot.
fn slot(text: &[u8]) -> Result<Option<Slot>, Error> {
    Ok(u16::try_from(integer(text)?).ok().and_then(Slot::new))
}

fn now_ms() -> u64 {
    u64::try_from(wall_time().as_millis()).unwrap_or(u64::MAX)
}
