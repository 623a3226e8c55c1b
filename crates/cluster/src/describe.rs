//! Descriptions of a cluster for its clients: CLUSTER NODES, SLOTS, SHARDS, INFO and REPLICAS, as in Redis 8.6.
//!
//! Contract: two servers with the same [`View`] show the same, apart from `myself` in NODES and the own shard's
//! fields in INFO. Each shard has exactly one master, and no address is shown both as a master and as a replica. A node's epoch
//! is the term of its shard's newest leader. The flag `fail` comes from the topology, that is, from the meta group. A
//! server that hears no majority cannot learn from the meta group what has failed, so it judges for itself: it shows
//! `fail?` for servers that it does not hear, and `fail` for masters of shards without a leader.
//!
//! Clients cache these replies, and an election is faster than the meta group. So a follower on an
//! [unavailable](View::is_unavailable) server is immediately left out of SLOTS, and marked in NODES and SHARDS.
//!
//! A joining replica is shown like a Redis replica that receives its first copy of the data: as a disconnected slave in
//! NODES, as `loading` in SHARDS, and not in SLOTS. So clients read from other replicas until it has all data.
//!
//! Out of scope: open slots (`[slot->-id]`), host names beside addresses, TLS ports.

use crate::{NodeId, Replica, ReplicaId, Shard, View};
use kvorum_keyspace::{Error, Outcome, SLOTS, Sink};
use std::fmt::Write;

/// The reply of replica `me` to CLUSTER NODES: one line per replica, each with its line feed. `pong_recv_ms` is shown
/// as the time of every node's last pong, in milliseconds since the epoch; a constant keeps replies comparable.
pub fn nodes(view: &View, me: ReplicaId, pong_recv_ms: u64) -> String {
    let mut text = String::new();
    for (shard, replica) in view.topology.all_replicas() {
        text.push_str(&node_line(view, shard, replica, me, pong_recv_ms));
        text.push('\n');
    }
    text
}

/// CLUSTER REPLICAS: the lines of CLUSTER NODES for the replicas of the master `of` (as the client sent it).
pub fn replicas(view: &View, of: &[u8], me: ReplicaId, pong_recv_ms: u64, out: &mut dyn Sink) -> Outcome {
    let named = NodeId::parse(of).ok().and_then(|id| view.topology.replica_by_node_id(id));
    let Some((shard, replica)) = named else {
        return Err(Error::quoting("ERR Unknown node ", of, ""));
    };
    if view.master(shard).id != replica.id {
        return Err(Error::new("ERR The specified node is not a master"));
    }
    let slaves: Vec<&Replica> = shard.replicas.iter().filter(|other| other.id != replica.id).collect();
    out.array(slaves.len());
    for slave in slaves {
        out.bulk(node_line(view, shard, slave, me, pong_recv_ms).as_bytes());
    }
    Ok(())
}

fn node_line(view: &View, shard: &Shard, replica: &Replica, me: ReplicaId, pong_recv_ms: u64) -> String {
    let (host, port, peer_port) = address(view, shard, replica);
    let master = view.master(shard);
    let is_master = master.id == replica.id;
    let up = is_online(view, shard, replica);
    let flag = if !view.topology.server(replica.server).is_some_and(|server| server.up)
        || is_master && view.is_leaderless(shard.id)
    {
        ",fail"
    } else if up {
        ""
    } else {
        ",fail?"
    };
    let connected = up && (is_master || replica.stage.has_arrived());
    let mut line = format!(
        "{} {host}:{port}@{peer_port} {}{}{} ",
        replica.node_id,
        if replica.id == me { "myself," } else { "" },
        if is_master { "master" } else { "slave" },
        flag,
    );
    let written = if is_master { line.write_str("-") } else { write!(line, "{}", master.node_id) }
        .and_then(|()| write!(line, " 0 {pong_recv_ms} {} ", epoch(view, shard)))
        .and_then(|()| line.write_str(if connected { "connected" } else { "disconnected" }));
    written.expect("a String takes everything");
    if is_master && !shard.slots.is_empty() {
        write!(line, " {}", shard.slots).expect("a String takes everything");
    }
    line
}

/// CLUSTER SLOTS: for each range its first and last slot, then the master and the replicas that are up and have the data.
pub fn slots(view: &View, out: &mut dyn Sink) {
    let mut ranges: Vec<_> = view
        .topology
        .shards
        .iter()
        .flat_map(|shard| shard.slots.ranges().map(move |range| (range, shard)))
        .collect();
    ranges.sort_unstable_by_key(|(range, _)| *range.start());
    out.array(ranges.len());
    for (range, shard) in ranges {
        let master = view.master(shard);
        let shown: Vec<&Replica> = master_first(view, shard)
            .filter(|replica| {
                replica.id == master.id || is_online(view, shard, replica) && replica.stage.has_arrived()
            })
            .collect();
        out.array(2 + shown.len());
        out.int(i64::from(range.start().number()));
        out.int(i64::from(range.end().number()));
        for replica in shown {
            let (host, port, _) = address(view, shard, replica);
            out.array(4);
            out.bulk(host.as_bytes());
            out.int(i64::from(port));
            out.bulk(replica.node_id.to_string().as_bytes());
            let zone = view.topology.server(replica.server).and_then(|server| server.zone.as_deref());
            out.map(usize::from(zone.is_some()));
            if let Some(zone) = zone {
                out.bulk(b"availability-zone");
                out.bulk(zone.as_bytes());
            }
        }
    }
}

