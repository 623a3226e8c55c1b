//! The descriptions of masters, replicas and Sentinels, with Redis Sentinel's fields in its order.

use super::scene::{Master, SentinelView, Tunables, Tuned, millis};
use kvorum_cluster::{Address, Replica, ServerId};
use kvorum_keyspace::Sink;
use kvorum_node::Peer;
use kvorum_resp::RespSink;
use std::fmt::{Display, Write};

const DEFAULT_DOWN_AFTER_MS: u64 = 30_000;
const DEFAULT_FAILOVER_TIMEOUT_MS: u64 = 180_000;
const DEFAULT_PARALLEL_SYNCS: u64 = 1;

/// Fields and their values. They are collected first, because a map begins with its length.
#[derive(Default)]
struct Fields(Vec<(&'static str, String)>);

impl Fields {
    fn add(&mut self, name: &'static str, value: impl Display) {
        self.0.push((name, value.to_string()));
    }

    fn write(self, out: &mut RespSink) {
        out.map(self.0.len());
        for (name, value) in self.0 {
            out.bulk(name.as_bytes());
            out.bulk(value.as_bytes());
        }
    }
}

/// The fields that every description begins with.
struct Head<'a> {
    name: String,
    address: (&'a str, u16),
    id: String,
    flags: Vec<&'static str>,
    links: usize,
    contact: Contact,
    subjectively_down: bool,
    objectively_down: bool,
    down_after_ms: u64,
}

/// How well this Sentinel hears the described server.
#[derive(Clone, Copy, Default)]
struct Contact {
    heard_ms: u64,
    silent_after_ms: u64,
    is_unavailable: bool,
}

impl Contact {
    fn with(scene: &SentinelView, server: ServerId) -> Contact {
        Contact {
            heard_ms: scene.heard_ms(server),
            silent_after_ms: millis(scene.silent_after),
            is_unavailable: scene.is_unavailable(server),
        }
    }
}

/// The fields that follow the head in the description of a master.
#[derive(Default)]
struct Standing {
    heard_ms: u64,
    led_for_ms: u64,
    epoch: u64,
    replicas: usize,
    other_sentinels: usize,
    quorum: usize,
    tuned: Tuned,
}

impl Standing {
    fn add_to(self, fields: &mut Fields) {
        fields.add("info-refresh", self.heard_ms);
        fields.add("role-reported", "master");
        fields.add("role-reported-time", self.led_for_ms);
        fields.add("config-epoch", self.epoch);
        fields.add("num-slaves", self.replicas);
        fields.add("num-other-sentinels", self.other_sentinels);
        fields.add("quorum", self.quorum);
        fields.add("failover-timeout", self.tuned.failover_timeout_ms.unwrap_or(DEFAULT_FAILOVER_TIMEOUT_MS));
        fields.add("parallel-syncs", self.tuned.parallel_syncs.unwrap_or(DEFAULT_PARALLEL_SYNCS));
    }
}

/// A master as INFO shows it.
pub(super) struct Summary {
    pub(super) name: String,
    pub(super) status: &'static str,
    pub(super) address: Address,
    pub(super) replicas: usize,
    pub(super) sentinels: usize,
}

impl Summary {
    pub(super) fn of(master: Master<'_>) -> Summary {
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
}

impl Head<'_> {
    fn fields(self) -> Fields {
        let heard_ms = self.contact.heard_ms;
        let mut flags = Vec::new();
        if self.subjectively_down {
            flags.push("s_down");
        }
        if self.objectively_down {
            flags.push("o_down");
        }
        flags.extend(self.flags);
        if self.subjectively_down && self.contact.is_unavailable {
            flags.push("disconnected");
        }
        let mut fields = Fields::default();
        fields.add("name", self.name);
        fields.add("ip", self.address.0);
        fields.add("port", self.address.1);
        fields.add("runid", self.id);
        fields.add("flags", flags.join(","));
        fields.add("link-pending-commands", 0);
        fields.add("link-refcount", self.links);
        fields.add("last-ping-sent", if self.subjectively_down { heard_ms } else { 0 });
        fields.add("last-ok-ping-reply", heard_ms);
        fields.add("last-ping-reply", heard_ms);
        let down_ms = heard_ms.saturating_sub(self.contact.silent_after_ms);
        if self.subjectively_down {
            fields.add("s-down-time", down_ms);
        }
        if self.objectively_down {
            fields.add("o-down-time", down_ms);
        }
        fields.add("down-after-milliseconds", self.down_after_ms);
        fields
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
        contact: Contact::with(scene, server),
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

/// SENTINEL MASTER for a master that is its own only Sentinel.
pub(super) fn lone_master(master: &Summary, id: &str, out: &mut RespSink) {
    let head = Head {
        name: master.name.clone(),
        address: (master.address.host(), master.address.port()),
        id: id.to_owned(),
        flags: vec!["master"],
        links: 1,
        contact: Contact::default(),
        subjectively_down: false,
        objectively_down: false,
        down_after_ms: DEFAULT_DOWN_AFTER_MS,
    };
    let mut fields = head.fields();
    Standing { quorum: 1, ..Standing::default() }.add_to(&mut fields);
    fields.write(out);
}

/// SENTINEL GET-MASTER-ADDR-BY-NAME.
pub(super) fn address(master: Option<(&str, u16)>, out: &mut RespSink) {
    let Some((host, port)) = master else { return out.null_array() };
    out.array(2);
    out.bulk(host.as_bytes());
    out.bulk(port.to_string().as_bytes());
}

/// SENTINEL CKQUORUM.
pub(super) fn quorum_reached(usable: usize, out: &mut RespSink) {
    out.simple(&format!("OK {usable} usable Sentinels. Quorum and failover authorization can be reached"));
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
        contact: Contact::with(scene, replica.server),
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
        contact: Contact::with(scene, server),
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

/// The fields of INFO's section `sentinel`.
pub(super) fn info(masters: &[Summary]) -> String {
    let mut text = format!(
        "sentinel_masters:{}\r\nsentinel_tilt:0\r\nsentinel_tilt_since_seconds:-1\r\nsentinel_total_tilt:0\r\n\
         sentinel_running_scripts:0\r\nsentinel_scripts_queue_length:0\r\nsentinel_simulate_failure_flags:0\r\n",
        masters.len()
    );
    for (n, Summary { name, status, address, replicas, sentinels }) in masters.iter().enumerate() {
        let _ = write!(
            text,
            "master{n}:name={name},status={status},address={}:{},slaves={replicas},sentinels={sentinels}\r\n",
            address.host(),
            address.port(),
        );
    }
    text
}
