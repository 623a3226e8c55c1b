//! Renders the overview of a cluster as text. The most important lines come first.

use std::fmt::Write as _;

use kvorum_monitoring::{IncidentKind, MigrationProgress, Overview, Problem, ProblemLevel, ReplicaRow};
use kvorum_progress::{bytes, time_left};

use crate::cli::output::{self, columns};
use crate::cli::terminal::{COMMAND_INDENT, sanitized};

/// The maximum number of events shown.
const EVENTS: usize = 8;

/// The width of the chart, in characters.
const CHART: usize = 36;

/// Formats milliseconds since the Unix epoch as `20:19:36`, in UTC.
fn time_of_day(at_ms: u64) -> String {
    let seconds = at_ms / 1000;
    format!("{:02}:{:02}:{:02}", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60)
}

fn or_dash(text: Option<String>) -> String {
    text.unwrap_or_else(|| "-".to_owned())
}

fn painted(line: String, colour: u8, has_colours: bool) -> String {
    if has_colours { format!("\x1b[1;{colour}m{line}\x1b[0m") } else { line }
}

/// Renders the whole screen.
pub(super) fn view(overview: &Overview, has_colours: bool) -> String {
    let mut out = String::new();
    if let Some(cluster) = &overview.cluster {
        let _ = writeln!(
            out,
            "Kvorum {:.8} · {} mode · {} · {} UTC · from server {}\n",
            sanitized(&cluster.id),
            sanitized(&cluster.mode),
            sanitized(&cluster.durability),
            time_of_day(overview.now_ms),
            overview.server
        );
    }
    problems(&overview.problems, overview.now_ms, has_colours, &mut out);
    if overview.problems.is_empty() {
        let since = time_of_day(overview.well_since_ms.unwrap_or(overview.now_ms));
        let _ = writeln!(out, "{}", painted(format!("✓ Healthy since {since}"), 32, has_colours));
    }
    if let Some(at_ms) = overview.backup_ms {
        let age_s = overview.now_ms.saturating_sub(at_ms) / 1000;
        let _ = writeln!(out, "  The last backup is {} h {} min old.", age_s / 3600, age_s / 60 % 60);
    }
    if let Some(upgrade) = &overview.upgrade {
        let _ = writeln!(out, "  {}", sanitized(upgrade));
    }
    if let Some(progress) = &overview.migration {
        let _ = writeln!(out, "  {}", migration(progress));
    }
    if overview.cluster.is_some() {
        for section in [metrics, servers, shards, databases, moves, events] {
            if !out.ends_with("\n\n") {
                out.push('\n');
            }
            section(overview, &mut out);
        }
    }
    out
}

/// Renders the title of each problem. The worst problem, and advice, also get their impact and remedies.
pub(in crate::cli) fn problems(problems: &[Problem], now_ms: u64, has_colours: bool, out: &mut String) {
    for (rank, problem) in problems.iter().enumerate() {
        let (sign, colour) = match problem.level {
            ProblemLevel::Bad => ('✕', 31),
            ProblemLevel::Risk => ('▲', 33),
            ProblemLevel::Advice => ('●', 34),
        };
        let since = time_of_day(problem.since_ms);
        let duration_s = now_ms.saturating_sub(problem.since_ms) / 1000;
        let title = format!("{sign} {} (since {since}, for {duration_s} s)", sanitized(&problem.title));
        let _ = writeln!(out, "{}", painted(title, colour, has_colours));
        if rank > 0 && problem.level != ProblemLevel::Advice {
            continue;
        }
        let _ = writeln!(out, "  {}", sanitized(&problem.means));
        for remedy in &problem.remedies {
            let _ = writeln!(out, "  {}", sanitized(&remedy.text));
            if let Some(command) = &remedy.command {
                let _ = writeln!(out, "{COMMAND_INDENT}{}", sanitized(command));
            }
        }
    }
}

