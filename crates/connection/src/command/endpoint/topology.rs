//! CLUSTER at an endpoint: one master that owns all slots, as far as `endpoint-topology` shows it.
//!
//! The replies need no server, so a proxy gives them itself. They never change during a failover.

use super::{display_name, pinned_slot};
use crate::adaptations::OWN_FULL_TOPOLOGY;
use crate::command::{Answer, Call, DONE, cluster};
use kvorum_cluster::{Address, Mode, describe};
use kvorum_config::EndpointTopology;
use kvorum_keyspace::{Error, Outcome, SLOTS, Sink};

/// The ID of the node and of its shard. Behind a load balancer, every server and proxy must show the same.
const NODE_ID: &str = "6b766f72756d2d656e64706f696e740000000001";
const LAST_SLOT: u16 = SLOTS - 1;

/// A proxy without a value of its own has that of its servers.
fn setting(call: &Call<'_>) -> EndpointTopology {
    let port = call.context.port;
    let own = port.settings.endpoint_topology.get();
    let followed = *port.server.followed_topology.lock();
    let needs_own =
        || call.session.client.with_profile(|profile| OWN_FULL_TOPOLOGY.applies_to(&profile.lib_name));
    if own != EndpointTopology::Auto || followed == EndpointTopology::Full && needs_own() {
        own
    } else {
        followed
    }
}

/// Fails unless the setting is `needed` or `full`.
fn require(call: &Call<'_>, needed: EndpointTopology) -> Outcome {
    let mode = call.context.original_mode();
    match setting(call).in_mode(mode) {
        shown if shown == needed || shown == EndpointTopology::Full => Ok(()),
        // Clients compare this text to detect a standalone Redis.
        EndpointTopology::None if mode == Mode::Standalone => Err(cluster::DISABLED),
        _ => Err(Error::owned(format!(
            "ERR This instance has cluster support disabled for {}: set endpoint-topology to {}",
            display_name(call.command),
            if needed == EndpointTopology::Full { "full" } else { "slots or full" },
        ))),
    }
}

pub fn require_slots(call: &Call<'_>) -> Outcome {
    require(call, EndpointTopology::Slots)
}

/// A client that got the slots in a pinned database would reject commands across slots by itself.
fn require_sharded_database(call: &Call<'_>) -> Outcome {
    if pinned_slot(call).is_some() { Err(cluster::DISABLED) } else { Ok(()) }
}

fn address(call: &Call<'_>) -> Address {
    let port = call.context.port;
    call.session.addressing.endpoint(&port.settings, port.number, call.session.client.local)
}

/// READONLY, READWRITE and ASKING have no effect, because an endpoint reads from leaders.
pub(in crate::command) fn accept(call: Call<'_>) -> Answer {
    require_slots(&call)?;
    call.out.ok();
    DONE
}

pub(in crate::command) fn keyslot(call: Call<'_>) -> Answer {
    require_slots(&call)?;
    cluster::keyslot(call)
}

pub(in crate::command) fn id(call: Call<'_>) -> Answer {
    require_slots(&call)?;
    call.out.bulk(NODE_ID.as_bytes());
    DONE
}

/// The state is always `ok`. Otherwise clients would stop using all shards when one is down.
pub(in crate::command) fn info(call: Call<'_>) -> Answer {
    require_slots(&call)?;
    let text = format!(
        "cluster_state:ok\r\ncluster_slots_assigned:{SLOTS}\r\ncluster_slots_ok:{SLOTS}\r\n\
         cluster_slots_pfail:0\r\ncluster_slots_fail:0\r\ncluster_known_nodes:1\r\ncluster_size:1\r\n\
         cluster_current_epoch:1\r\ncluster_my_epoch:1\r\n"
    ) + &describe::info_counters(0);
    call.out.verbatim("txt", text.as_bytes());
    DONE
}

pub(in crate::command) fn slots(call: Call<'_>) -> Answer {
    require_sharded_database(&call)?;
    require_slots(&call)?;
    let address = address(&call);
    let out = call.out;
    out.array(1);
    out.array(3);
    out.int(0);
    out.int(LAST_SLOT.into());
    out.array(4);
    out.bulk(address.host().as_bytes());
    out.int(address.port().into());
    out.bulk(NODE_ID.as_bytes());
    out.map(0);
    DONE
}

pub(in crate::command) fn nodes(call: Call<'_>) -> Answer {
    require(&call, EndpointTopology::Full)?;
    let address = address(&call);
    let host = address.host();
    let port = address.port();
    let line = format!("{NODE_ID} {host}:{port}@{port} myself,master - 0 0 1 connected 0-{LAST_SLOT}\n");
    call.out.verbatim("txt", line.as_bytes());
    DONE
}

pub(in crate::command) fn shards(call: Call<'_>) -> Answer {
    require_sharded_database(&call)?;
    require(&call, EndpointTopology::Full)?;
    let address = address(&call);
    let out = call.out;
    out.array(1);
    out.map(2);
    out.bulk(b"slots");
    out.array(2);
    out.int(0);
    out.int(LAST_SLOT.into());
    out.bulk(b"nodes");
    out.array(1);
    out.map(7);
    for text in ["id", NODE_ID, "port"] {
        out.bulk(text.as_bytes());
    }
    out.int(address.port().into());
    for text in ["ip", address.host(), "endpoint", address.host(), "role", "master", "replication-offset"] {
        out.bulk(text.as_bytes());
    }
    out.int(0);
    out.bulk(b"health");
    out.bulk(b"online");
    DONE
}

/// CLUSTER REPLICAS and LINKS.
pub(in crate::command) fn no_others(call: Call<'_>) -> Answer {
    check_node_id(&call)?;
    call.out.array(0);
    DONE
}

pub(in crate::command) fn no_failure_reports(call: Call<'_>) -> Answer {
    check_node_id(&call)?;
    call.out.int(0);
    DONE
}

fn check_node_id(call: &Call<'_>) -> Outcome {
    require_slots(call)?;
    let unknown = call.args.get(2).filter(|id| **id != NODE_ID.as_bytes());
    unknown.map_or(Ok(()), |id| Err(Error::quoting("ERR Unknown node ", id, "")))
}
