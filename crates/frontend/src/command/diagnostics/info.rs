//! INFO: Redis's sections and fields, and a section `raft`. A field without a meaning here has the value of a Redis
//! that does not use the feature.
//!
//! One port is one node, so clients, stats, keyspace, commandstats and the memory of the data belong to the port.
//! Process id, resident memory and CPU time belong to the whole process, which all ports of a server share.

use super::memory::ratio;
use crate::backend::vacancy::OnServer;
use crate::command::endpoint;
use crate::command::endpoint::servers::Ports;
use crate::command::handlers::{Handlers, handle};
use kvorum_cluster::{Durability, MAX_MEMORY, Mode, ShownRole, Topology};
use kvorum_connection::acl::Reason;
use kvorum_connection::client::Client;
use kvorum_connection::client::pubsub::Kind;
use kvorum_connection::command::cluster::replication::others;
use kvorum_connection::command::diagnostics::memory::Memory;
use kvorum_connection::command::{Answer, Call, DONE};
use kvorum_connection::port::backend::admin::RaftStatus;
use kvorum_connection::port::{Port, PortContext, REDIS_VERSION};
use kvorum_connection::route::addressing::Addressing;
use kvorum_connection::stats::clock::wall_time;
use kvorum_connection::stats::keyspace::{KeyspaceCounts, KeyspaceStats};
use kvorum_keyspace::{Args, DATABASES, KeySizeHistogram, Sink};
use std::fmt::Write;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

pub(in crate::command) static HANDLERS: &[Handlers] =
    &[handle("info", info).in_parts(Ports::EndpointAndLeaders, part, endpoint::info::totals)];

/// Formats a section.
type Section = fn(&Facts<'_>) -> String;

/// The sections in order, and whether INFO without arguments shows them.
const SECTIONS: [(&str, bool, Section); 17] = [
    ("server", true, server),
    ("clients", true, clients),
    ("memory", true, memory),
    ("persistence", true, persistence),
    ("threads", true, threads),
    ("stats", true, stats),
    ("replication", true, replication),
    ("cpu", true, cpu),
    ("hotkeys", true, hotkeys),
    ("modules", true, |_| kvorum_connection::command::admin::modules::info_section()),
    ("commandstats", false, commandstats),
    ("errorstats", true, errorstats),
    ("latencystats", false, latencystats),
    ("cluster", true, cluster),
    ("keyspace", true, keyspace),
    ("keysizes", true, keysizes),
    ("raft", true, raft),
];

/// The data from which the sections are formatted.
struct Facts<'a> {
    context: PortContext<'a>,
    keyspace: KeyspaceStats,
    /// The databases that are listed.
    databases: Vec<u16>,
    /// The database whose policy and quota are shown.
    selected: u16,
    counts: KeyspaceCounts,
    raft_status: RaftStatus,
    /// Value of `redis_mode`.
    mode: &'static str,
    /// Whether the client has asked for the section `raft` by its name.
    names_raft: bool,
    addressing: Addressing,
}

/// Formats the requested sections.
fn write_sections(args: Args<'_>, facts: &Facts<'_>, sections: &[(&str, bool, Section)]) -> String {
    let asked = &args[1..];
    let is = |name: &str| asked.iter().any(|arg| arg.eq_ignore_ascii_case(name.as_bytes()));
    let (all, default) = (is("all") || is("everything"), asked.is_empty() || is("default"));
    let sections: Vec<String> = sections
        .iter()
        .filter(|(name, by_default, _)| all || default && *by_default || is(name))
        .map(|(_, _, section)| section(facts))
        .collect();
    sections.join("\r\n")
}

/// The sections that the Sentinel port shares with the data ports.
pub(crate) fn of_sentinel(args: Args<'_>, port: &Port) -> String {
    /// In Redis's order; the section `sentinel` follows them.
    const SECTIONS: [(&str, bool, Section); 4] =
        [("server", true, server), ("clients", true, clients), ("stats", true, stats), ("cpu", true, cpu)];
    let facts = Facts {
        context: PortContext { port, replica: None },
        keyspace: KeyspaceStats::default(),
        databases: Vec::new(),
        selected: 0,
        counts: KeyspaceCounts::default(),
        raft_status: RaftStatus::default(),
        mode: "sentinel",
        names_raft: false,
        addressing: Addressing::Announced,
    };
    write_sections(args, &facts, &SECTIONS)
}

/// INFO [section …]
pub(in crate::command) fn info(call: Call<'_>) -> Answer {
    // A script runs on a data port even in a pinned database.
    let databases = call.session.databases(call.context).max(call.session.client.db() + 1);
    let listed = visible_databases(&call.session.client, databases);
    describe(call, listed)
}

