//! The rows of CLUSTER.

pub(super) mod failover;
pub mod replication;

use super::endpoint::topology;
use super::{Answer, Call, DONE, help, in_order, observing, serve};
use crate::command::{IN_ORDER, OBSERVING, by_server};
use kvorum_keyspace::{Command, DatabaseUse, Error, Run, Sink, slot_of};

pub(super) static COMMANDS: &[Command] = &[Command::new("cluster", -2, Run::Container)
    .flags("callable")
    .about("cluster", "3.0.0", "Inspects and controls the cluster")
    .subcommands(&[
        serve(
            "cluster|countkeysinslot",
            3,
            &by_server(IN_ORDER).in_cluster().across_servers(),
        )
        .using_databases(DatabaseUse::Selected)
        .flags("stale")
        .usage("slot")
        .about("cluster", "3.0.0", "Counts a slot's keys"),
        serve("cluster|failover", -2, &by_server(IN_ORDER).in_cluster())
            .flags("admin stale no_async_loading")
            .usage("[FORCE | TAKEOVER]")
            .about("cluster", "3.0.0", "Promotes this replica to master"),
        serve(
            "cluster|getkeysinslot",
            4,
            &by_server(IN_ORDER).in_cluster().across_servers(),
        )
        .using_databases(DatabaseUse::Selected)
        .flags("stale")
        .tips("nondeterministic_output")
        .usage("slot count")
        .about("cluster", "3.0.0", "Lists a slot's keys"),
        serve("cluster|help", 2, &in_order(help)).flags("loading stale").about(
            "cluster",
            "5.0.0",
            "Describes the subcommands",
        ),
        serve("cluster|info", 2, &by_server(OBSERVING).in_cluster().as_one_node(topology::info))
            .flags("stale")
            .tips("nondeterministic_output")
            .about("cluster", "3.0.0", "Reports the cluster's state"),
        serve("cluster|keyslot", 3, &observing(keyslot).in_cluster().as_one_node(topology::keyslot))
            .flags("stale")
            .usage("key:string")
            .about("cluster", "3.0.0", "Computes a key's hash slot"),
        serve("cluster|links", 2, &by_server(IN_ORDER).in_cluster().as_one_node(topology::no_others))
            .flags("stale")
            .tips("nondeterministic_output")
            .about("cluster", "7.0.0", "Lists the connections between nodes"),
        serve("cluster|myid", 2, &by_server(OBSERVING).in_cluster().as_one_node(topology::id))
            .flags("stale")
            .about("cluster", "3.0.0", "Returns this node's ID"),
        serve("cluster|myshardid", 2, &by_server(OBSERVING).in_cluster().as_one_node(topology::id))
            .flags("stale")
            .tips("nondeterministic_output")
            .about("cluster", "7.2.0", "Returns this node's shard ID"),
        serve(
            "cluster|nodes",
            2,
            &by_server(OBSERVING).in_cluster().naming_leaders().as_one_node(topology::nodes),
        )
        .flags("stale shows_role")
        .tips("nondeterministic_output")
        .about("cluster", "3.0.0", "Lists the nodes and their slots as text"),
        serve("cluster|replicas", 3, &by_server(OBSERVING).in_cluster().as_one_node(topology::no_others))
            .flags("admin stale inspects")
            .tips("nondeterministic_output")
            .usage("node-id")
            .about("cluster", "5.0.0", "Lists the replicas of a master"),
        serve(
            "cluster|shards",
            2,
            &by_server(OBSERVING).in_cluster().naming_leaders().as_one_node(topology::shards),
        )
        .flags("loading stale")
        .tips("nondeterministic_output")
        .about("cluster", "7.0.0", "Lists the shards with their slots and nodes"),
        serve("cluster|slaves", 3, &by_server(OBSERVING).in_cluster().as_one_node(topology::no_others))
            .flags("admin stale inspects")
            .tips("nondeterministic_output")
            .deprecated("5.0.0", "CLUSTER REPLICAS")
            .usage("node-id")
            .about("cluster", "3.0.0", "Lists the replicas of a master"),
        serve(
            "cluster|slots",
            2,
            &by_server(OBSERVING).in_cluster().naming_leaders().as_one_node(topology::slots),
        )
        .flags("loading stale")
        .tips("nondeterministic_output")
        .deprecated("7.0.0", "CLUSTER SHARDS")
        .about("cluster", "3.0.0", "Lists slot ranges with their nodes"),
        serve("cluster|addslots", -3, &by_server(IN_ORDER).in_cluster())
            .flags("admin stale no_async_loading")
            .usage("slot [slot ...]")
            .about("cluster", "3.0.0", "Unsupported: slots are assigned automatically"),
        serve("cluster|addslotsrange", -4, &by_server(IN_ORDER).in_cluster())
            .flags("admin stale no_async_loading")
            .usage("start-slot end-slot [start-slot end-slot ...]")
            .about("cluster", "7.0.0", "Unsupported: slots are assigned automatically"),
        serve("cluster|bumpepoch", 2, &by_server(IN_ORDER).in_cluster())
            .flags("admin stale no_async_loading")
            .tips("nondeterministic_output")
            .about("cluster", "3.0.0", "Unsupported: epochs are Raft terms"),
        serve(
            "cluster|count-failure-reports",
            3,
            &by_server(IN_ORDER).in_cluster().as_one_node(topology::no_failure_reports),
        )
        .flags("admin stale inspects")
        .tips("nondeterministic_output")
        .usage("node-id")
        .about("cluster", "3.0.0", "Counts the other servers that cannot reach a node"),
        serve("cluster|delslots", -3, &by_server(IN_ORDER).in_cluster())
            .flags("admin stale no_async_loading")
            .usage("slot [slot ...]")
            .about("cluster", "3.0.0", "Unsupported: slots are assigned automatically"),
        serve("cluster|delslotsrange", -4, &by_server(IN_ORDER).in_cluster())
            .flags("admin stale no_async_loading")
            .usage("start-slot end-slot [start-slot end-slot ...]")
            .about("cluster", "7.0.0", "Unsupported: slots are assigned automatically"),
        serve("cluster|flushslots", 2, &by_server(IN_ORDER).in_cluster())
            .flags("admin stale no_async_loading")
            .about("cluster", "3.0.0", "Unsupported: slots are assigned automatically"),
        serve("cluster|forget", 3, &by_server(IN_ORDER).in_cluster())
            .flags("admin stale no_async_loading")
            .usage("node-id")
            .about("cluster", "3.0.0", "Unsupported: use `kvorum cluster remove`"),
        serve("cluster|meet", -4, &by_server(IN_ORDER).in_cluster())
            .flags("admin stale no_async_loading")
            .usage("ip port [cluster_bus_port]")
            .about("cluster", "3.0.0", "Unsupported: use `kvorum cluster join`"),
        serve("cluster|replicate", 3, &by_server(IN_ORDER).in_cluster())
            .flags("admin stale no_async_loading")
            .usage("node-id")
            .about("cluster", "3.0.0", "Unsupported: replicas are placed automatically"),
        serve("cluster|reset", -2, &by_server(IN_ORDER).in_cluster())
            .flags("admin noscript stale")
            .usage("[HARD | SOFT]")
            .about("cluster", "3.0.0", "Unsupported: use `kvorum cluster leave`"),
        serve("cluster|saveconfig", 2, &by_server(IN_ORDER).in_cluster())
            .flags("admin stale no_async_loading")
            .about("cluster", "3.0.0", "Unsupported: changes are saved automatically"),
        serve("cluster|set-config-epoch", 3, &by_server(IN_ORDER).in_cluster())
            .flags("admin stale no_async_loading")
            .usage("config-epoch")
            .about("cluster", "3.0.0", "Unsupported: epochs are Raft terms"),
        serve("cluster|setslot", -4, &by_server(IN_ORDER).in_cluster())
            .flags("admin stale no_async_loading")
            .usage("slot <IMPORTING node-id | MIGRATING node-id | NODE node-id | STABLE>")
            .about("cluster", "3.0.0", "Migrates a slot to NODE and waits for completion"),
        serve("cluster|migrateslots", -4, &by_server(IN_ORDER).in_cluster())
            .flags("admin noscript stale no_async_loading")
            .usage("SLOTSRANGE start-slot end-slot [start-slot end-slot ...] NODE node-id [arg [arg ...]]")
            .about("cluster", "9.0.0", "Starts migrating slots to other nodes"),
        serve("cluster|getslotmigrations", 2, &by_server(IN_ORDER).in_cluster())
            .flags("admin stale inspects")
            .tips("nondeterministic_output")
            .about("cluster", "9.0.0", "Lists this node's slot migrations"),
        serve("cluster|cancelslotmigrations", 2, &by_server(IN_ORDER).in_cluster())
            .flags("admin noscript stale no_async_loading")
            .about("cluster", "9.0.0", "Cancels this node's outgoing slot migrations"),
        serve("cluster|migration", -4, &by_server(IN_ORDER).in_cluster())
            .flags("admin stale no_async_loading")
            .usage("<IMPORT start-slot end-slot [start-slot end-slot ...] | CANCEL <ID task-id | ALL> | STATUS <[ID task-id] | [ALL]>>")
            .about("cluster", "8.4.0", "Starts, cancels or lists slot migrations"),
        serve("cluster|slot-stats", -4, &by_server(IN_ORDER).in_cluster())
            .using_databases(DatabaseUse::All)
            .flags("loading stale")
            .tips("nondeterministic_output request_policy:all_shards")
            .usage("<SLOTSRANGE start-slot end-slot | ORDERBY metric [LIMIT limit] [ASC | DESC]>")
            .about("cluster", "8.2.0", "Reports keys, bytes and commands per slot"),
    ])];

/// The reply to CLUSTER and related commands in standalone mode.
pub const DISABLED: Error = Error::new("ERR This instance has cluster support disabled");

pub(super) fn keyslot(Call { args, out, .. }: Call<'_>) -> Answer {
    out.int(i64::from(slot_of(args[2]).number()));
    DONE
}

// A server without a cluster answers the following commands as an empty node of a Redis Cluster does.
