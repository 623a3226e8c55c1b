//! `kvorum top`: the web console's view of a cluster in a terminal, refreshed every second.
//!
//! It reads `/console/overview` of one server, which answers for the whole cluster. When the output is no terminal, it prints the view once.
//! The most important lines come first, and those that do not fit the terminal are left out.

use std::fmt::Write as _;
use std::io::{IsTerminal as _, Write as _};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::access::{ClientAccess, ClientArgs};
use super::cluster::events::utc;
use super::output::columns;
use super::terminal::{self, COMMAND_INDENT, Keys, wrapped};

/// Most events shown.
const EVENTS: usize = 8;

/// Number of characters of the chart.
const CHART: usize = 36;

/// Arguments of `kvorum top`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A server of the cluster, by host and HTTP port (its base port + 99)
    #[arg(long, value_name = "HOST:HTTPPORT", default_value = "127.0.0.1:7199")]
    server: String,
    /// Print the view once
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    credentials: ClientArgs,
}

/// Shows the view until `q` is pressed, or once.
pub(crate) fn run(args: &Args) -> Result<()> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting tokio")?;
    let access = args.credentials.load()?;
    let is_terminal = std::io::stdout().is_terminal();
    let has_colours = is_terminal && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let keys = (is_terminal && !args.once).then(Keys::take);
    loop {
        let (columns, rows) = terminal::size();
        let asked = runtime.block_on(async {
            tokio::time::timeout(Duration::from_secs(5), overview(&args.server, &access)).await
        });
        let asked = asked.context("no answer within 5 s").and_then(|asked| asked);
        let Some(keys) = &keys else {
            let text =
                wrapped(&view(&asked.with_context(|| args.server.clone())?, has_colours), columns).join("\n");
            return writeln!(std::io::stdout(), "{text}").context("writing to standard output");
        };
        let text = match asked {
            Ok(overview) => view(&overview, has_colours),
            Err(error) => format!(
                "{} does not answer: {error:#}\n\nThe other servers have the same view: --server\n",
                args.server
            ),
        };
        // Moves to the corner, and clears the rest of each line and of the screen, which flickers less than clearing all first.
        let mut lines = wrapped(&text, columns.saturating_sub(1).max(1));
        lines.truncate(rows.saturating_sub(1).max(1));
        let mut out = std::io::stdout();
        writeln!(out, "\x1b[H{}\x1b[0m\x1b[J", lines.join("\x1b[K\n"))
            .context("writing to standard output")?;
        if keys.wants_to_quit() {
            return Ok(());
        }
    }
}

async fn overview(server: &str, access: &ClientAccess) -> Result<Value> {
    let mut stream = access.connect(server).await?;
    let login = access.password.as_ref().map(|password| {
        let pair = format!("{}:{password}", access.user.as_deref().unwrap_or_default());
        format!("Authorization: Basic {}\r\n", BASE64_STANDARD.encode(pair))
    });
    let request =
        format!("GET /console/overview HTTP/1.1\r\nHost: localhost\r\n{}\r\n", login.unwrap_or_default());
    stream.write_all(request.as_bytes()).await?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await?;
    let answer = String::from_utf8(answer).context("the answer is no text")?;
    let Some((head, body)) = answer.split_once("\r\n\r\n") else { bail!("this is no HTTP port") };
    ensure!(
        head.starts_with("HTTP/1.1 200"),
        "{}",
        [head, body].map(|part| text(&part.lines().next().into())).join(": ")
    );
    serde_json::from_str(body).context("this is no console of Kvorum")
}