/// Those of the first `count` databases that the client's user has.
pub(in crate::command) fn visible_databases(client: &Client, count: u16) -> Vec<u16> {
    (0..count).filter(|db| client.sees_database(*db)).collect()
}

/// The fields that describe the selected database. Job queues check that their keys cannot be evicted.
pub(in crate::command) fn selected_fields(
    topology: Option<&Topology>,
    db: u16,
) -> [(&'static str, String); 2] {
    let policy = topology.map(|topology| topology.policy(db)).unwrap_or_default();
    let quota = topology.and_then(|topology| topology.quota(db)).unwrap_or(0);
    [("maxmemory_policy", policy.name().to_owned()), ("database_maxmemory", quota.to_string())]
}

/// A port's part of an endpoint's INFO, which includes the pinned databases.
fn part(call: Call<'_>) -> Answer {
    describe(call, (0..DATABASES).collect())
}

fn describe(Call { session, args, context, out, .. }: Call<'_>, databases: Vec<u16>) -> Answer {
    let keyspace = context.replica.map(|replica| replica.admin().keyspace()).unwrap_or_default();
    let facts = Facts {
        context,
        counts: context.port.stats.since_reset(keyspace.counts),
        keyspace,
        databases,
        selected: session.client.db(),
        raft_status: context.replica.map(|replica| replica.admin().raft_status()).unwrap_or_default(),
        mode: match context.shown_mode() {
            Mode::Cluster => "cluster",
            Mode::Standalone => "standalone",
        },
        names_raft: args[1..].iter().any(|name| name.eq_ignore_ascii_case(b"raft")),
        addressing: session.addressing,
    };
    out.verbatim("txt", write_sections(args, &facts, &SECTIONS).as_bytes());
    DONE
}

/// A section of `name:value` lines.
fn section(title: &str, fields: &[(&str, &dyn std::fmt::Display)]) -> String {
    let mut text = format!("# {title}\r\n");
    for (name, value) in fields {
        write!(text, "{name}:{value}\r\n").expect("a String takes everything");
    }
    text
}

fn server(facts: &Facts<'_>) -> String {
    let cluster_id = facts.context.replica.map(|replica| replica.view().topology.cluster_id.clone());
    let recoveries = facts.context.replica.map_or(0, |replica| replica.view().topology.recoveries.len());
    let port = facts.context.port;
    let uptime = port.started.elapsed().as_secs();
    let executable = std::env::current_exe().map(|path| path.display().to_string()).unwrap_or_default();
    let file = port.settings.file.as_ref().map(|file| file.display().to_string()).unwrap_or_default();
    let mode = facts.mode;
    let clock_ahead_ms = facts.context.node().and_then(|node| node.clocks_ahead_ms().into_values().max());
    section(
        "Server",
        &[
            ("redis_version", &REDIS_VERSION),
            ("redis_git_sha1", &"00000000"),
            ("redis_git_dirty", &0),
            ("redis_build_id", &"0000000000000000"),
            ("redis_mode", &mode),
            ("kvorum_version", &env!("CARGO_PKG_VERSION")),
            ("kvorum_git_sha1", &port.server.commit),
            ("kvorum_clock_ahead_ms", &clock_ahead_ms.unwrap_or(0)),
            ("os", &kvorum_platform::machine::operating_system()),
            ("arch_bits", &usize::BITS),
            ("monotonic_clock", &"POSIX clock_gettime"),
            ("multiplexing_api", &kvorum_platform::net::MULTIPLEXING_API),
            ("atomicvar_api", &"c11-builtin"),
            ("gcc_version", &"0.0.0"),
            ("process_id", &std::process::id()),
            ("process_supervised", &"no"),
            ("run_id", &port.run_id),
            ("kvorum_cluster_id", &cluster_id.unwrap_or_default()),
            ("kvorum_shard_recoveries", &recoveries),
            ("tcp_port", &port.number),
            ("server_time_usec", &wall_time().as_micros()),
            ("uptime_in_seconds", &uptime),
            ("uptime_in_days", &(uptime / 86_400)),
            ("hz", &10),
            ("configured_hz", &10),
            ("lru_clock", &(wall_time().as_secs() & 0xff_ffff)),
            ("executable", &executable),
            ("config_file", &file),
            ("io_threads_active", &0),
            ("availability_zone", &port.settings.start.zone),
            ("listener0", &format_args!("name=tcp,bind={},port={}", port.settings.start.bind, port.number)),
        ],
    ) + &other_ports(port)
}

/// The fields from which the command line finds the server's other ports. A proxy has none of its own.
fn other_ports(port: &Port) -> String {
    if port.peer_port == 0 {
        return String::new();
    }
    let config = &port.settings.start;
    let http = config.http().map(|http| {
        let announced = Some(config.http_announce_port).filter(|port| *port > 0);
        announced.unwrap_or(http.port())
    });
    format!(
        "kvorum_instance_id:{}\r\nkvorum_peer_host:{}\r\nkvorum_peer_port:{}\r\nkvorum_http_host:{}\r\n\
         kvorum_http_port:{}\r\n",
        port.server_hex,
        config.peer_host(),
        port.peer_port,
        config.announce_host,
        http.unwrap_or_default()
    )
}

fn clients(facts: &Facts<'_>) -> String {
    let port = facts.context.port;
    let (input, output) = port.clients.largest_buffers();
    let counts = port.clients.counts();
    section(
        "Clients",
        &[
            ("connected_clients", &counts.connected),
            ("cluster_connections", &0),
            ("maxclients", &port.settings.maxclients.get()),
            ("client_recent_max_input_buffer", &input),
            ("client_recent_max_output_buffer", &output),
            ("blocked_clients", &counts.blocked),
            ("tracking_clients", &counts.tracking),
            ("pubsub_clients", &counts.subscribed),
            ("watching_clients", &counts.watching),
            ("clients_in_timeout_table", &0),
            ("total_watched_keys", &counts.watched_keys),
            ("total_blocking_keys", &facts.keyspace.awaited_keys.0),
            ("total_blocking_keys_on_nokey", &facts.keyspace.awaited_keys.1),
            ("kvorum_connection_limit", &port.most_connections()),
            ("kvorum_long_reads", &port.long_reads.len()),
            ("kvorum_longest_read_ms", &port.long_reads.longest().map_or(0, |read| read.time.as_millis())),
        ],
    )
}

fn memory(facts: &Facts<'_>) -> String {
    static PEAK: AtomicU64 = AtomicU64::new(0);
    let memory = Memory::of(facts.context);
    let (used, resident) = (memory.used(), memory.resident);
    let resident_peak = PEAK.fetch_max(resident, Ordering::Relaxed).max(resident);
    let total = kvorum_platform::memory::total_bytes().unwrap_or(0);
    let limit = u64::try_from(facts.context.setting(MAX_MEMORY)).unwrap_or(0);
    let view = facts.context.replica.map(|replica| replica.view());
    let [policy, quota] = selected_fields(view.as_ref().map(|view| &*view.topology), facts.selected);
    let [scripts, libraries, functions] = facts.keyspace.scripts;
    let percent = |part, whole| format!("{:.2}%", 100.0 * ratio(part, whole));
    let beyond = resident.cast_signed() - memory.accounted.cast_signed();
    let fragmentation = format!("{:.2}", ratio(resident, memory.accounted));
    let mut text = section(
        "Memory",
        &[
            ("used_memory", &used),
            ("used_memory_human", &human(used)),
            ("used_memory_rss", &resident),
            ("used_memory_rss_human", &human(resident)),
            ("used_memory_rss_peak", &resident_peak),
            ("used_memory_peak", &memory.peak),
            ("used_memory_peak_human", &human(memory.peak)),
            ("used_memory_peak_time", &facts.context.port.stats.peak_time_s.load(Ordering::Relaxed)),
            ("used_memory_peak_perc", &percent(used, memory.peak)),
            ("used_memory_overhead", &memory.clients),
            ("used_memory_startup", &0),
            ("used_memory_dataset", &memory.dataset),
            ("used_memory_dataset_perc", &percent(memory.dataset, used)),
            ("allocator_allocated", &memory.allocated),
            ("allocator_active", &memory.heap),
            ("allocator_resident", &memory.heap),
            ("allocator_muzzy", &0),
            ("total_system_memory", &total),
            ("total_system_memory_human", &human(total)),
            ("used_memory_lua", &0),
            ("used_memory_vm_eval", &0),
            ("used_memory_lua_human", &human(0)),
            ("used_memory_scripts_eval", &0),
            ("number_of_cached_scripts", &scripts),
            ("number_of_functions", &functions),
            ("number_of_libraries", &libraries),
            ("used_memory_vm_functions", &0),
            ("used_memory_vm_total", &0),
            ("used_memory_vm_total_human", &human(0)),
            ("used_memory_functions", &0),
            ("used_memory_scripts", &0),
            ("used_memory_scripts_human", &human(0)),
            ("maxmemory", &limit),
            ("maxmemory_human", &human(limit)),
            (policy.0, &policy.1),
            (quota.0, &quota.1),
            ("maxmemory_evicts", &u8::from(view.is_some_and(|view| view.topology.evicts()))),
            ("server_memory", &facts.context.port.settings.server_memory.get().bytes().unwrap_or(0)),
            ("allocator_frag_ratio", &format!("{:.2}", ratio(memory.heap, memory.allocated))),
            ("allocator_frag_bytes", &(memory.heap - memory.allocated)),
            ("allocator_rss_ratio", &"1.00"),
            ("allocator_rss_bytes", &0),
            ("rss_overhead_ratio", &format!("{:.2}", ratio(resident, memory.heap))),
            ("rss_overhead_bytes", &(resident.cast_signed() - memory.heap.cast_signed())),
            ("mem_fragmentation_ratio", &fragmentation),
            ("mem_fragmentation_bytes", &beyond),
            ("mem_not_counted_for_evict", &0),
            ("mem_replication_backlog", &0),
            ("mem_total_replication_buffers", &0),
            ("mem_replica_full_sync_buffer", &0),
            ("mem_clients_slaves", &0),
            ("mem_clients_normal", &memory.clients),
            ("mem_cluster_slot_migration_output_buffer", &0),
            ("mem_cluster_slot_migration_input_buffer", &0),
            ("mem_cluster_slot_migration_input_buffer_peak", &0),
            ("mem_cluster_links", &0),
            ("mem_aof_buffer", &0),
            ("mem_allocator", &"mimalloc"),
            ("mem_overhead_db_hashtable_rehashing", &0),
            ("active_defrag_running", &u8::from(defrag_stats(facts).running_since.is_some())),
            ("lazyfree_pending_objects", &0),
            ("lazyfreed_objects", &0),
        ],
    );
    for (name, bytes) in facts.context.port.server.all_ports.memory.lock().fields() {
        write!(text, "server_memory_{name}:{bytes}\r\n").expect("a String takes everything");
    }
    text
}

fn defrag_stats(facts: &Facts<'_>) -> kvorum_node::DefragStats {
    facts.context.node().map(|node| node.defrag_stats()).unwrap_or_default()
}

fn persistence(facts: &Facts<'_>) -> String {
    let port = facts.context.port;
    let is_loading = port.server.is_restoring.is_on()
        || port.server.awaits_level.is_on()
        || facts.context.shard().is_some_and(|shard| shard.is_loading());
    let durability = facts.context.replica.map(|replica| replica.view().topology.durability);
    let name = durability.map(|durability| durability.to_string()).unwrap_or_default();
    let synced = !matches!(durability, Some(Durability::None));
    let status = |failed: bool| if failed { "err" } else { "ok" };
    let snapshots = snapshots(facts.context);
    let (last, running) = (port.saves.last(), port.saves.running());
    let seconds = |time: Option<Duration>| time.map_or(-1, |time| time.as_secs().cast_signed());
    // In this order, a rewrite that starts meanwhile shows in one of the two.
    let is_scheduled = port.saves.is_scheduled();
    let rewriting = port.saves.rewriting();
    section(
        "Persistence",
        &[
            ("loading", &u8::from(is_loading)),
            ("async_loading", &0),
            ("current_cow_peak", &0),
            ("current_cow_size", &0),
            ("current_cow_size_age", &0),
            ("current_fork_perc", &"0.00"),
            ("current_save_keys_processed", &0),
            ("current_save_keys_total", &0),
            ("rdb_changes_since_last_save", &facts.keyspace.sequence.saturating_sub(last.sequence)),
            ("rdb_bgsave_in_progress", &u8::from(running.is_some())),
            ("rdb_last_save_time", &last.at_s),
            ("rdb_last_bgsave_status", &status(last.failures > 0)),
            ("rdb_last_bgsave_time_sec", &seconds(last.took)),
            ("rdb_current_bgsave_time_sec", &seconds(running)),
            ("rdb_saves", &snapshots.built),
            ("rdb_saves_consecutive_failures", &last.failures),
            ("rdb_last_cow_size", &0),
            ("rdb_last_load_keys_expired", &0),
            ("rdb_last_load_keys_loaded", &0),
            ("aof_enabled", &u8::from(synced)),
            ("aof_rewrite_in_progress", &u8::from(rewriting.is_some())),
            ("aof_rewrite_scheduled", &u8::from(is_scheduled)),
            ("aof_last_rewrite_time_sec", &seconds(last.took)),
            ("aof_current_rewrite_time_sec", &seconds(rewriting)),
            ("aof_last_bgrewrite_status", &status(last.failures > 0)),
            ("aof_rewrites", &snapshots.built),
            ("aof_rewrites_consecutive_failures", &last.failures),
            (
                "aof_last_write_status",
                &status(facts.raft_status.failed.is_some() || facts.raft_status.disk_full),
            ),
            ("aof_last_cow_size", &0),
            ("module_fork_in_progress", &0),
            ("module_fork_last_cow_size", &0),
            ("aof_current_size", &snapshots.log_bytes),
            ("aof_base_size", &snapshots.bytes),
            ("aof_pending_rewrite", &0),
            ("aof_buffer_length", &0),
            ("aof_pending_bio_fsync", &0),
            ("aof_delayed_fsync", &0),
            ("durability", &name),
            ("disk_full", &u8::from(facts.raft_status.disk_full)),
            ("disk_free_bytes", &facts.context.node().and_then(|node| node.disk_free_bytes()).unwrap_or(0)),
        ],
    )
}

/// Connections are not bound to threads, so all of them appear on one.
fn threads(facts: &Facts<'_>) -> String {
    let port = facts.context.port;
    let clients = port.clients.len();
    let reads = port.stats.reads.load(Ordering::Relaxed);
    let writes = port.stats.writes.load(Ordering::Relaxed);
    section("Threads", &[("io_thread_0", &format_args!("clients={clients},reads={reads},writes={writes}"))])
}

fn stats(facts: &Facts<'_>) -> String {
    let defrag = defrag_stats(facts);
    let stats = &facts.context.port.stats;
    let port = facts.context.port;
    // The subscriptions of the data ports do not count on the Sentinel port.
    let subscriptions = |kind| {
        if port.role.is_sentinel() {
            0
        } else {
            port.server.channels.estimate_names(kind, port.count_scope())
        }
    };
    let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    let refused: Vec<String> = facts
        .context
        .port
        .limits
        .refused()
        .map(|(refusal, count)| format!("{}={count}", refusal.word()))
        .collect();
    let refused = refused.join(",");
    let [commands, input, output] = stats.rates();
    let snapshots = snapshots(facts.context);
    let own_sizes = port.tracking.sizes();
    let proxied_sizes = port.clients.proxied_counts().tracking_sizes;
    let [tracked_keys, readers, prefixes] = std::array::from_fn(|n| own_sizes[n] + proxied_sizes[n] as usize);
    let kilobits = |bytes: u64| format!("{:.2}", bytes as f64 / 1024.0);
    section(
        "Stats",
        &[
            ("total_connections_received", &get(&stats.connections_received)),
            ("total_commands_processed", &get(&stats.commands_processed)),
            ("instantaneous_ops_per_sec", &commands),
            ("total_net_input_bytes", &get(&stats.input_bytes)),
            ("total_net_output_bytes", &get(&stats.output_bytes)),
            ("total_net_repl_input_bytes", &snapshots.received_bytes),
            ("total_net_repl_output_bytes", &snapshots.sent_bytes),
            ("instantaneous_input_kbps", &kilobits(input)),
            ("instantaneous_output_kbps", &kilobits(output)),
            ("instantaneous_input_repl_kbps", &"0.00"),
            ("instantaneous_output_repl_kbps", &"0.00"),
            ("rejected_connections", &get(&stats.connections_rejected)),
            ("sync_full", &0),
            ("sync_partial_ok", &0),
            ("sync_partial_err", &0),
            ("expired_subkeys", &facts.counts.expired_fields),
            ("expired_subkeys_active", &facts.counts.expired_fields),
            ("expired_keys", &facts.counts.expired),
            ("expired_keys_active", &facts.counts.actively_expired),
            ("expired_stale_perc", &"0.00"),
            ("expired_time_cap_reached_count", &0),
            ("expire_cycle_cpu_milliseconds", &0),
            ("evicted_keys", &facts.counts.evicted),
            ("evicted_clients", &get(&stats.evicted_clients)),
            ("evicted_scripts", &facts.counts.evicted_scripts),
            ("total_eviction_exceeded_time", &get(&stats.exceeded_ms[0])),
            ("current_eviction_exceeded_time", &get(&stats.exceeded_ms[1])),
            ("keyspace_hits", &facts.counts.hits),
            ("keyspace_misses", &facts.counts.misses),
            ("pubsub_channels", &subscriptions(Kind::Channel)),
            ("pubsub_patterns", &subscriptions(Kind::Pattern)),
            ("pubsubshard_channels", &subscriptions(Kind::Sharded)),
            ("latest_fork_usec", &0),
            ("total_forks", &0),
            ("migrate_cached_sockets", &0),
            ("slave_expires_tracked_keys", &0),
            ("active_defrag_hits", &defrag.counts.hits),
            ("active_defrag_misses", &defrag.counts.misses),
            ("active_defrag_key_hits", &defrag.counts.key_hits),
            ("active_defrag_key_misses", &defrag.counts.key_misses),
            ("total_active_defrag_time", &defrag.time.as_millis()),
            (
                "current_active_defrag_time",
                &defrag.running_since.map_or(0, |since| since.elapsed().as_millis()),
            ),
            ("tracking_total_keys", &tracked_keys),
            ("tracking_total_items", &readers),
            ("tracking_total_prefixes", &prefixes),
            ("unexpected_error_replies", &0),
            ("total_error_replies", &get(&stats.error_replies)),
            ("dump_payload_sanitizations", &0),
            ("total_reads_processed", &get(&stats.reads)),
            ("total_writes_processed", &get(&stats.writes)),
            ("io_threaded_reads_processed", &0),
            ("io_threaded_writes_processed", &0),
            ("io_threaded_total_prefetch_batches", &0),
            ("io_threaded_total_prefetch_entries", &0),
            ("reply_buffer_shrinks", &0),
            ("reply_buffer_expands", &0),
            ("eventloop_cycles", &0),
            ("eventloop_duration_sum", &0),
            ("eventloop_duration_cmd_sum", &0),
            ("instantaneous_eventloop_cycles_per_sec", &0),
            ("instantaneous_eventloop_duration_usec", &0),
            ("acl_access_denied_auth", &get(&stats.denials[Reason::Auth as usize])),
            ("acl_access_denied_cmd", &get(&stats.denials[Reason::Command as usize])),
            ("acl_access_denied_key", &get(&stats.denials[Reason::Key as usize])),
            ("acl_access_denied_channel", &get(&stats.denials[Reason::Channel as usize])),
            ("acl_access_denied_tls_cert", &0),
            ("acl_access_denied_db", &get(&stats.denials[Reason::Database as usize])),
            ("unknown_outcomes", &get(&stats.unknown_outcomes)),
            ("client_query_buffer_limit_disconnections", &get(&stats.query_limit_disconnections)),
            ("client_output_buffer_limit_disconnections", &get(&stats.output_limit_disconnections)),
            ("clients_refused", &refused),
            ("failover_holds", &get(&stats.holds)),
            ("pubsub_messages_lost", &facts.raft_status.lost_publications),
            ("kvorum_message_gaps", &facts.context.port.server.channels.gaps.count()),
        ],
    ) + &crate::command::diagnostics::cross_slot::info_fields(facts.context)
}

fn replication(facts: &Facts<'_>) -> String {
    let raft_status = &facts.raft_status;
    let replication_id = format!("{:040x}", raft_status.term);
    let none = "0".repeat(40);
    let mut text = "# Replication\r\n".to_owned();
    let mut field = |name: &str, value: &dyn std::fmt::Display| {
        write!(text, "{name}:{value}\r\n").expect("a String takes everything");
    };
    let mut offset = raft_status.committed;
    let view = facts.context.replica.map(|replica| (replica.view(), replica.id()));
    let role = view.as_ref().and_then(|(view, me)| Some((view, *me, view.shown_role(*me)?)));
    match role {
        _ if facts.context.port.shows_replacement() => {
            field("role", &"slave");
            field("master_host", &kvorum_connection::command::cluster::replication::UNKNOWN_MASTER);
            field("master_port", &0);
            field("master_link_status", &"down");
            field("slave_read_only", &1);
            field("connected_slaves", &0);
        }
        None => {
            field("role", &"master");
            field("connected_slaves", &0);
            field("min_slaves_good_slaves", &0);
        }
        Some((view, me, ShownRole::Master(shard))) => {
            let followers = others(view, shard, me, facts.addressing);
            field("role", &"master");
            field("connected_slaves", &followers.len());
            field("min_slaves_good_slaves", &followers.len());
            for (n, (other, host, port)) in followers.iter().enumerate() {
                let matched = raft_status.matched.get(&other.id.0).copied().unwrap_or(0);
                field(
                    &format!("slave{n}"),
                    &format_args!("ip={host},port={port},state=online,offset={matched},lag=0"),
                );
            }
        }
        Some((view, _, ShownRole::Slave { master, is_led })) => {
            let (host, port) = facts.addressing.replica(&view.topology, master.id).unwrap_or(("", 0));
            let up = is_led && raft_status.leader == Some(master.id.0);
            offset = raft_status.applied;
            field("role", &"slave");
            field("master_host", &host);
            field("master_port", &port);
            field("master_link_status", &if up { "up" } else { "down" });
            field("master_last_io_seconds_ago", &if up { 0 } else { -1 });
            field("master_sync_in_progress", &0);
            field("slave_read_repl_offset", &raft_status.last);
            field("slave_repl_offset", &raft_status.applied);
            field("slave_priority", &100);
            field("slave_read_only", &1);
            field("replica_announced", &1);
            field("connected_slaves", &0);
        }
    }
    field("master_failover_state", &"no-failover");
    field("master_replid", &replication_id);
    field("master_replid2", &none);
    field("master_repl_offset", &offset);
    field("second_repl_offset", &-1);
    // The Raft log serves as the backlog. Followers get purged entries as a snapshot.
    let purged = snapshots(facts.context).purged.unwrap_or(0);
    field("repl_backlog_active", &u8::from(facts.context.replica.is_some()));
    field("repl_backlog_size", &raft_status.last.saturating_sub(purged));
    field("repl_backlog_first_byte_offset", &(purged + 1));
    field("repl_backlog_histlen", &raft_status.last.saturating_sub(purged));
    text
}

fn hotkeys(facts: &Facts<'_>) -> String {
    facts.context.port.costs.hot_keys.with(|profile| match profile {
        Some(profile) => section(
            "Hotkeys",
            &[
                ("hotkeys-tracking-active", &u8::from(profile.is_active())),
                ("hotkeys-cmd-cpu-time", &profile.overhead.as_millis()),
            ],
        ),
        None => section("Hotkeys", &[]),
    })
}

fn cpu(_: &Facts<'_>) -> String {
    let process = kvorum_platform::cpu::process_usage();
    let children = kvorum_platform::cpu::children_usage();
    let thread = kvorum_platform::cpu::thread_usage();
    let seconds = |time: Duration| format!("{:.6}", time.as_secs_f64());
    section(
        "CPU",
        &[
            ("used_cpu_sys", &seconds(process.system)),
            ("used_cpu_user", &seconds(process.user)),
            ("used_cpu_sys_children", &seconds(children.system)),
            ("used_cpu_user_children", &seconds(children.user)),
            ("used_cpu_sys_main_thread", &seconds(thread.system)),
            ("used_cpu_user_main_thread", &seconds(thread.user)),
        ],
    )
}

fn commandstats(facts: &Facts<'_>) -> String {
    let mut text = "# Commandstats\r\n".to_owned();
    for command in facts.context.port.stats.commands() {
        let per_call = command.micros as f64 / command.calls.max(1) as f64;
        let line = write!(
            text,
            "cmdstat_{}:calls={},usec={},usec_per_call={per_call:.2},rejected_calls={},failed_calls={}\r\n",
            command.name, command.calls, command.micros, command.rejected, command.failed,
        );
        line.expect("a String takes everything");
    }
    text
}

fn errorstats(facts: &Facts<'_>) -> String {
    let mut text = "# Errorstats\r\n".to_owned();
    for (code, count) in facts.context.port.stats.errors() {
        let code = code.replace(['#', ':', '\n', '\r'], "_");
        write!(text, "errorstat_{code}:count={count}\r\n").expect("a String takes everything");
    }
    text
}

/// For each command: the times from when a request's bytes arrived to when its reply was ready.
fn latencystats(facts: &Facts<'_>) -> String {
    let port = facts.context.port;
    let percentiles = port.settings.latency_tracking_info_percentiles.get().0;
    let mut text = "# Latencystats\r\n".to_owned();
    let latencies = port.stats.latencies().filter(|(_, distribution)| distribution.total() > 0);
    for (name, distribution) in latencies.filter(|_| !percentiles.is_empty()) {
        let figure = |percentile: &f64| {
            format!("p{percentile}={:.3}", distribution.percentile_ns(*percentile) as f64 / 1000.0)
        };
        let figures: Vec<String> = percentiles.iter().map(figure).collect();
        write!(text, "latency_percentiles_usec_{name}:{}\r\n", figures.join(","))
            .expect("a String takes everything");
    }
    text
}

fn cluster(facts: &Facts<'_>) -> String {
    if facts.context.port.role.is_endpoint() {
        let mode = if facts.context.mode() == Mode::Cluster { "cluster" } else { "standalone" };
        return section("Cluster", &[("cluster_enabled", &0), ("kvorum_mode", &mode)]) + &base_ports(facts);
    }
    section("Cluster", &[("cluster_enabled", &u8::from(facts.context.mode() == Mode::Cluster))])
}

/// One line for each server that is up, so that import and export can find the shards behind an endpoint.
fn base_ports(facts: &Facts<'_>) -> String {
    let mut text = String::new();
    let needs_bypass = facts.context.mode() == Mode::Cluster || facts.context.port.shows_replacement();
    let Some(replica) = facts.context.replica.filter(|_| needs_bypass) else { return text };
    for server in replica.view().topology.servers.values().filter(|server| server.up) {
        let (host, port) = facts.addressing.server(server);
        write!(text, "kvorum_server{}:host={host},port={port}\r\n", server.id)
            .expect("a String takes everything");
    }
    text
}

/// The suffixes of the bins in `keysizes`: powers of 1024.
pub(in crate::command) const SIZE_UNITS: [&str; 7] = ["", "K", "M", "G", "T", "P", "E"];

fn keysizes(facts: &Facts<'_>) -> String {
    let histograms = facts.context.shard().map(|shard| shard.with_keyspace(|keyspace| keyspace.key_sizes()));
    let mut text = "# Keysizes\r\n".to_owned();
    for KeySizeHistogram { db, name, keys } in
        histograms.into_iter().flatten().filter(|it| facts.databases.contains(&it.db))
    {
        let bins = keys.iter().map(|(&length, count)| {
            let unit = length.max(1).ilog(1024) as usize;
            format!("{}{}={count}", length >> (10 * unit), SIZE_UNITS[unit])
        });
        write!(text, "db{db}_distrib_{name}:{}\r\n", bins.collect::<Vec<_>>().join(","))
            .expect("a String takes everything");
    }
    text
}

fn keyspace(facts: &Facts<'_>) -> String {
    let mut text = "# Keyspace\r\n".to_owned();
    let now_ms = wall_time().as_millis();
    let listed = (0..).zip(&facts.keyspace.databases).filter(|(db, _)| facts.databases.contains(db));
    for (db, facts) in listed.filter(|(_, facts)| facts.keys > 0) {
        let ttl_ms = u128::from(facts.mean_deadline_ms).saturating_sub(now_ms);
        write!(
            text,
            "db{db}:keys={},expires={},avg_ttl={ttl_ms},subexpiry={}\r\n",
            facts.keys, facts.expiring, facts.with_expiring_fields
        )
        .expect("a String takes everything");
    }
    text
}

fn raft(facts: &Facts<'_>) -> String {
    let Some(replica) = facts.context.shown_replica() else {
        return "# Raft\r\nraft_role:none\r\n".to_owned();
    };
    let raft_status = &facts.raft_status;
    let view = replica.view();
    let shard = view.topology.replica(replica.id()).map(|(shard, _)| shard.id.0);
    let leader = raft_status
        .leader
        .and_then(|leader| facts.addressing.replica(&view.topology, kvorum_cluster::ReplicaId(leader)));
    // Separate fields, because a colon in a value confuses programs that parse INFO.
    let (leader_host, leader_port) = leader.unwrap_or(("", 0));
    let lag = raft_status.committed.saturating_sub(raft_status.applied);
    let mut text = section(
        "Raft",
        &[
            ("raft_role", &raft_status.role),
            ("raft_serves", &u8::from(raft_status.serves)),
            ("raft_term", &raft_status.term),
            ("raft_leader_host", &leader_host),
            ("raft_leader_port", &leader_port),
            ("raft_last_log_index", &raft_status.last),
            ("raft_commit_index", &raft_status.committed),
            ("raft_applied_index", &raft_status.applied),
            ("raft_apply_lag_entries", &lag),
            ("raft_shard", &shard.map_or(-1, i32::from)),
            ("raft_replica", &replica.id()),
            ("raft_topology_version", &view.topology.version),
            ("raft_feature_level", &view.topology.level),
        ],
    );
    if facts.names_raft {
        let leader = leader.map_or("-".to_owned(), |(host, port)| format!("{host}:{port}"));
        write!(text, "raft_leader:{leader}\r\n").expect("a String takes everything");
    }
    text
}

/// Bytes in Redis's format for humans.
pub(in crate::command) fn human(bytes: u64) -> String {
    const UNITS: [(u64, &str); 4] = [(1 << 40, "T"), (1 << 30, "G"), (1 << 20, "M"), (1 << 10, "K")];
    match UNITS.iter().find(|(size, _)| bytes >= *size) {
        Some((size, unit)) => format!("{:.2}{unit}", bytes as f64 / *size as f64),
        None => format!("{bytes}B"),
    }
}

fn snapshots(context: PortContext<'_>) -> kvorum_node::SnapshotStats {
    context.shard().map(|shard| shard.snapshot_stats()).unwrap_or_default()
}
