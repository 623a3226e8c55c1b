//! Compares the command table with a real Redis, and the documentation with the table.

use super::table;
use crate::resp::{Protocol, RespSink};
use kvorum_keyspace::Command;
use kvorum_keyspace::command::{data, introspect, usage};
use kvorum_testkit::client::reply::Reply;
use kvorum_testkit::redis::oracle::Redis;
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::Path;

/// Rows from later versions of Redis and Valkey, which 7.0 does not have, or has with fewer arguments.
const NEWER: [&str; 29] = [
    "cluster|myshardid",
    "cluster|migrateslots",
    "cluster|getslotmigrations",
    "cluster|cancelslotmigrations",
    "cluster|migration",
    "cluster|slot-stats",
    "client|setinfo",
    "client|no-touch",
    "waitaof",
    "delex",
    "delifeq",
    "digest",
    "zrank",
    "zrevrank",
    "hexpire",
    "hpexpire",
    "hexpireat",
    "hpexpireat",
    "httl",
    "hpttl",
    "hexpiretime",
    "hpexpiretime",
    "hpersist",
    "hgetex",
    "hsetex",
    "hgetdel",
    "msetex",
    "xdelex",
    "xackdel",
];

/// Rows whose arguments differ on purpose: SET has options of Redis 8.4; some of Redis's rows describe a syntax that it does not have; that of
/// MIGRATE has an empty token.
const OTHER_ARGUMENTS: [&str; 5] = ["set", "config|get", "client|kill", "hscan", "migrate"];

fn rows() -> impl Iterator<Item = &'static Command> {
    let all = table().commands().iter();
    all.flat_map(|row| std::iter::once(*row).chain(row.shown_subcommands()))
        .filter(|row| !NEWER.contains(&row.name) && row.group != "timeseries")
}

/// The replies of both to `COMMAND INFO|DOCS name`, for each row.
fn both(sub: &str) -> Vec<(&'static Command, Reply, Reply)> {
    let redis = Redis::start(&[]).unwrap();
    let mut redis = redis.connect().unwrap();
    let answers = rows().map(|row| {
        let args = ["COMMAND", sub, row.name];
        let mut out = RespSink::new(Protocol::Resp2);
        introspect::command(table(), &args.map(str::as_bytes), &mut out).unwrap();
        (row, Reply::parse(out.bytes()).unwrap().unwrap().0, redis.call(&args).unwrap())
    });
    answers.collect()
}

fn array(reply: Reply) -> Vec<Reply> {
    match reply {
        Reply::Array(items) => items,
        other => panic!("no array: {other:?}"),
    }
}

/// Field `name` of a map that RESP2 shows as an array.
fn field<'a>(map: &'a Reply, name: &str) -> Option<&'a Reply> {
    let Reply::Array(items) = map else { return None };
    items.chunks(2).find(|pair| pair[0].text().as_deref() == Some(name)).map(|pair| &pair[1])
}

fn words(reply: Option<&Reply>) -> Vec<String> {
    match reply {
        Some(Reply::Array(items)) => items.iter().filter_map(Reply::text).collect(),
        _ => Vec::new(),
    }
}

