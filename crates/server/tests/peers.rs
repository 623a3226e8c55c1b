//! Tests that need `redis-server` on PATH, or a target directory on a real disk.

#![allow(clippy::unwrap_used, reason = "a test may fail by panicking")]

mod support;

use kvorum_cluster::Mode;
use kvorum_testkit::client::blocking::Plain;
use kvorum_testkit::client::reply::Reply;
use kvorum_testkit::os::ports::PortBlock;
use kvorum_testkit::redis::oracle::Redis;
use kvorum_testkit::wait;
use support::{Server, connect, create};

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

/// The name of each command that Redis 7.0 has too, and the replies of both to `COMMAND INFO|DOCS name`.
async fn both(sub: &str) -> Vec<(String, Reply, Reply)> {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path(), PortBlock::take().unwrap(), |_| {}).await;
    connect(server.base_port()).await;
    let mut ours = Plain::open(("127.0.0.1", server.base_port())).unwrap();
    let redis = Redis::start(&[]).unwrap();
    let mut theirs = redis.connect().unwrap();
    let mut replies = Vec::new();
    for name in words(Some(&ours.call(&["COMMAND", "LIST"]).unwrap())) {
        if !NEWER.contains(&name.as_str()) && !name.starts_with("ts.") && !name.starts_with("kvorum") {
            let args = ["COMMAND", sub, &name];
            replies.push((name.clone(), ours.call(&args).unwrap(), theirs.call(&args).unwrap()));
        }
    }
    assert!(replies.len() > 300, "only {} commands are listed", replies.len());
    server.stop().await;
    replies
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_info_equals_that_of_redis() {
    let mut faults = Vec::new();
    for (name, ours, theirs) in both("INFO").await {
        // Name, arity, flags, positions of the keys, categories and tips, and the key specifications without notes.
        let facts = |reply: Reply| {
            let mut facts = array(array(reply).remove(0));
            facts.truncate(9);
            // WAIT has the categories of Redis 7.4, which added this one.
            if let ("wait", Reply::Array(categories)) = (name.as_str(), &mut facts[6]) {
                categories.retain(|category| category.text().as_deref() != Some("@blocking"));
            }
            let specs = array(facts.remove(8)).into_iter().map(|spec| {
                let parts = ["flags", "begin_search", "find_keys"];
                Reply::Array(parts.iter().filter_map(|part| field(&spec, part).cloned()).collect())
            });
            let specs = specs.collect();
            (Reply::Array(facts).sorted().render(), Reply::Array(specs).sorted().render())
        };
        let (ours, theirs) = (facts(ours), facts(theirs));
        if ours != theirs {
            faults.push(format!("{}\nours: {}\n{}\nRedis: {}\n{}", name, ours.0, ours.1, theirs.0, theirs.1));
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn usage_lines_describe_the_arguments_of_redis() {
    let mut faults = Vec::new();
    for (name, ours, theirs) in both("DOCS").await {
        let facts = |reply: Reply| {
            let docs = array(reply).pop().unwrap();
            let text = |name| field(&docs, name).and_then(Reply::text).unwrap_or_default();
            let arguments = described(field(&docs, "arguments"));
            let arguments = if OTHER_ARGUMENTS.contains(&name.as_str()) { String::new() } else { arguments };
            let flags = words(field(&docs, "doc_flags"));
            [text("group"), text("since"), text("deprecated_since"), flags.join(" "), arguments]
        };
        let (ours, theirs) = (facts(ours), facts(theirs));
        if ours != theirs {
            faults.push(format!("{}\nours:  {ours:?}\nRedis: {theirs:?}", name));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n\n"));
}

/// On a real disk, syncing a megabyte sometimes takes a millisecond. On tmpfs it never does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_syncs_are_reported() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let server = Server::start(dir.path(), PortBlock::take().unwrap(), |_| {}).await;
    create(&server, Mode::Standalone, 1, 1).await;
    connect(server.base_port()).await;
    let mut client = Plain::open(("127.0.0.1", server.base_port())).unwrap();
    client.call(&["CONFIG", "SET", "latency-monitor-threshold", "1"]).unwrap();
    wait::eventually("a slow sync is observed", || {
        client.call(&["SET", "k", &"x".repeat(1 << 20)]).unwrap();
        client.call(&["LATENCY", "LATEST"]).unwrap().render().contains("wal-sync")
    })
    .await;
    assert!(client.call(&["LATENCY", "DOCTOR"]).unwrap().text().unwrap().contains("WAL fsync is slow"));
    server.stop().await;
}
