//! Tests that need Redis 8.6, or a target directory on a real disk.

#![allow(clippy::unwrap_used, reason = "a test may fail by panicking")]

mod support;

use kvorum_cluster::Mode;
use kvorum_testkit::client::blocking::Plain;
use kvorum_testkit::client::reply::Reply;
use kvorum_testkit::os::ports::PortBlock;
use kvorum_testkit::redis::oracle::Redis;
use kvorum_testkit::wait;
use std::collections::BTreeSet;
use support::{Server, connect, create};

/// Commands of Valkey, which Redis does not have.
const VALKEY: [&str; 5] = [
    "cluster|migrateslots",
    "cluster|getslotmigrations",
    "cluster|cancelslotmigrations",
    "clusterscan",
    "delifeq",
];

/// The commands of Redis's replication, which are out of scope like its vector sets.
const REPLICATION: [&str; 3] = ["psync", "cluster|syncslots", "trimslots"];

/// Rows whose arguments differ on purpose. Redis calls a digest an integer, and MIGRATE has an empty token.
/// It also marks the required argument of CLUSTER MIGRATION STATUS as optional.
const OTHER_ARGUMENTS: [&str; 4] = ["cluster|migration", "set", "delex", "migrate"];

/// Runs `compare` with connections to a new server and to Redis.
async fn with_both<T>(compare: impl FnOnce(&mut Plain, &mut Plain) -> T) -> T {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path(), PortBlock::take().unwrap(), |_| {}).await;
    connect(server.base_port()).await;
    let mut ours = Plain::open(("127.0.0.1", server.base_port())).unwrap();
    let redis = Redis::reference(&[]).unwrap();
    let result = compare(&mut ours, &mut redis.connect().unwrap());
    server.stop().await;
    result
}

/// The name of each core command, and the replies of both servers to `COMMAND INFO|DOCS name`.
async fn both(sub: &str) -> Vec<(String, Reply, Reply)> {
    with_both(|ours, theirs| {
        let mut own = core_commands(ours, &["timeseries", "ReJSON", "bf"]);
        own.retain(|name| !VALKEY.contains(&name.as_str()) && !name.starts_with("kvorum"));
        assert!(own.remove("restore-chunks"), "the import of a backup sends this internal command");
        let mut names = core_commands(theirs, &["vectorset"]);
        names.retain(|name| !REPLICATION.contains(&name.as_str()));
        assert!(names.len() > 300, "only {} commands are listed", names.len());
        assert!(own == names, "on one server only: {:?}", &own ^ &names);
        let describe = |name: String| {
            let args = ["COMMAND", sub, &name];
            (name.clone(), ours.call(&args).unwrap(), theirs.call(&args).unwrap())
        };
        names.into_iter().map(describe).collect()
    })
    .await
}

fn core_commands(server: &mut Plain, modules: &[&str]) -> BTreeSet<String> {
    let mut of_module = Vec::new();
    for module in modules {
        of_module
            .extend(words(Some(&server.call(&["COMMAND", "LIST", "FILTERBY", "MODULE", module]).unwrap())));
    }
    let all = words(Some(&server.call(&["COMMAND", "LIST"]).unwrap()));
    all.into_iter().filter(|name| !of_module.contains(name)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_and_memory_stats_include_those_of_redis() {
    with_both(|ours, theirs| {
        for command in [&["CONFIG", "GET", "*"][..], &["MEMORY", "STATS"]] {
            let own = ours.call(command).unwrap();
            let expected = array(theirs.call(command).unwrap());
            let mut missing: Vec<String> = expected.iter().step_by(2).filter_map(Reply::text).collect();
            missing.retain(|name| field(&own, name).is_none() && !name.starts_with("vset-"));
            assert!(missing.is_empty(), "{command:?} lacks {missing:?}");
        }
    })
    .await;
}

#[test]
fn the_recorded_debugger_sessions_are_those_of_redis() {
    let redis = Redis::reference(&[]).unwrap();
    support::debugger::replay_sessions(redis.port());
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
        // Name, arity, flags, positions of the keys, categories and tips, and the key specifications. Notes differ in wording.
        let facts = |reply: Reply| {
            let mut facts = array(array(reply).remove(0));
            facts.truncate(9);
            let specs = array(facts.remove(8)).into_iter().map(|spec| {
                let parts = ["flags", "begin_search", "find_keys"];
                let has_notes = Reply::Int(field(&spec, "notes").is_some().into());
                Reply::Array(
                    parts.iter().filter_map(|part| field(&spec, part).cloned()).chain([has_notes]).collect(),
                )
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

/// The tokens and versions of the arguments that have a version, at any depth.
fn argument_versions(docs: &Reply) -> Vec<[Option<String>; 3]> {
    let mut found = Vec::new();
    for argument in field(docs, "arguments").cloned().map(array).unwrap_or_default() {
        found.push(["token", "since", "deprecated_since"].map(|name| field(&argument, name)?.text()));
        found.extend(argument_versions(&argument));
    }
    found.retain(|[_, since, deprecated]| since.is_some() || deprecated.is_some());
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_docs_have_the_fields_and_versions_of_redis() {
    let mut faults = Vec::new();
    for (name, ours, theirs) in both("DOCS").await {
        let [ours, theirs] = [ours, theirs].map(|reply| {
            let docs = array(reply).pop().unwrap();
            let history = field(&docs, "history").cloned().map(array).unwrap_or_default();
            let versions = Vec::from_iter(history.into_iter().map(|change| array(change)[0].text()));
            let arguments = argument_versions(&docs);
            (Vec::from_iter(array(docs).iter().step_by(2).filter_map(Reply::text)), versions, arguments)
        });
        if ours != theirs {
            faults.push(format!("{name}\nours:  {ours:?}\nRedis: {theirs:?}"));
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
