//! MEMORY: the memory of a key, of this port's data and clients, and of the process.

use crate::backend::vacancy::OnServer;
use crate::command::endpoint::leaders;
use crate::command::handlers::{Handlers, handle};
use kvorum_cluster::Mode;
use kvorum_connection::client::Client;
use kvorum_connection::command::diagnostics::memory::Memory;
use kvorum_connection::command::{Answer, Call, DONE, DeferredReply, reply};
use kvorum_connection::limits::memory::report::MemoryReport;
use kvorum_connection::port::PortContext;
use kvorum_keyspace::Sink;
use kvorum_resp::client::Reply;
use std::collections::BTreeSet;
use std::time::Duration;

pub(in crate::command) static HANDLERS: &[Handlers] = &[
    handle("memory|doctor", doctor).at_endpoint(leaders::reports),
    handle("memory|purge", purge).at_endpoint(leaders::all),
    handle("memory|stats", stats).at_endpoint(total_stats),
];

/// MEMORY DOCTOR has nothing to say about less than this.
const SMALL_BYTES: u64 = 5 << 20;

/// MEMORY PURGE replies after this time at the latest, and its work continues.
const PURGE_TIMEOUT: Duration = Duration::from_secs(2);

/// `part` divided by `whole`; 0 if `whole` is 0.
pub(in crate::command) fn ratio(part: u64, whole: u64) -> f64 {
    if whole == 0 { 0.0 } else { part as f64 / whole as f64 }
}

fn doctor(Call { context, out, .. }: Call<'_>) -> Answer {
    let is_full = context.replica.is_some_and(|replica| replica.is_full());
    out.verbatim("txt", report(&Memory::of(context), is_full).as_bytes());
    DONE
}

/// MEMORY PURGE. Defragments the whole server. In a transaction or script, it only starts that.
fn purge(Call { context, out, .. }: Call<'_>) -> Answer {
    let Some(finished) = context.node().and_then(|node| node.purge_memory()) else {
        out.ok();
        return DONE;
    };
    let waiting = async move {
        let _ = tokio::time::timeout(PURGE_TIMEOUT, finished).await;
        reply(|out| out.ok())
    };
    let later = DeferredReply { is_optional: true, ..DeferredReply::new(waiting) };
    later.before_next().unblocked_with(async { reply(|out| out.ok()) }).answer()
}

/// The figures of MEMORY STATS.
struct Stats {
    memory: Memory,
    keys: u64,
    /// The databases that have keys.
    filled: BTreeSet<usize>,
    server: MemoryReport,
}

impl Stats {
    fn of(context: PortContext<'_>, client: &Client) -> Stats {
        let memory = Memory::of(context);
        Stats {
            keys: memory.keys() as u64,
            filled: (0..memory.databases.len())
                .filter(|&db| memory.databases[db].keys > 0 && client.sees_database(db as u16))
                .collect(),
            server: *context.port.server.all_ports.memory.lock(),
            memory,
        }
    }

    /// Adds the figures of a leader's data port, from its reply in RESP2.
    fn add_port(&mut self, reply: &Reply) {
        for field in reply.elements().as_chunks::<2>().0 {
            let number = field[1].integer().unwrap_or(0);
            match field[0].text().as_str() {
                "peak.allocated" => self.memory.peak += number,
                "clients.normal" => self.memory.clients += number,
                "dataset.bytes" => self.memory.dataset += number,
                "keys.count" => self.keys += number,
                name => self.filled.extend(name.strip_prefix("db.").and_then(|db| db.parse::<usize>().ok())),
            }
        }
    }
}

fn stats(Call { session, context, out, .. }: Call<'_>) -> Answer {
    write_stats(Stats::of(context, &session.client), out);
    DONE
}

/// MEMORY STATS at an endpoint. As in INFO, data and clients are sums, and the rest is about this server.
fn total_stats(call: Call<'_>) -> Answer {
    if call.context.mode() == Mode::Standalone {
        return leaders::forward_as_is(&call, None);
    }
    let mut stats = Stats::of(call.context, &call.session.client);
    leaders::merge(&call, move |replies, out| {
        for (_, reply) in &replies {
            stats.add_port(reply);
        }
        write_stats(stats, out);
    })
}