fn servers(overview: &Overview, out: &mut String) {
    let rows = overview.servers.iter().map(|server| {
        vec![
            server.id.to_string(),
            sanitized(&server.address),
            if server.up { "✓ up" } else { "✕ down" }.to_owned(),
            or_dash(server.memory_bytes.map(|bytes| format!("{:.0} MB", bytes as f64 / 1e6))),
            or_dash(server.cpu_cores.map(|cores| format!("{:.0} %", cores * 100.0))),
            or_dash(server.connections.map(|count| count.to_string())),
        ]
    });
    columns(out, &["server", "address", "state", "memory", "cpu", "clients"], rows.collect());
}

fn shards(overview: &Overview, out: &mut String) {
    let rows = overview.shards.iter().map(|shard| {
        let leader = shard.leader.map_or_else(|| "✕ none".to_owned(), |server| format!("server {server}"));
        let others = shard.replicas.iter().filter(|replica| replica.role != "leader");
        let others: Vec<String> = others.map(replica_state).collect();
        vec![
            shard.id.to_string(),
            leader,
            others.join(", "),
            format!("{:.0}", shard.commands_per_second),
            or_dash(shard.data.as_ref().map(|data| data.keys.to_string())),
            or_dash(shard.data.as_ref().map(|data| bytes(data.bytes))),
        ]
    });
    columns(
        out,
        &["shard", "leader", "other replicas, by server", "commands/s", "keys", "data"],
        rows.collect(),
    );
}

fn databases(overview: &Overview, out: &mut String) {
    output::databases(out, &overview.databases, &overview.database_sizes);
}

fn migration(progress: &MigrationProgress) -> String {
    let MigrationProgress { running, queued, finished, copied_bytes, .. } = *progress;
    let mut parts = vec![format!("{finished} of {} done", running + queued + finished)];
    parts.push(match progress.total_bytes {
        Some(total) => format!("{} of {}", bytes(copied_bytes), bytes(total)),
        None => bytes(copied_bytes),
    });
    parts.extend(progress.bytes_per_second.map(|rate| format!("{}/s", bytes(rate))));
    parts.extend(progress.remaining_ms.map(|ms| time_left(ms.div_ceil(1000))));
    format!("Slot migrations: {}", parts.join(", "))
}

/// The replicas and slots that are moving or waiting to move.
fn moves(overview: &Overview, out: &mut String) {
    for line in &overview.moves {
        let _ = writeln!(out, "{}", sanitized(line));
    }
}

fn replica_state(replica: &ReplicaRow) -> String {
    let server = replica.server;
    match (replica.role.as_str(), replica.lag_entries) {
        ("follower", Some(lag)) if lag > 1024 => format!("{server}: {lag} entries behind"),
        ("follower", _) => format!("{server}: in sync"),
        (role, _) => format!("{server}: {}", sanitized(role)),
    }
}

fn metrics(overview: &Overview, out: &mut String) {
    let Some(&Some(first_ms)) = overview.series("at_ms").first() else { return };
    let value = |name: &str| overview.series(name).pop().flatten();
    let latest = |name: &str, digits: usize| or_dash(value(name).map(|value| format!("{value:.digits$}")));
    let _ = writeln!(
        out,
        "keys {}   data {}   hit ratio {}   expired/s {}   evicted/s {}",
        latest("keys", 0),
        or_dash(value("data_bytes").map(|size| bytes(size as u64))),
        or_dash(value("hit_ratio").map(|ratio| format!("{:.1} %", ratio * 100.0))),
        latest("expired_per_second", 0),
        latest("evicted_per_second", 0)
    );
    let _ = writeln!(
        out,
        "commands/s {}   p50 {} ms   p99 {} ms   errors/s {}   fsync p99 {} ms",
        latest("commands_per_second", 0),
        latest("p50_ms", 2),
        latest("p99_ms", 2),
        latest("errors_per_second", 1),
        latest("sync_p99_ms", 1)
    );
    let rates = overview.series("commands_per_second");
    let mean = |chunk: &[Option<f64>]| {
        chunk.iter().map(|rate| rate.unwrap_or(0.0)).sum::<f64>() / chunk.len() as f64
    };
    let means: Vec<f64> = rates.rchunks(rates.len().div_ceil(CHART).max(1)).map(mean).rev().collect();
    let peak = means.iter().copied().fold(0.0, f64::max);
    let bar = |mean: &f64| char::from_u32(0x2581 + (mean / peak.max(1.0) * 7.0) as u32).unwrap_or(' ');
    let chart: String = means.iter().map(bar).collect();
    let _ = writeln!(out, "{chart} commands/s since {}, peak {peak:.0}", time_of_day(first_ms as u64));
}

