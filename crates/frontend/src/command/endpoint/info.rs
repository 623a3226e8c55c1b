//! INFO at an endpoint: the totals of all endpoints and of the leaders' data ports.
//!
//! Clients send INFO when they connect, so it never waits for a leader or the log. It refreshes its cache for
//! at most [`REFRESH_TIME`], and uses the cached values of a server that is slower.

use super::servers::{Broadcast, PortReplies, READ_TIMEOUT, status};
use crate::command::diagnostics::info::{self, SIZE_UNITS, human};
use crate::command::diagnostics::memory::ratio;
use futures::future::join_all;
use kvorum_cluster::{Mode, ServerId, View};
use kvorum_connection::command::{Answer, Call, DeferredReply, reply};
use kvorum_connection::stats::info_cache::{InfoCache, PortId};
use kvorum_keyspace::{KeySizeHistogram, Sink};
use kvorum_resp::client::Reply;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const REFRESH_TIME: Duration = Duration::from_millis(100);
/// These sections describe only the endpoint itself.
const OWN_SECTIONS: [&str; 3] = ["Server", "Modules", "Cluster"];

pub(in crate::command) fn totals(call: Call<'_>) -> Answer {
    let is_own =
        |asked: &&[u8]| OWN_SECTIONS.iter().any(|title| asked.eq_ignore_ascii_case(title.as_bytes()));
    let needs_totals = call.args.len() == 1 || !call.args[1..].iter().all(is_own);
    let Some(view) = call.context.replica.filter(|_| needs_totals).map(|replica| replica.view()) else {
        return info::info(call);
    };
    let databases = info::visible_databases(&call.session.client, call.session.databases(call.context));
    let selected = call.session.client.db();
    let mut broadcast = Broadcast::new(&call);
    broadcast.origin.resp3 = false;
    let gathering = async move {
        let local = match broadcast.run_here() {
            Ok(local) => local,
            Err(error) => return status(Err(error)),
        };
        let broadcast = Arc::new(broadcast);
        let peers = broadcast.server.peers.live();
        let remote = join_all(peers.iter().map(|peer| refresh(&broadcast, *peer))).await;
        let mut cache = broadcast.server.info_cache.lock();
        let (own, leaders): (PortReplies, _) =
            local.into_iter().partition(|(port, _)| matches!(port, PortId::Endpoint(_)));
        let fresh =
            remote.into_iter().flatten().flatten().chain(leaders).map(|it| store(&mut cache, it)).collect();
        cache.ports.retain(|port, _| match port {
            PortId::Shard(shard) => view.topology.shard(*shard).is_some(),
            PortId::Endpoint(server) => peers.contains(server),
        });
        let own: String = own.into_iter().map(|(_, reply)| text(reply)).collect();
        let text = render(&own, &cache, &fresh, &view, &databases, selected);
        reply(move |out| out.verbatim("txt", text.as_bytes()))
    };
    DeferredReply::remote(gathering).answer()
}

/// Returns a peer's replies if they arrive in time. Otherwise a task caches them for the next INFO.
async fn refresh(broadcast: &Arc<Broadcast>, peer: ServerId) -> Option<PortReplies> {
    let server = Arc::clone(&broadcast.server);
    if server.info_cache.lock().overdue.contains(&peer) {
        return None;
    }
    let broadcast = Arc::clone(broadcast);
    let mut request = Box::pin(async move { broadcast.run_on(peer, 2 * READ_TIMEOUT).await });
    if let Ok(replies) = tokio::time::timeout(REFRESH_TIME, &mut request).await {
        return replies.ok();
    }
    if server.info_cache.lock().overdue.insert(peer) {
        tokio::spawn(async move {
            let replies = request.await.unwrap_or_default();
            let mut cache = server.info_cache.lock();
            cache.overdue.remove(&peer);
            for reply in replies {
                store(&mut cache, reply);
            }
        });
    }
    None
}

fn text(mut reply: bytes::Bytes) -> String {
    Reply::decode_trusted(&mut reply).map(|reply| reply.text()).unwrap_or_default()
}

