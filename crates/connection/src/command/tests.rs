//! Checks the command table, and compares the documentation with it.

use super::table;
use kvorum_keyspace::Command;
use kvorum_keyspace::command::{data, usage};
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::Path;

fn rows() -> impl Iterator<Item = &'static Command> {
    let all = table().commands().iter();
    all.flat_map(|row| std::iter::once(*row).chain(row.shown_subcommands()))
}

#[test]
fn each_command_can_be_found_and_is_described() {
    let mut names = BTreeSet::new();
    for row in table().commands() {
        assert!(names.insert(row.name), "{} stands twice", row.name);
        let found = table().lookup(row.name.to_ascii_uppercase().as_bytes());
        assert_eq!(found.map(|found| found.name), Some(row.name));
        for sub in row.subcommands {
            assert_eq!(sub.name, format!("{}|{}", row.name, sub.subname()));
        }
    }
    for row in data().rows() {
        assert!(table().find(row.name.as_bytes()).is_some(), "{} is on data only", row.name);
    }
    for row in table().rows() {
        usage::arguments(row.usage);
    }
    for row in rows() {
        assert!(!row.summary.is_empty() && !row.group.is_empty(), "{} is not described", row.name);
    }
    for name in [&b"nonsense"[..], b"", &[b'x'; 1000]] {
        assert!(table().lookup(name).is_none());
    }
}

/// The tables of `docs/reference/commands.md`.
fn documented() -> String {
    let mut text = String::new();
    let groups = [
        ("string", "Strings"),
        ("hash", "Hashes"),
        ("list", "Lists"),
        ("set", "Sets"),
        ("sorted-set", "Sorted sets"),
        ("timeseries", "Time series"),
        ("bitmap", "Bitmaps"),
        ("hyperloglog", "HyperLogLogs"),
        ("geo", "Geospatial"),
        ("stream", "Streams"),
        ("json", "JSON"),
        ("bloom", "Bloom filters"),
        ("cuckoo", "Cuckoo filters"),
        ("cms", "Count-Min sketches"),
        ("topk", "Top-K"),
        ("tdigest", "t-digest"),
        ("generic", "Keys"),
        ("transactions", "Transactions"),
        ("scripting", "Scripts and functions"),
        ("pubsub", "Pub/sub"),
        ("connection", "Connections"),
        ("server", "Server"),
        ("cluster", "Cluster"),
    ];
    for row in table().commands() {
        assert!(
            row.internal || groups.iter().any(|(group, _)| *group == row.group),
            "{} has no table",
            row.name
        );
    }
    for (group, title) in groups {
        writeln!(text, "## {title}\n\n| Command | Summary |\n|---|---|").unwrap();
        let of_group = table().commands().iter().filter(|row| row.group == group && !row.internal);
        let with_subcommands = of_group.flat_map(|row| match row.shown_subcommands() {
            [] => vec![*row],
            subcommands => subcommands.iter().collect(),
        });
        let mut rows: Vec<&Command> = with_subcommands.filter(|row| row.subname() != "help").collect();
        rows.sort_by_key(|row| row.name);
        for row in rows {
            let name = row.name.to_ascii_uppercase().replace('|', " ");
            let line = format!("{name} {}", usage::shown(row.usage)).replace('|', "\\|");
            writeln!(text, "| `{}` | {} |", line.trim_end(), row.summary).unwrap();
        }
        text.push('\n');
    }
    text
}

#[test]
fn the_documentation_lists_the_commands_of_the_table() {
    const BEGIN: &str = "<!-- From the command table. UPDATE_DOCS=1 cargo test -p kvorum-connection documentation_lists -->\n\n";
    const END: &str = "<!-- End of the commands -->";
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/commands.md");
    let text = std::fs::read_to_string(&path).unwrap();
    let (before, rest) = text.split_once(BEGIN).unwrap();
    let (tables, after) = rest.split_once(END).unwrap();
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, [before, BEGIN, &documented(), END, after].concat()).unwrap();
    } else {
        assert!(
            tables == documented(),
            "docs/reference/commands.md is not what the command table says: see the comment there"
        );
    }
}

/// Each command of Redis 8.6 and Valkey 9.1 works here, or `docs/reference/compatibility.md` says why it does not.
#[test]
fn each_command_of_others_exists_or_has_a_reason() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/compatibility.md");
    let text = std::fs::read_to_string(path).unwrap();
    let (_, section) = text.split_once("## Missing commands\n").unwrap();
    let section = section.split("\n## ").next().unwrap();
    // The first column has names in upper case, separated by commas. That of a container stands for its subcommands.
    let rows = section.lines().filter_map(|line| line.strip_prefix("| ")?.split(" | ").next());
    let missing: Vec<String> =
        rows.flat_map(|names| names.split(", ").map(|name| name.replace(' ', "|").to_lowercase())).collect();
    let exists = |name: &str| table().rows().any(|row| row.name == name);
    let mut wrong = Vec::new();
    for line in include_str!("known-commands.txt").lines() {
        let (name, _) = line.split_once('\t').unwrap();
        let container = name.split('|').next().unwrap_or(name);
        let is_listed = missing.iter().any(|other| other == name || other == container);
        if exists(name) == is_listed {
            wrong.push(line);
        }
    }
    assert!(wrong.is_empty(), "neither here nor missing, or both: {wrong:#?}");
}

/// A property of a command stands in its row, so that a new command needs no changes elsewhere.
#[test]
fn no_code_compares_the_name_of_a_command() {
    // Tables that find a function or a counter by a name, and the frozen costs of scripts.
    let allowed = ["sentinel/session.rs", "monitoring/src/metrics.rs", "replay/script.rs"];
    let mut pending: Vec<_> = [
        "keyspace",
        "cluster",
        "node",
        "resp",
        "replica",
        "config",
        "connection",
        "frontend",
        "proxy",
        "monitoring",
        "server",
    ]
    .map(|name| Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(name).join("src"))
    .into();
    let (mut files, mut found) = (0, Vec::new());
    while let Some(path) = pending.pop() {
        if path.file_stem().is_some_and(|stem| stem == "tests" || stem == "testing") {
            continue;
        }
        if path.is_dir() {
            pending.extend(std::fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        } else if !allowed.iter().any(|file| path.ends_with(file)) {
            files += 1;
            let text = std::fs::read_to_string(&path).unwrap();
            let compares = |line: &&str| {
                let patterns = [
                    "# == \"",
                    "# != \"",
                    "match #",
                    "matches!(#",
                    "contains(&#",
                    "#.ends_with",
                    "#.starts_with",
                ];
                let fields = ["command.name", "command.group"];
                fields
                    .iter()
                    .any(|field| patterns.iter().any(|pattern| line.contains(&pattern.replace('#', field))))
            };
            found.extend(text.lines().filter(compares).map(|line| format!("{}: {line}", path.display())));
        }
    }
    assert!(files > 100 && found.is_empty(), "{files} files: {found:#?}");
}