/// A text from the answer, without control characters, which could change the terminal.
fn text(value: &Value) -> String {
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    text.chars().filter(|letter| !letter.is_control()).collect()
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// The time of day in UTC.
fn clock(at_ms: &Value) -> String {
    at_ms.as_u64().map_or_else(String::new, |at_ms| utc(at_ms)[11..19].to_owned())
}

fn bytes(value: &Value) -> String {
    value.as_f64().map_or_else(|| "-".to_owned(), |bytes| format!("{:.0} MB", bytes / 1e6))
}

fn painted(line: String, colour: u8, has_colours: bool) -> String {
    if has_colours { format!("\x1b[1;{colour}m{line}\x1b[0m") } else { line }
}

/// The whole view.
fn view(overview: &Value, has_colours: bool) -> String {
    let mut out = String::new();
    let cluster = &overview["cluster"];
    if cluster.is_object() {
        let _ = writeln!(
            out,
            "Kvorum {} · {} mode · {} · {} UTC · from server {}\n",
            text(&cluster["id"]).chars().take(8).collect::<String>(),
            text(&cluster["mode"]),
            text(&cluster["durability"]),
            clock(&overview["now_ms"]),
            overview["server"]
        );
    }
    let now = overview["now_ms"].as_u64().unwrap_or(0);
    problems(list(&overview["problems"]), now, has_colours, &mut out);
    if list(&overview["problems"]).next().is_none() {
        let title = format!("✓ All is well since {}", clock(&overview["well_since_ms"]));
        let _ = writeln!(out, "{}", painted(title, 32, has_colours));
    }
    if let Some(at_ms) = overview["backup_ms"].as_u64() {
        let age_s = overview["now_ms"].as_u64().unwrap_or(0).saturating_sub(at_ms) / 1000;
        let _ = writeln!(out, "  The last backup is {} h {} min old.", age_s / 3600, age_s / 60 % 60);
    }
    if overview["upgrade"].is_string() {
        let _ = writeln!(out, "  {}", text(&overview["upgrade"]));
    }
    if cluster.is_object() {
        out.push('\n');
        servers(overview, &mut out);
        out.push('\n');
        shards(overview, &mut out);
        out.push('\n');
        figures(overview, &mut out);
        out.push('\n');
        for event in list(&overview["events"]).filter(|event| event["kind"] != "snapshot").take(EVENTS) {
            let _ = writeln!(out, "{}  {}", clock(&event["at_ms"]), text(&event["title"]));
            for detail in list(&event["details"]) {
                let _ = writeln!(out, "          {}", text(detail));
            }
        }
    }
    out
}

/// The titles of all problems of a console, and the meaning and remedies of the worst and of advice.
pub(super) fn problems<'a>(
    problems: impl Iterator<Item = &'a Value>,
    now_ms: u64,
    has_colours: bool,
    out: &mut String,
) {
    for (rank, problem) in problems.enumerate() {
        let (sign, colour) = match problem["level"].as_str() {
            Some("bad") => ('✕', 31),
            Some("advice") => ('●', 34),
            _ => ('▲', 33),
        };
        let lasts = now_ms.saturating_sub(problem["since_ms"].as_u64().unwrap_or(now_ms)) / 1000;
        let title = format!(
            "{sign} {} (since {}, for {lasts} s)",
            text(&problem["title"]),
            clock(&problem["since_ms"])
        );
        let _ = writeln!(out, "{}", painted(title, colour, has_colours));
        if rank > 0 && problem["level"] != "advice" {
            continue;
        }
        let _ = writeln!(out, "  {}", text(&problem["means"]));
        for remedy in list(&problem["remedies"]) {
            let _ = writeln!(out, "  {}", text(&remedy["text"]));
            if remedy["command"].is_string() {
                let _ = writeln!(out, "{COMMAND_INDENT}{}", text(&remedy["command"]));
            }
        }
    }
}

fn servers(overview: &Value, out: &mut String) {
    let rows = list(&overview["servers"]).map(|server| {
        let cpu = server["cpu_cores"]
            .as_f64()
            .map_or_else(|| "-".to_owned(), |cores| format!("{:.0} %", cores * 100.0));
        let clients =
            if server["connections"].is_null() { "-".to_owned() } else { server["connections"].to_string() };
        let state = if server["up"] == true { "✓ up" } else { "✕ down" };
        vec![
            server["id"].to_string(),
            text(&server["address"]),
            state.to_owned(),
            bytes(&server["memory_bytes"]),
            cpu,
            clients,
        ]
    });
    columns(out, &["server", "address", "state", "memory", "cpu", "clients"], rows.collect());
}