/// CLUSTER SHARDS. `offset` gives the replication offset to show for a replica, 0 if it is not known.
///
/// Valkey's `availability-zone` is left out: see `kvorum_connection::adaptations::NO_ZONE_IN_SHARDS`.
pub fn shards(view: &View, offset: &dyn Fn(ReplicaId) -> u64, out: &mut dyn Sink) {
    out.array(view.topology.shards.len());
    for shard in &view.topology.shards {
        out.map(2);
        out.bulk(b"slots");
        out.array(2 * shard.slots.ranges().count());
        for range in shard.slots.ranges() {
            out.int(i64::from(range.start().number()));
            out.int(i64::from(range.end().number()));
        }
        out.bulk(b"nodes");
        out.array(shard.replicas.len());
        let master = view.master(shard);
        for replica in master_first(view, shard) {
            let (host, port, _) = address(view, shard, replica);
            out.map(7);
            out.bulk(b"id");
            out.bulk(replica.node_id.to_string().as_bytes());
            out.bulk(b"port");
            out.int(i64::from(port));
            out.bulk(b"ip");
            out.bulk(host.as_bytes());
            out.bulk(b"endpoint");
            out.bulk(host.as_bytes());
            out.bulk(b"role");
            out.bulk(if replica.id == master.id { b"master" } else { b"replica" });
            out.bulk(b"replication-offset");
            out.int(i64::try_from(offset(replica.id)).unwrap_or(i64::MAX));
            out.bulk(b"health");
            out.bulk(match replica.stage {
                _ if !is_online(view, shard, replica) => b"fail".as_slice(),
                stage if replica.id != master.id && !stage.has_arrived() => b"loading",
                _ => b"online",
            });
        }
    }
}

/// The reply of replica `me` to CLUSTER INFO.
///
/// A slot is `ok` if its shard has a leader on a server that is up. It is `fail` if too few of the shard's servers are
/// up for an election, or if the shard has had no leader for long. In between, during an election, it is `pfail`. The
/// state of the cluster is `ok` if all slots are assigned and none is `fail`.
pub fn info(view: &View, me: ReplicaId) -> String {
    let (mut assigned, mut ok, mut pfail, mut fail, mut size) = (0, 0, 0, 0, 0);
    for shard in &view.topology.shards {
        let slots = shard.slots.len();
        assigned += slots;
        size += usize::from(slots > 0);
        let up = shard.replicas.iter().filter(|replica| view.is_up(replica)).count();
        *if up <= shard.replicas.len() / 2 || view.is_leaderless(shard.id) {
            &mut fail
        } else if view.leader(shard).is_some_and(|leader| view.is_up(leader)) {
            &mut ok
        } else {
            &mut pfail
        } += slots;
    }
    let state = if assigned == usize::from(SLOTS) && fail == 0 { "ok" } else { "fail" };
    let known = view.topology.all_replicas().count();
    let current = view.topology.shards.iter().map(|shard| epoch(view, shard)).max().unwrap_or(0);
    let mine = view.topology.replica(me).map_or(0, |(shard, _)| epoch(view, shard));
    let migration = view.topology.replica(me).and_then(|(shard, _)| view.topology.moves.running_on(shard.id));
    format!(
        "cluster_state:{state}\r\n\
         cluster_slots_assigned:{assigned}\r\n\
         cluster_slots_ok:{ok}\r\n\
         cluster_slots_pfail:{pfail}\r\n\
         cluster_slots_fail:{fail}\r\n\
         cluster_known_nodes:{known}\r\n\
         cluster_size:{size}\r\n\
         cluster_current_epoch:{current}\r\n\
         cluster_my_epoch:{mine}\r\n"
    ) + &info_counters(usize::from(migration.is_some()))
}

/// The end of CLUSTER INFO. There is no cluster bus, and migrated slots are dropped at once instead of trimmed.
pub fn info_counters(active_migrations: usize) -> String {
    format!(
        "cluster_stats_messages_sent:0\r\n\
         cluster_stats_messages_received:0\r\n\
         total_cluster_links_buffer_limit_exceeded:0\r\n\
         cluster_slot_migration_active_tasks:{active_migrations}\r\n\
         cluster_slot_migration_active_trim_running:0\r\n\
         cluster_slot_migration_active_trim_current_job_keys:0\r\n\
         cluster_slot_migration_active_trim_current_job_trimmed:0\r\n\
         cluster_slot_migration_stats_active_trim_started:0\r\n\
         cluster_slot_migration_stats_active_trim_completed:0\r\n\
         cluster_slot_migration_stats_active_trim_cancelled:0\r\n"
    )
}

/// Whether clients may use a replica. They have no alternative to a master, even if its server is stopping.
fn is_online(view: &View, shard: &Shard, replica: &Replica) -> bool {
    view.is_up(replica) && (!view.is_unavailable(replica.server) || view.master(shard).id == replica.id)
}

/// The term of a shard's newest leader.
fn epoch(view: &View, shard: &Shard) -> u64 {
    view.leaders.last(shard.id).map_or(0, |leader| leader.term)
}

/// The replicas of a shard in a fixed order, its master first.
fn master_first<'a>(view: &View, shard: &'a Shard) -> impl Iterator<Item = &'a Replica> {
    let master = view.master(shard);
    std::iter::once(master).chain(shard.replicas.iter().filter(|replica| replica.id != master.id))
}

/// Host, client port and peer port of a replica.
fn address<'a>(view: &'a View, shard: &Shard, replica: &Replica) -> (&'a str, u16, u16) {
    let server = view.topology.server(replica.server).expect("a topology has the servers of its replicas");
    (&server.host, server.client_port(shard.id, replica), server.peer_port())
}
