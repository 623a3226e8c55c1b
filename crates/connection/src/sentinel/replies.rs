//! The descriptions of masters, replicas and Sentinels, with Redis Sentinel's fields in its order.

use kvorum_cluster::Address;
use kvorum_keyspace::Sink;
use kvorum_resp::RespSink;
use std::fmt::{Display, Write};

const DEFAULT_DOWN_AFTER_MS: u64 = 30_000;
const DEFAULT_FAILOVER_TIMEOUT_MS: u64 = 180_000;
const DEFAULT_PARALLEL_SYNCS: u64 = 1;

/// Fields and their values. They are collected first, because a map begins with its length.
#[derive(Default)]
pub struct Fields(pub Vec<(&'static str, String)>);

impl Fields {
    pub fn add(&mut self, name: &'static str, value: impl Display) {
        self.0.push((name, value.to_string()));
    }

    pub fn write(self, out: &mut RespSink) {
        out.map(self.0.len());
        for (name, value) in self.0 {
            out.bulk(name.as_bytes());
            out.bulk(value.as_bytes());
        }
    }
}

/// The fields that every description begins with.
pub struct Head<'a> {
    pub name: String,
    pub address: (&'a str, u16),
    pub id: String,
    pub flags: Vec<&'static str>,
    pub links: usize,
    pub contact: Contact,
    pub subjectively_down: bool,
    pub objectively_down: bool,
    pub down_after_ms: u64,
}

/// How well this Sentinel hears the described server.
#[derive(Clone, Copy, Default)]
pub struct Contact {
    pub heard_ms: u64,
    pub silent_after_ms: u64,
    pub is_unavailable: bool,
}

/// The fields that follow the head in the description of a master.
#[derive(Default)]
pub struct Standing {
    pub heard_ms: u64,
    pub led_for_ms: u64,
    pub epoch: u64,
    pub replicas: usize,
    pub other_sentinels: usize,
    pub quorum: usize,
    pub tuned: Tuned,
}

impl Standing {
    pub fn add_to(self, fields: &mut Fields) {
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
pub struct Summary {
    pub name: String,
    pub status: &'static str,
    pub address: Address,
    pub replicas: usize,
    pub sentinels: usize,
}

impl Head<'_> {
    pub fn fields(self) -> Fields {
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

/// SENTINEL MASTER for a master that is its own only Sentinel.
pub fn lone_master(master: &Summary, id: &str, out: &mut RespSink) {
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
pub fn address(master: Option<(&str, u16)>, out: &mut RespSink) {
    let Some((host, port)) = master else { return out.null_array() };
    out.array(2);
    out.bulk(host.as_bytes());
    out.bulk(port.to_string().as_bytes());
}

/// SENTINEL CKQUORUM.
pub fn quorum_reached(usable: usize, out: &mut RespSink) {
    out.simple(&format!("OK {usable} usable Sentinels. Quorum and failover authorization can be reached"));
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

/// The values for one master; `None` for the default.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tuned {
    pub down_after_ms: Option<u64>,
    pub failover_timeout_ms: Option<u64>,
    pub parallel_syncs: Option<u64>,
}