#[test]
fn command_info_equals_that_of_redis() {
    let mut faults = Vec::new();
    for (row, ours, theirs) in both("INFO") {
        // Name, arity, flags, positions of the keys, categories and tips, and the key specifications without notes.
        let facts = |reply: Reply| {
            let mut facts = array(array(reply).remove(0));
            facts.truncate(9);
            let specs = array(facts.remove(8)).into_iter().map(|spec| {
                let parts = ["flags", "begin_search", "find_keys"];
                Reply::Array(parts.iter().filter_map(|part| field(&spec, part).cloned()).collect())
            });
            let specs = specs.collect();
            (Reply::Array(facts).sorted().render(), Reply::Array(specs).sorted().render())
        };
        let (ours, theirs) = (facts(ours), facts(theirs));
        if ours != theirs {
            faults.push(format!(
                "{}\nours: {}\n{}\nRedis: {}\n{}",
                row.name, ours.0, ours.1, theirs.0, theirs.1
            ));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n\n"));
}

/// The usage line that COMMAND DOCS describes.
fn described(arguments: Option<&Reply>) -> String {
    let Some(Reply::Array(arguments)) = arguments else { return String::new() };
    arguments.iter().map(one_described).collect::<Vec<_>>().join(" ")
}

fn one_described(argument: &Reply) -> String {
    let text = |name| field(argument, name).and_then(Reply::text).unwrap_or_default();
    let (kind, token, flags) = (text("type"), text("token"), words(field(argument, "flags")));
    let has = |flag: &str| flags.iter().any(|other| other == flag);
    let parts = || match field(argument, "arguments") {
        Some(Reply::Array(parts)) => parts.iter().map(one_described).collect::<Vec<_>>(),
        _ => Vec::new(),
    };
    let mut shown = match kind.as_str() {
        "pure-token" => token.clone(),
        "oneof" => format!("<{}>", parts().join(" | ")),
        "block" => parts().join(" "),
        _ => format!("{kind}{}", text("key_spec_index")),
    };
    let once =
        if token.is_empty() || kind == "pure-token" { shown.clone() } else { format!("{token} {shown}") };
    if has("multiple") {
        shown = format!("{once} [{} ...]", if has("multiple_token") { &once } else { &shown });
    } else {
        shown = once;
    }
    if has("optional") { format!("[{shown}]") } else { shown }
}

#[test]
fn usage_lines_describe_the_arguments_of_redis() {
    let mut faults = Vec::new();
    for (row, ours, theirs) in both("DOCS") {
        let facts = |reply: Reply| {
            let docs = array(reply).pop().unwrap();
            let text = |name| field(&docs, name).and_then(Reply::text).unwrap_or_default();
            let arguments = described(field(&docs, "arguments"));
            let arguments = if OTHER_ARGUMENTS.contains(&row.name) { String::new() } else { arguments };
            let flags = words(field(&docs, "doc_flags"));
            [text("group"), text("since"), text("deprecated_since"), flags.join(" "), arguments]
        };
        let (ours, theirs) = (facts(ours), facts(theirs));
        if ours != theirs {
            faults.push(format!("{}\nours:  {ours:?}\nRedis: {theirs:?}", row.name));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n\n"));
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

/// The tables of `docs/commands.md`.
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
        ("geo", "Places"),
        ("stream", "Streams"),
        ("generic", "Keys"),
        ("transactions", "Transactions"),
        ("scripting", "Scripts and functions"),
        ("pubsub", "Pub/sub"),
        ("connection", "Connections"),
        ("server", "Servers"),
        ("cluster", "The cluster"),
    ];
    for row in table().commands() {
        assert!(
            row.internal || groups.iter().any(|(group, _)| *group == row.group),
            "{} has no table",
            row.name
        );
    }
    for (group, title) in groups {
        writeln!(text, "### {title}\n\n| command | |\n|---|---|").unwrap();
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
    const BEGIN: &str =
        "<!-- From the command table. UPDATE_DOCS=1 cargo test -p kvorum documentation_lists -->\n\n";
    const END: &str = "<!-- End of the commands -->";
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/commands.md");
    let text = std::fs::read_to_string(&path).unwrap();
    let (before, rest) = text.split_once(BEGIN).unwrap();
    let (tables, after) = rest.split_once(END).unwrap();
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, [before, BEGIN, &documented(), END, after].concat()).unwrap();
    } else {
        assert!(
            tables == documented(),
            "docs/commands.md is not what the command table says: see the comment there"
        );
    }
}

/// Each command of Redis 7.0, Redis 8.2 and Valkey 9.1 works here, or `docs/compatibility.md` says why it does not.
#[test]
fn each_command_of_others_exists_or_has_a_reason() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/compatibility.md");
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
    let allowed = ["sentinel/session.rs", "monitoring/metrics.rs", "script/level_1.rs"];
    let mut pending: Vec<_> = ["keyspace", "cluster", "node", "server"]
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