fn events(overview: &Overview, out: &mut String) {
    for event in overview.events.iter().filter(|event| event.kind != IncidentKind::Snapshot).take(EVENTS) {
        let _ = writeln!(out, "{}  {}", time_of_day(event.at_ms), sanitized(&event.title));
        for detail in &event.details {
            let _ = writeln!(out, "          {}", sanitized(detail));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn unknown_fields_levels_and_event_kinds_are_tolerated() {
        let json = json!({
            "cluster": {"new": 1},
            "problems": [{"level": "new", "title": "A problem"}],
            "events": [{"kind": "new", "title": "An event"}],
        });
        let shown = view(&serde_json::from_value(json).unwrap(), false);
        assert!(shown.contains("▲ A problem") && shown.contains("00:00:00  An event"), "{shown}");
    }

    #[test]
    fn advice_shows_its_remedy_behind_another_problem() {
        let all =
            [json!({"level": "risk"}), json!({"level": "advice", "remedies": [{"text": "Add memory."}]})];
        let mut shown = String::new();
        problems(&all.map(|problem| serde_json::from_value(problem).unwrap()), 0, false, &mut shown);
        assert!(shown.ends_with("  Add memory.\n"), "{shown}");
    }

    #[test]
    fn the_view_shows_problems_first_and_cannot_change_the_terminal() {
        let json = json!({
            "now_ms": 60_000, "server": 1, "cluster": {"id": "c", "mode": "cluster", "durability": "none"},
            "problems": [{"level": "bad", "title": "Shard 0 has no leader\u{1b}[2J", "since_ms": 50_000, "means": "Wait.",
                          "remedies": [{"text": "Start it:", "command": "kvorum server"}]}],
            "servers": [{"id": 1, "address": "h:7100", "up": false, "memory_bytes": null, "cpu_cores": null, "connections": null}],
            "shards": [{"id": 0, "leader": null, "commands_per_second": 0.0, "replicas": [{"server": 1, "role": "follower", "lag_entries": 2000}]}],
            "events": [{"at_ms": 50_000, "kind": "server", "title": "Server 1 was stopped", "details": ["Why"]}],
            "columns": ["at_ms", "commands_per_second"], "rows": [[2000, 5.0], [4000, 10.0]],
        });
        let mut overview: Overview = serde_json::from_value(json).unwrap();
        let shown = view(&overview, false);
        assert!(shown.contains("\n✕ Shard 0 has no leader[2J (since 00:00:50, for 10 s)\n  Wait.\n  Start it:\n      kvorum server\n"), "{shown}");
        assert!(shown.contains("1       h:7100   ✕ down  -"), "{shown}");
        assert!(shown.contains("0      ✕ none  1: 2000 entries behind"), "{shown}");
        assert!(shown.contains("▄█ commands/s since 00:00:02, peak 10"), "{shown}");
        assert!(!shown.contains('\x1b') && view(&overview, true).contains("\x1b[1;31m✕"));
        overview.problems.clear();
        overview.well_since_ms = Some(1_000);
        assert!(view(&overview, false).contains("✓ Healthy since 00:00:01"));
    }
}