/// The title and the lines of each section.
fn sections(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let sections = text.split("\r\n\r\n").filter_map(|section| section.strip_prefix("# "));
    sections.map(|section| section.split_once("\r\n").unwrap_or((section, "")))
}

fn store(cache: &mut InfoCache, (port, reply): (PortId, bytes::Bytes)) -> PortId {
    let text = text(reply);
    let shared = sections(&text).filter(|(title, _)| !OWN_SECTIONS.contains(title));
    cache.ports.entry(port).or_default().extend(shared.map(|(title, lines)| (title.into(), lines.into())));
    port
}

fn render(
    own: &str,
    cache: &InfoCache,
    fresh: &BTreeSet<PortId>,
    view: &View,
    databases: &[u16],
    selected: u16,
) -> String {
    let section = |(title, own): (&str, &str)| {
        let others = cache.ports.iter().filter_map(|(port, it)| Some((*port, it.get(title)?.as_str())));
        let mut fields = merge(title, own, others, view.topology.mode);
        fields.retain(|(name, _)| database_of(name).is_none_or(|(db, _)| databases.contains(&db)));
        if title == "Memory" {
            for (name, value) in info::selected_fields(Some(&view.topology), selected) {
                if let Some(field) = fields.iter_mut().find(|(known, _)| *known == name) {
                    field.1 = value;
                }
            }
        }
        if title == "Stats" {
            let stale = view.topology.shards.iter().filter(|it| !fresh.contains(&PortId::Shard(it.id)));
            fields.push(("endpoint_stale_shards", stale.count().to_string()));
        }
        let lines = fields.iter().map(|(name, value)| format!("{name}:{value}\r\n"));
        std::iter::once(format!("# {title}\r\n")).chain(lines).collect::<String>()
    };
    sections(own).map(section).collect::<Vec<_>>().join("\r\n")
}

/// How the values of a field are combined.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rule {
    /// This endpoint's value.
    Own,
    /// The leader's value in standalone mode, and otherwise this endpoint's.
    Leader,
    Sum,
    Max,
    /// The same over the shards only.
    ShardSum,
    ShardMax,
    ShardMin,
}

fn rule(title: &str, name: &str) -> Rule {
    match (title, name) {
        (_, "maxclients" | "pubsub_channels" | "pubsub_patterns" | "pubsubshard_channels") => Rule::Own,
        (_, "kvorum_message_gaps" | "kvorum_connection_limit") => Rule::Own,
        (_, "kvorum_longest_read_ms") => Rule::Max,
        (_, "pubsub_messages_lost") => Rule::Leader,
        ("Stats", _) if name.contains("active_defrag") => Rule::Leader,
        ("Latencystats", _) | (_, "client_recent_max_input_buffer" | "client_recent_max_output_buffer") => {
            Rule::Max
        }
        ("Clients" | "Threads" | "Stats" | "Commandstats" | "Errorstats" | "Keyspace" | "Keysizes", _)
        | (_, "used_memory" | "used_memory_peak" | "used_memory_overhead" | "mem_clients_normal") => {
            Rule::Sum
        }
        (_, "used_memory_dataset" | "maxmemory" | "master_repl_offset")
        | (_, "rdb_changes_since_last_save" | "rdb_saves" | "aof_rewrites")
        | (_, "aof_current_size" | "aof_base_size") => Rule::ShardSum,
        (_, "used_memory_peak_time") => Rule::ShardMax,
        (_, "rdb_last_save_time") => Rule::ShardMin,
        // Clients do not use a server that is loading.
        (_, "loading") => Rule::Own,
        ("Persistence", _) => Rule::ShardMax,
        ("Memory", _) if name.starts_with("number_of_") => Rule::ShardMax,
        ("Replication", _) if name == "role" || name.contains("slave") => Rule::Own,
        _ => Rule::Leader,
    }
}

