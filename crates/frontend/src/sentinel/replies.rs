//! Describes a server's shards, replicas and peers with the fields of Redis Sentinel.

use super::scene::{Master, SentinelView, Tunables, millis};
use kvorum_cluster::{Address, Replica, ServerId};
use kvorum_connection::sentinel::replies::{Contact, Head, Standing, Summary};
use kvorum_node::Peer;
use kvorum_resp::RespSink;

fn contact_with(scene: &SentinelView, server: ServerId) -> Contact {
    Contact {
        heard_ms: scene.heard_ms(server),
        silent_after_ms: millis(scene.silent_after),
        is_unavailable: scene.is_unavailable(server),
    }
}

pub(super) fn summary(master: Master<'_>) -> Summary {
    let status = if master.is_objectively_down() {
        "odown"
    } else if master.is_subjectively_down() {
        "sdown"
    } else {
        "ok"
    };
    let (host, port) = master.address();
    Summary {
        name: master.name(),
        status,
        address: Address::new(host, port),
        replicas: master.slaves().count(),
        sentinels: master.scene.other_sentinels().count() + 1,
    }
}

/// SENTINEL MASTER.
pub(super) fn master(master: Master<'_>, tunables: &Tunables, out: &mut RespSink) {
    let scene = master.scene;
    let tuned = tunables.of(master.shard.id);
    let mut flags = vec!["master"];
    let transferred = scene.transferred.contains(&master.shard.id);
    if transferred {
        flags.push("failover_in_progress");
    }
    let server = master.replica.server;
    let head = Head {
        name: master.name(),
        address: master.address(),
        id: master.replica.node_id.to_string(),
        flags,
        links: 1,
        contact: contact_with(scene, server),
        subjectively_down: master.is_subjectively_down(),
        objectively_down: master.is_objectively_down(),
        down_after_ms: tuned.down_after_ms.unwrap_or(millis(scene.silent_after)),
    };
    let mut fields = head.fields();
    if transferred {
        // Redis has this field before `last-ping-sent`.
        let at = fields.0.iter().position(|(name, _)| *name == "last-ping-sent").unwrap_or(0);
        fields.0.insert(at, ("failover-state", "wait_promotion".to_owned()));
    }
    let standing = Standing {
        heard_ms: scene.heard_ms(server),
        led_for_ms: led_for_ms(master),
        epoch: master.term,
        replicas: master.slaves().count(),
        other_sentinels: scene.other_sentinels().count(),
        quorum: scene.quorum(),
        tuned,
    };
    standing.add_to(&mut fields);
    fields.write(out);
}

fn led_for_ms(master: Master<'_>) -> u64 {
    master.scene.led_for.get(&master.shard.id).copied().map_or(0, millis)
}

/// One entry of SENTINEL REPLICAS.
pub(super) fn replica(master: Master<'_>, replica: &Replica, tunables: &Tunables, out: &mut RespSink) {
    let scene = master.scene;
    let address = scene.address(replica);
    let is_down = scene.is_unavailable(replica.server);
    let tuned = tunables.of(master.shard.id);
    let head = Head {
        name: Address::new(address.0, address.1).into(),
        address,
        id: replica.node_id.to_string(),
        flags: vec!["slave"],
        links: 1,
        contact: contact_with(scene, replica.server),
        subjectively_down: is_down,
        objectively_down: false,
        down_after_ms: tuned.down_after_ms.unwrap_or(millis(scene.silent_after)),
    };
    let mut fields = head.fields();
    // A replica follows its master as long as this server hears both.
    let follows = !is_down && master.is_led();
    fields.add("info-refresh", scene.heard_ms(replica.server));
    fields.add("role-reported", "slave");
    fields.add("role-reported-time", led_for_ms(master));
    let down_ms = if follows { 0 } else { scene.heard_ms(replica.server) };
    fields.add("master-link-down-time", down_ms);
    fields.add("master-link-status", if follows { "ok" } else { "err" });
    fields.add("master-host", master.address().0);
    fields.add("master-port", master.address().1);
    fields.add("slave-priority", 100);
    fields.add("slave-repl-offset", scene.offsets.get(&replica.id).copied().unwrap_or(0));
    fields.add("replica-announced", 1);
    fields.write(out);
}

/// One entry of SENTINEL SENTINELS.
pub(super) fn sentinel(
    master: Master<'_>,
    server: ServerId,
    peer: &Peer,
    tunables: &Tunables,
    out: &mut RespSink,
) {
    let scene = master.scene;
    let host = scene.topology().server(server).map_or("", |server| &server.host);
    let head = Head {
        name: peer.sentinel.id.clone(),
        address: (host, peer.sentinel.port),
        id: peer.sentinel.id.clone(),
        flags: vec!["sentinel"],
        links: scene.topology().shards.len(),
        contact: contact_with(scene, server),
        subjectively_down: scene.is_unavailable(server),
        objectively_down: false,
        down_after_ms: tunables.of(master.shard.id).down_after_ms.unwrap_or(millis(scene.silent_after)),
    };
    let mut fields = head.fields();
    fields.add("last-hello-message", scene.heard_ms(server));
    // Raft does the voting, and its votes are not shown here.
    fields.add("voted-leader", "?");
    fields.add("voted-leader-epoch", 0);
    fields.write(out);
}
