//! CLUSTER: shows the cluster as this server knows it, and moves [slots]. Other subcommands that change a cluster get an error
//! that names the command to use instead, because a Kvorum cluster manages its members itself.

pub(super) mod failover;
pub(super) mod migration;
pub(super) mod replication;
pub(super) mod search;
pub(super) mod slots;

use super::endpoint::{leaders, topology};
use super::{Answer, Call, DONE, help, in_order, integer, observing, serve};
use crate::stats::clock::wall_time;
use kvorum_cluster::{NodeId, describe};
use kvorum_keyspace::{Command, Error, Run, Sink, Slot, slot_of};
use kvorum_node::{LinkDirection, Node};
use std::time::UNIX_EPOCH;

pub(super) static COMMANDS: &[Command] = &[Command::new("cluster", -2, Run::Container)
    .flags("callable")
    .about("cluster", "3.0.0", "Inspects and controls the cluster")
    .subcommands(&[
        serve(
            "cluster|countkeysinslot",
            3,
            &in_order(countkeysinslot).using_keys().in_cluster().at_endpoint(leaders::slot_owner),
        )
        .flags("stale")
        .usage("slot")
        .about("cluster", "3.0.0", "Counts a slot's keys"),
        serve("cluster|failover", -2, &in_order(failover::cluster_failover).in_cluster())
            .flags("admin stale no_async_loading")
            .usage("[FORCE | TAKEOVER]")
            .about("cluster", "3.0.0", "Promotes this replica to master"),
        serve(
            "cluster|getkeysinslot",
            4,
            &in_order(getkeysinslot).using_keys().in_cluster().at_endpoint(leaders::slot_owner),
        )
        .flags("stale")
        .tips("nondeterministic_output")
        .usage("slot count")
        .about("cluster", "3.0.0", "Lists a slot's keys"),
        serve("cluster|help", 2, &in_order(help)).flags("loading stale").about(
            "cluster",
            "5.0.0",
            "Describes the subcommands",
        ),
        serve("cluster|info", 2, &observing(info).in_cluster().as_one_node(topology::info))
            .flags("stale")
            .tips("nondeterministic_output")
            .about("cluster", "3.0.0", "Reports the cluster's state"),
        serve("cluster|keyslot", 3, &observing(keyslot).in_cluster().as_one_node(topology::keyslot))
            .flags("stale")
            .usage("key:string")
            .about("cluster", "3.0.0", "Computes a key's hash slot"),
        serve("cluster|links", 2, &in_order(links).in_cluster().as_one_node(topology::no_others))
            .flags("stale")
            .tips("nondeterministic_output")
            .about("cluster", "7.0.0", "Lists the connections between nodes"),
        serve("cluster|myid", 2, &observing(myid).in_cluster().as_one_node(topology::id))
            .flags("stale")
            .about("cluster", "3.0.0", "Returns this node's ID"),
        serve("cluster|myshardid", 2, &observing(myshardid).in_cluster().as_one_node(topology::id))
            .flags("stale")
            .tips("nondeterministic_output")
            .about("cluster", "7.2.0", "Returns this node's shard ID"),
        serve(
            "cluster|nodes",
            2,
            &observing(nodes).in_cluster().naming_leaders().as_one_node(topology::nodes),
        )
        .flags("stale shows_role")
        .tips("nondeterministic_output")
        .about("cluster", "3.0.0", "Lists the nodes and their slots as text"),
        serve("cluster|replicas", 3, &observing(replicas).in_cluster().as_one_node(topology::no_others))
            .flags("admin stale inspects")
            .tips("nondeterministic_output")
            .usage("node-id")
            .about("cluster", "5.0.0", "Lists the replicas of a master"),
        serve(
            "cluster|shards",
            2,
            &observing(shards).in_cluster().naming_leaders().as_one_node(topology::shards),
        )
        .flags("loading stale")
        .tips("nondeterministic_output")
        .about("cluster", "7.0.0", "Lists the shards with their slots and nodes"),
        serve("cluster|slaves", 3, &observing(replicas).in_cluster().as_one_node(topology::no_others))
            .flags("admin stale inspects")
            .tips("nondeterministic_output")
            .deprecated("5.0.0", "CLUSTER REPLICAS")
            .usage("node-id")
            .about("cluster", "3.0.0", "Lists the replicas of a master"),
        serve(
            "cluster|slots",
            2,
            &observing(slots).in_cluster().naming_leaders().as_one_node(topology::slots),
        )
        .flags("loading stale")
        .tips("nondeterministic_output")
        .deprecated("7.0.0", "CLUSTER SHARDS")
        .about("cluster", "3.0.0", "Lists slot ranges with their nodes"),
        serve("cluster|addslots", -3, &in_order(|call| managed(call, OWNS_SLOTS)).in_cluster())
            .flags("admin stale no_async_loading")
            .usage("slot [slot ...]")
            .about("cluster", "3.0.0", "Unsupported: slots are assigned automatically"),
        serve("cluster|addslotsrange", -4, &in_order(|call| managed(call, OWNS_SLOTS)).in_cluster())
            .flags("admin stale no_async_loading")
            .usage("start-slot end-slot [start-slot end-slot ...]")
            .about("cluster", "7.0.0", "Unsupported: slots are assigned automatically"),
        serve("cluster|bumpepoch", 2, &in_order(|call| managed(call, TERMS)).in_cluster())
            .flags("admin stale no_async_loading")
            .tips("nondeterministic_output")
            .about("cluster", "3.0.0", "Unsupported: epochs are Raft terms"),
        serve(
            "cluster|count-failure-reports",
            3,
            &in_order(count_failure_reports).in_cluster().as_one_node(topology::no_failure_reports),
        )
        .flags("admin stale inspects")
        .tips("nondeterministic_output")
        .usage("node-id")
        .about("cluster", "3.0.0", "Counts the other servers that cannot reach a node"),
        serve("cluster|delslots", -3, &in_order(|call| managed(call, KEEPS_SLOTS)).in_cluster())
            .flags("admin stale no_async_loading")
            .usage("slot [slot ...]")
            .about("cluster", "3.0.0", "Unsupported: slots are assigned automatically"),
        serve("cluster|delslotsrange", -4, &in_order(|call| managed(call, KEEPS_SLOTS)).in_cluster())
            .flags("admin stale no_async_loading")
            .usage("start-slot end-slot [start-slot end-slot ...]")
            .about("cluster", "7.0.0", "Unsupported: slots are assigned automatically"),
        serve("cluster|flushslots", 2, &in_order(|call| managed(call, KEEPS_SLOTS)).in_cluster())
            .flags("admin stale no_async_loading")
            .about("cluster", "3.0.0", "Unsupported: slots are assigned automatically"),
        serve("cluster|forget", 3, &in_order(|call| managed(call, NO_LEAVING)).in_cluster())
            .flags("admin stale no_async_loading")
            .usage("node-id")
            .about("cluster", "3.0.0", "Unsupported: use `kvorum cluster remove`"),
        serve("cluster|meet", -4, &in_order(|call| managed(call, MEETS)).in_cluster())
            .flags("admin stale no_async_loading")
            .usage("ip port [cluster_bus_port]")
            .about("cluster", "3.0.0", "Unsupported: use `kvorum cluster join`"),
        serve("cluster|replicate", 3, &in_order(|call| managed(call, PLACES)).in_cluster())
            .flags("admin stale no_async_loading")
            .usage("node-id")
            .about("cluster", "3.0.0", "Unsupported: replicas are placed automatically"),
        serve("cluster|reset", -2, &in_order(|call| managed(call, NO_LEAVING)).in_cluster())
            .flags("admin noscript stale")
            .usage("[HARD | SOFT]")
            .about("cluster", "3.0.0", "Unsupported: use `kvorum cluster leave`"),
        serve("cluster|saveconfig", 2, &in_order(|call| managed(call, SAVES)).in_cluster())
            .flags("admin stale no_async_loading")
            .about("cluster", "3.0.0", "Unsupported: changes are saved automatically"),
        serve("cluster|set-config-epoch", 3, &in_order(|call| managed(call, TERMS)).in_cluster())
            .flags("admin stale no_async_loading")
            .usage("config-epoch")
            .about("cluster", "3.0.0", "Unsupported: epochs are Raft terms"),
        serve("cluster|setslot", -4, &in_order(slots::setslot).in_cluster())
            .flags("admin stale no_async_loading")
            .usage("slot <IMPORTING node-id | MIGRATING node-id | NODE node-id | STABLE>")
            .about("cluster", "3.0.0", "Migrates a slot to NODE and waits for completion"),
        serve("cluster|migrateslots", -4, &in_order(slots::migrateslots).in_cluster())
            .flags("admin noscript stale no_async_loading")
            .usage("SLOTSRANGE start-slot end-slot [start-slot end-slot ...] NODE node-id [arg [arg ...]]")
            .about("cluster", "9.0.0", "Starts migrating slots to other nodes"),
        serve("cluster|getslotmigrations", 2, &in_order(slots::getslotmigrations).in_cluster())
            .flags("admin stale inspects")
            .tips("nondeterministic_output")
            .about("cluster", "9.0.0", "Lists this node's slot migrations"),
        serve("cluster|cancelslotmigrations", 2, &in_order(slots::cancelslotmigrations).in_cluster())
            .flags("admin noscript stale no_async_loading")
            .about("cluster", "9.0.0", "Cancels this node's outgoing slot migrations"),
        serve("cluster|migration", -4, &in_order(migration::migration).in_cluster())
            .flags("admin stale no_async_loading")
            .usage("<IMPORT start-slot end-slot [start-slot end-slot ...] | CANCEL <ID task-id | ALL> | STATUS <[ID task-id] | [ALL]>>")
            .about("cluster", "8.4.0", "Starts, cancels or lists slot migrations"),
        serve("cluster|slot-stats", -4, &in_order(slots::slot_stats).in_cluster())
            .flags("loading stale")
            .tips("nondeterministic_output request_policy:all_shards")
            .usage("<SLOTSRANGE start-slot end-slot | ORDERBY metric [LIMIT limit] [ASC | DESC]>")
            .about("cluster", "8.2.0", "Reports keys, bytes and commands per slot"),
    ])];

/// The reply to CLUSTER and related commands in standalone mode.
pub(super) const DISABLED: Error = Error::new("ERR This instance has cluster support disabled");

const LOADING: Error = Error::new(crate::route::LOADING);

pub(super) fn keyslot(Call { args, out, .. }: Call<'_>) -> Answer {
    out.int(i64::from(slot_of(args[2]).number()));
    DONE
}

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
    let open = context.node.map(Node::peer_links).unwrap_or_default();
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
    out.count(context.node.map_or(0, |node| node.failure_reports(server)));
    DONE
}

// A server without a cluster answers the following commands as an empty node of a Redis Cluster does.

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