fn write_stats(Stats { memory, keys, filled, server }: Stats, out: &mut dyn Sink) {
    let used = memory.used();
    let fields: [(&str, u64); 12] = [
        ("peak.allocated", memory.peak),
        ("total.allocated", used),
        ("startup.allocated", 0),
        ("replication.backlog", 0),
        ("replica.fullsync.buffer", 0),
        ("clients.slaves", 0),
        ("clients.normal", memory.clients),
        ("cluster.links", 0),
        ("aof.buffer", 0),
        ("lua.caches", 0),
        ("functions.caches", 0),
        ("script.VMs", 0),
    ];
    out.map(fields.len() + filled.len() + 22 + server.fields().count());
    for (name, value) in fields {
        out.bulk(name.as_bytes());
        out.int(value.cast_signed());
    }
    for db in filled {
        out.bulk(format!("db.{db}").as_bytes());
        out.map(2);
        // The index is part of the data's memory here, so its overhead is not known.
        for name in ["overhead.hashtable.main", "overhead.hashtable.expires"] {
            out.bulk(name.as_bytes());
            out.int(0);
        }
    }
    let fields: [(&str, u64); 7] = [
        ("overhead.db.hashtable.lut", 0),
        ("overhead.db.hashtable.rehashing", 0),
        ("overhead.total", memory.clients),
        ("db.dict.rehashing.count", 0),
        ("keys.count", keys),
        ("keys.bytes-per-key", memory.dataset.checked_div(keys).unwrap_or(0)),
        ("dataset.bytes", memory.dataset),
    ];
    for (name, value) in fields {
        out.bulk(name.as_bytes());
        out.int(value.cast_signed());
    }
    let percentages =
        [("dataset.percentage", ratio(memory.dataset, used)), ("peak.percentage", ratio(used, memory.peak))];
    for (name, share) in percentages {
        out.bulk(name.as_bytes());
        out.double(share * 100.0);
    }
    for (name, value) in [
        ("allocator.allocated", memory.allocated),
        ("allocator.active", memory.heap),
        ("allocator.resident", memory.heap),
        ("allocator.muzzy", 0),
    ] {
        out.bulk(name.as_bytes());
        out.int(value.cast_signed());
    }
    for (name, outer, inner) in [
        ("allocator-fragmentation", memory.heap, memory.allocated),
        ("allocator-rss", memory.heap, memory.heap),
        ("rss-overhead", memory.resident, memory.heap),
    ] {
        out.bulk(format!("{name}.ratio").as_bytes());
        out.double(ratio(outer, inner));
        out.bulk(format!("{name}.bytes").as_bytes());
        out.int(outer.cast_signed() - inner.cast_signed());
    }
    out.bulk(b"fragmentation");
    out.double(ratio(memory.resident, memory.accounted));
    out.bulk(b"fragmentation.bytes");
    out.int(memory.resident.cast_signed() - memory.accounted.cast_signed());
    out.bulk(b"process.resident");
    out.int(memory.resident.cast_signed());
    for (name, bytes) in server.fields() {
        out.bulk(format!("server.{}", name.replace('_', "-")).as_bytes());
        out.int(bytes.cast_signed());
    }
}

/// The reply to MEMORY DOCTOR.
fn report(memory: &Memory, is_full: bool) -> String {
    let used = memory.used();
    if used < SMALL_BYTES && !is_full {
        return "Memory usage is too low for a meaningful analysis.\n".to_owned();
    }
    let mut issues = Vec::new();
    if is_full {
        issues.push(
            "- The shard has reached its memory limit and rejects writes with OOM. `kvorum cluster status` \
             shows which limit to raise.",
        );
    }
    if memory.peak > used + used / 2 {
        issues.push(
            "- Peak usage on this port exceeded 150% of the current usage. The process may retain the freed \
             memory for a while; watch used_memory_rss.",
        );
    }
    if memory.clients > memory.dataset.max(SMALL_BYTES) {
        issues.push(
            "- Client buffers use more memory than the data. Check omem and tot-mem in CLIENT LIST for slow \
             readers and very long pipelines.",
        );
    }
    if issues.is_empty() {
        return "No memory problems found on this port.\n".to_owned();
    }
    let issues = issues.join("\n");
    format!("Memory problems found on this port:\n\n{issues}\n")
}
