//! MEMORY: the memory of a key, of this port's data and clients, and of the process.

use crate::command::endpoint::leaders;
use crate::command::{Answer, Call, DONE, DeferredReply, help, in_order, reply, serve};
use crate::limits::memory::report::MemoryReport;
use crate::port::PortContext;
use crate::stats::keyspace::DatabaseStats;
use kvorum_cluster::Mode;
use kvorum_keyspace::command::memory::USAGE;
use kvorum_keyspace::{Command, Run, Sink};
use kvorum_resp::client::Reply;
use std::collections::BTreeSet;
use std::time::Duration;

pub(in crate::command) static COMMANDS: &[Command] = &[Command::new("memory", -2, Run::Container)
    .flags("callable")
    .about("server", "4.0.0", "Inspects memory usage")
    .subcommands(&[
        serve("memory|doctor", 2, &in_order(doctor).at_endpoint(leaders::reports))
            .tips("nondeterministic_output request_policy:all_shards response_policy:special")
            .about("server", "4.0.0", "Diagnoses memory problems"),
        serve("memory|malloc-stats", 2, &in_order(malloc_stats))
            .tips("nondeterministic_output request_policy:all_shards response_policy:special")
            .about("server", "4.0.0", "Reports allocator statistics"),
        serve("memory|purge", 2, &in_order(purge).at_endpoint(leaders::all))
            .tips("request_policy:all_shards response_policy:all_succeeded")
            .about("server", "4.0.0", "Returns unused memory to the operating system"),
        serve("memory|stats", 2, &in_order(stats).at_endpoint(total_stats))
            .tips("nondeterministic_output request_policy:all_shards response_policy:special")
            .about("server", "4.0.0", "Breaks down memory usage"),
        serve("memory|help", 2, &in_order(help)).flags("loading stale").about(
            "server",
            "4.0.0",
            "Describes the subcommands",
        ),
        USAGE,
    ])];

/// Approximate memory of a server without data: the program, its threads, and the buffers of the log.
const PROCESS_BYTES: u64 = 32 << 20;
/// MEMORY DOCTOR has nothing to say about less than this.
const SMALL_BYTES: u64 = 5 << 20;

/// MEMORY PURGE replies after this time at the latest, and its work continues.
const PURGE_TIMEOUT: Duration = Duration::from_secs(2);

/// Memory of a port and of its process.
pub(in crate::command) struct Memory {
    /// Bytes of keys, values and a fixed charge per key.
    pub(in crate::command) dataset: u64,
    /// Bytes of the clients' buffers.
    pub(in crate::command) clients: u64,
    /// The largest sum of both seen so far.
    pub(in crate::command) peak: u64,
    /// Sizes of each database.
    pub(in crate::command) databases: Vec<DatabaseStats>,
    /// Resident memory of the process.
    pub(in crate::command) resident: u64,
    /// The known part of that: memory of the process itself, and of all its ports.
    pub(in crate::command) accounted: u64,
    /// All allocated blocks of the process.
    pub(in crate::command) allocated: u64,
    /// The same with free blocks and stacks.
    pub(in crate::command) heap: u64,
}

impl Memory {
    pub(in crate::command) fn of(context: PortContext<'_>) -> Memory {
        let keyspace = context.replica.map(|replica| replica.admin().keyspace()).unwrap_or_default();
        let (dataset, clients) = (keyspace.used_bytes, context.port.clients.memory_bytes());
        let peak = context.port.stats.peak(dataset + clients);
        let usage = kvorum_platform::memory::usage();
        let allocated = crate::limits::memory::process::allocated_bytes();
        Memory {
            dataset,
            clients,
            peak,
            databases: keyspace.databases,
            resident: usage.resident_bytes,
            allocated,
            heap: usage.anonymous_bytes.max(allocated),
            accounted: PROCESS_BYTES + context.port.server.all_ports.used_bytes().max(dataset + clients),
        }
    }

    pub(in crate::command) fn used(&self) -> u64 {
        self.dataset + self.clients
    }

    fn keys(&self) -> usize {
        self.databases.iter().map(|facts| facts.keys).sum()
    }
}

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
    let Some(finished) = context.node.and_then(|node| node.purge_memory()) else {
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

/// MEMORY MALLOC-STATS: as in Redis, the format depends on the allocator.
fn malloc_stats(Call { context, out, .. }: Call<'_>) -> Answer {
    let Memory { allocated, heap, resident, .. } = Memory::of(context);
    out.verbatim("txt", format!("Allocated: {allocated}, active: {heap}, resident: {resident}\n").as_bytes());
    DONE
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
    fn of(context: PortContext<'_>) -> Stats {
        let memory = Memory::of(context);
        Stats {
            keys: memory.keys() as u64,
            filled: (0..memory.databases.len()).filter(|&db| memory.databases[db].keys > 0).collect(),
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

fn stats(Call { context, out, .. }: Call<'_>) -> Answer {
    write_stats(Stats::of(context), out);
    DONE
}

/// MEMORY STATS at an endpoint. As in INFO, data and clients are sums, and the rest is about this server.
fn total_stats(call: Call<'_>) -> Answer {
    if call.context.mode() == Mode::Standalone {
        return leaders::forward_as_is(&call, None);
    }
    let mut stats = Stats::of(call.context);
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