fn shards(overview: &Value, out: &mut String) {
    let rows = list(&overview["shards"]).map(|shard| {
        let leader = if shard["leader"].is_null() {
            "✕ none".to_owned()
        } else {
            format!("server {}", shard["leader"])
        };
        let replicas =
            list(&shard["replicas"]).filter(|replica| replica["role"] != "leader").map(|replica| {
                let state = match (text(&replica["role"]).as_str(), replica["lag_entries"].as_u64()) {
                    ("follower", Some(lag)) if lag > 1024 => format!("{lag} entries behind"),
                    ("follower", _) => "in sync".to_owned(),
                    (role, _) => role.to_owned(),
                };
                format!("{}: {state}", replica["server"])
            });
        let replicas: Vec<String> = replicas.collect();
        let rate = shard["commands_per_second"].as_f64().unwrap_or(0.0);
        vec![shard["id"].to_string(), leader, replicas.join(", "), format!("{rate:.0}")]
    });
    columns(out, &["shard", "leader", "other replicas, by server", "commands/s"], rows.collect());
}

fn figures(overview: &Value, out: &mut String) {
    let rows: Vec<&Value> = list(&overview["rows"]).collect();
    let column = |name: &str| list(&overview["columns"]).position(|column| column == name);
    let Some(last) = rows.last() else { return };
    let figure = |name: &str, digits: usize| {
        let value = column(name).and_then(|column| last[column].as_f64());
        value.map_or_else(|| "-".to_owned(), |value| format!("{value:.digits$}"))
    };
    let _ = writeln!(
        out,
        "commands/s {}   p50 {} ms   p99 {} ms   errors/s {}   sync p99 {} ms",
        figure("commands_per_second", 0),
        figure("p50_ms", 2),
        figure("p99_ms", 2),
        figure("errors_per_second", 1),
        figure("sync_p99_ms", 1)
    );
    let Some(commands) = column("commands_per_second") else { return };
    let rates: Vec<f64> = rows.iter().map(|row| row[commands].as_f64().unwrap_or(0.0)).collect();
    let step = rates.len().div_ceil(CHART);
    let means: Vec<f64> =
        rates.rchunks(step).map(|chunk| chunk.iter().sum::<f64>() / chunk.len() as f64).rev().collect();
    let highest = means.iter().copied().fold(0.0, f64::max);
    let bar = |mean: &f64| char::from_u32(0x2581 + (mean / highest.max(1.0) * 7.0) as u32).unwrap_or(' ');
    let _ = writeln!(
        out,
        "{} commands/s since {}, at most {highest:.0}",
        means.iter().map(bar).collect::<String>(),
        clock(&rows[0][0])
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn advice_shows_its_remedy_behind_another_problem() {
        let all =
            [json!({"level": "risk"}), json!({"level": "advice", "remedies": [{"text": "Add memory."}]})];
        let mut shown = String::new();
        problems(all.iter(), 0, false, &mut shown);
        assert!(shown.ends_with("  Add memory.\n"), "{shown}");
    }

    #[test]
    fn the_view_shows_problems_first_and_cannot_change_the_terminal() {
        let mut overview = json!({
            "now_ms": 60_000, "server": 1, "cluster": {"id": "c", "mode": "cluster", "durability": "none"},
            "problems": [{"level": "bad", "title": "Shard 0 has no leader\u{1b}[2J", "since_ms": 50_000, "means": "Wait.",
                          "remedies": [{"text": "Start it:", "command": "kvorum server"}]}],
            "servers": [{"id": 1, "address": "h:7100", "up": false, "memory_bytes": null, "cpu_cores": null, "connections": null}],
            "shards": [{"id": 0, "leader": null, "commands_per_second": 0.0, "replicas": [{"server": 1, "role": "follower", "lag_entries": 2000}]}],
            "events": [{"at_ms": 50_000, "kind": "server", "title": "Server 1 was stopped", "details": ["Why"]}],
            "columns": ["at_ms", "commands_per_second"], "rows": [[2000, 5.0], [4000, 10.0]],
        });
        let shown = view(&overview, false);
        assert!(shown.contains("\n✕ Shard 0 has no leader[2J (since 00:00:50, for 10 s)\n  Wait.\n  Start it:\n      kvorum server\n"), "{shown}");
        assert!(shown.contains("1       h:7100   ✕ down  -"), "{shown}");
        assert!(shown.contains("0      ✕ none  1: 2000 entries behind"), "{shown}");
        assert!(shown.contains("▄█ commands/s since 00:00:02, at most 10"), "{shown}");
        assert!(!shown.contains('\x1b') && view(&overview, true).contains("\x1b[1;31m✕"));
        overview["problems"] = json!([]);
        overview["well_since_ms"] = json!(1_000);
        assert!(view(&overview, false).contains("✓ All is well since 00:00:01"));
    }
}