/// The fields of one section. `others` has the shards first.
fn merge<'a>(
    title: &str,
    own: &'a str,
    others: impl Iterator<Item = (PortId, &'a str)>,
    mode: Mode,
) -> Vec<(&'a str, String)> {
    let parse = |lines: &'a str| lines.lines().filter_map(|line| line.split_once(':'));
    let mut fields: Vec<(&str, String)> = parse(own).map(|(name, value)| (name, value.to_owned())).collect();
    for (index, (port, lines)) in others.enumerate() {
        let is_shard = matches!(port, PortId::Shard(_));
        for (name, value) in parse(lines) {
            let rule = rule(title, name);
            let replaces = match rule {
                Rule::Sum | Rule::Max => false,
                Rule::Leader if is_shard && mode == Mode::Standalone => true,
                Rule::ShardSum | Rule::ShardMax | Rule::ShardMin if is_shard => index == 0,
                _ => continue,
            };
            match fields.iter_mut().find(|(known, _)| *known == name) {
                Some((_, total)) if replaces => value.clone_into(total),
                Some((_, total)) => *total = combine(rule, total, value),
                None => fields.push((name, value.to_owned())),
            }
        }
    }
    match title {
        "Memory" => derive_memory_fields(&mut fields),
        "Keyspace" => fields.sort_by_key(|(field, _)| database_of(field)),
        "Keysizes" if mode == Mode::Cluster => sort_histograms(&mut fields),
        _ => {}
    }
    fields
}

/// The database of a field such as `db3` or `db3_distrib_sets_items`, and the type in the second.
fn database_of(field: &str) -> Option<(u16, &str)> {
    let rest = field.strip_prefix("db")?;
    let (number, name) = rest.split_once("_distrib_").unwrap_or((rest, ""));
    Some((number.parse().ok()?, name))
}

/// Restores the order of databases, types and bins in a cluster, because each shard may lack some.
fn sort_histograms(fields: &mut [(&str, String)]) {
    fields.sort_by_key(|(field, _)| {
        database_of(field).map(|(db, name)| (db, KeySizeHistogram::NAMES.iter().position(|it| *it == name)))
    });
    for (_, histogram) in fields {
        let mut bins: Vec<&str> = histogram.split(',').collect();
        bins.sort_by_key(|bin| {
            let length = bin.split('=').next().unwrap_or_default();
            let unit = SIZE_UNITS.iter().rposition(|unit| length.ends_with(*unit));
            (unit, length.trim_end_matches(char::is_alphabetic).parse::<u16>().ok())
        });
        *histogram = bins.join(",");
    }
}

/// Combines two numbers, statuses, or lists such as `calls=1,usec=2`.
fn combine(rule: Rule, left: &str, right: &str) -> String {
    if left.contains('=') {
        return combine_lists(rule, left, right);
    }
    let (Ok(a), Ok(b)) = (left.parse::<f64>(), right.parse::<f64>()) else {
        return if right == "err" { right } else { left }.to_owned();
    };
    match rule {
        Rule::Sum | Rule::ShardSum => format_like(left, a + b),
        Rule::ShardMin => if b < a { right } else { left }.to_owned(),
        _ => if b > a { right } else { left }.to_owned(),
    }
}

fn combine_lists(rule: Rule, left: &str, right: &str) -> String {
    fn get<'a>(list: &'a str, key: &str) -> &'a str {
        list.split(',').find_map(|pair| pair.strip_prefix(key)?.strip_prefix('=')).unwrap_or("0")
    }
    let both = |key| [left, right].map(|list| get(list, key).parse::<f64>().unwrap_or(0.0));
    let mean = |key, weight| {
        let [a, b] = both(key);
        let [weight_a, weight_b] = both(weight);
        (a * weight_a + b * weight_b) / (weight_a + weight_b).max(1.0)
    };
    let pairs = left.split(',').filter_map(|pair| pair.split_once('=')).map(|(key, value)| {
        let total = match key {
            "usec_per_call" => format_like(value, mean(key, "calls")),
            "avg_ttl" => format_like(value, mean(key, "expires")),
            _ => combine(rule, value, get(right, key)),
        };
        format!("{key}={total}")
    });
    let is_new = |pair: &&str| left.split(',').all(|known| known.split('=').next() != pair.split('=').next());
    pairs.chain(right.split(',').filter(is_new).map(str::to_owned)).collect::<Vec<_>>().join(",")
}

