//! The rows of MEMORY, and the memory of a port and of the process.

use crate::command::{Answer, Call, DONE, IN_ORDER, by_server, help, in_order, serve};
use crate::port::PortContext;
use crate::stats::keyspace::DatabaseStats;
use kvorum_keyspace::command::memory::USAGE;
use kvorum_keyspace::{Command, Run, Sink};

pub(in crate::command) static COMMANDS: &[Command] = &[Command::new("memory", -2, Run::Container)
    .flags("callable")
    .about("server", "4.0.0", "Inspects memory usage")
    .subcommands(&[
        serve("memory|doctor", 2, &by_server(IN_ORDER).across_servers())
            .tips("nondeterministic_output request_policy:all_shards response_policy:special")
            .about("server", "4.0.0", "Diagnoses memory problems"),
        serve("memory|malloc-stats", 2, &in_order(malloc_stats))
            .tips("nondeterministic_output request_policy:all_shards response_policy:special")
            .about("server", "4.0.0", "Reports allocator statistics"),
        serve("memory|purge", 2, &by_server(IN_ORDER).across_servers())
            .tips("request_policy:all_shards response_policy:all_succeeded")
            .about("server", "4.0.0", "Returns unused memory to the operating system"),
        serve("memory|stats", 2, &by_server(IN_ORDER).across_servers())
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

/// Memory of a port and of its process.
pub struct Memory {
    /// Bytes of keys, values and a fixed charge per key.
    pub dataset: u64,
    /// Bytes of the clients' buffers.
    pub clients: u64,
    /// The largest sum of both seen so far.
    pub peak: u64,
    /// Sizes of each database.
    pub databases: Vec<DatabaseStats>,
    /// Resident memory of the process.
    pub resident: u64,
    /// The known part of that: memory of the process itself, and of all its ports.
    pub accounted: u64,
    /// All allocated blocks of the process.
    pub allocated: u64,
    /// The same with free blocks and stacks.
    pub heap: u64,
}

impl Memory {
    pub fn of(context: PortContext<'_>) -> Memory {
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

    pub fn used(&self) -> u64 {
        self.dataset + self.clients
    }

    pub fn keys(&self) -> usize {
        self.databases.iter().map(|facts| facts.keys).sum()
    }
}

/// MEMORY MALLOC-STATS: as in Redis, the format depends on the allocator.
fn malloc_stats(Call { context, out, .. }: Call<'_>) -> Answer {
    let Memory { allocated, heap, resident, .. } = Memory::of(context);
    out.verbatim("txt", format!("Allocated: {allocated}, active: {heap}, resident: {resident}\n").as_bytes());
    DONE
}