/// A number with as many decimals as `example`.
fn format_like(example: &str, number: f64) -> String {
    format!("{number:.*}", example.split_once('.').map_or(0, |(_, decimals)| decimals.len()))
}

fn derive_memory_fields(fields: &mut [(&str, String)]) {
    let totals = fields.to_vec();
    let bytes =
        |name: &str| totals.iter().find(|it| it.0 == name).and_then(|it| it.1.parse().ok()).unwrap_or(0);
    let percent = |part, whole| format!("{:.2}%", 100.0 * ratio(bytes(part), bytes(whole)));
    for (name, value) in fields {
        *value = match (*name, name.strip_suffix("_human")) {
            (_, Some(base)) => human(bytes(base)),
            ("used_memory_peak_perc", _) => percent("used_memory", "used_memory_peak"),
            ("used_memory_dataset_perc", _) => percent("used_memory_dataset", "used_memory"),
            _ => continue,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_cluster::ShardId;

    #[test]
    fn each_field_is_combined_by_its_meaning() {
        let ports = [PortId::Shard(ShardId(0)), PortId::Shard(ShardId(1)), PortId::Endpoint(ServerId(2))];
        // This endpoint, two shards, another endpoint, and the result.
        for (title, name, values, expected) in [
            ("Clients", "connected_clients", ["1", "2", "3", "4"], "10"),
            ("Clients", "maxclients", ["9", "2", "3", "4"], "9"),
            ("Stats", "instantaneous_input_kbps", ["0.25", "1.00", "0.00", "0.50"], "1.75"),
            ("Memory", "maxmemory", ["5", "5", "5", "5"], "10"),
            ("Memory", "used_memory_rss", ["5", "6", "7", "8"], "5"),
            ("Persistence", "rdb_last_save_time", ["1", "8", "7", "2"], "7"),
            ("Persistence", "rdb_last_bgsave_status", ["ok", "ok", "err", "ok"], "err"),
            ("Replication", "connected_slaves", ["0", "2", "2", "0"], "0"),
        ] {
            let [own, others @ ..] = &values.map(|value| format!("{name}:{value}\r\n"));
            let others = ports.into_iter().zip(others.iter().map(String::as_str));
            assert_eq!(merge(title, own, others, Mode::Cluster), [(name, expected.to_owned())]);
        }
        let keyspace = combine(Rule::Sum, "keys=5,expires=1,avg_ttl=100", "keys=4,expires=3,avg_ttl=500");
        assert_eq!(keyspace, "keys=9,expires=4,avg_ttl=400");
        assert_eq!(combine(Rule::Sum, "1=2,16=1", "16=3,1K=5"), "1=2,16=4,1K=5");
    }

    #[test]
    fn summed_histograms_stay_in_order() {
        let shards = [
            (PortId::Shard(ShardId(0)), "db0_distrib_zsets_items:16=1,1M=1"),
            (PortId::Shard(ShardId(1)), "db0_distrib_sets_items:1=7\ndb0_distrib_zsets_items:2=1,16=2,4K=1"),
        ];
        let fields = merge("Keysizes", "", shards.into_iter(), Mode::Cluster);
        assert!(fields.iter().map(|(_, value)| value).eq(["1=7", "2=1,16=3,4K=1,1M=1"]), "{fields:?}");
    }

    #[test]
    fn a_standalone_endpoint_shows_the_leaders_process() {
        let own = "used_memory:24\nused_memory_human:24B\nused_memory_rss:1";
        let leader = [(PortId::Shard(ShardId(0)), "used_memory:1000\nused_memory_rss:2")];
        let fields = merge("Memory", own, leader.into_iter(), Mode::Standalone);
        assert!(fields.iter().map(|(_, value)| value).eq(["1024", "1.00K", "2"]), "{fields:?}");
    }
}
