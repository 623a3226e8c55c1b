//! The workloads with scripts.

use super::client::{Argv, words};
use super::{Run, commands::play_golden};
use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::reply::Reply;
use kvorum_testkit::golden::Subject;
use kvorum_testkit::os::binary::workspace;
use std::fs;

fn read(path: &str) -> Result<String> {
    fs::read_to_string(workspace().join(path)).with_context(|| path.to_owned())
}

/// Scripts that end normally or fail.
pub(super) fn language(run: &mut Run) -> Result<()> {
    let clients = &mut run.clients;
    for source in read("crates/script/tests/data/scripts.txt")?.lines().filter(|line| !line.starts_with("# "))
    {
        clients.eval(source, "2 k1 k2 a1 a2")?;
    }
    clients.eval("redis.call('set', 'half', 1) redis.call('publish', 'news', 'kept') error('late')", "0")?;
    run.save()
}

pub(super) fn functions(run: &mut Run) -> Result<()> {
    let clients = &mut run.clients;
    for library in read("crates/script/tests/data/libraries.txt")?.split("----\n") {
        let loaded = clients.call("", &[words("FUNCTION LOAD REPLACE"), vec![library.into()]].concat())?;
        if !matches!(loaded, Reply::Error(_)) {
            (1..10).try_for_each(|n| clients.line(&format!("FCALL f{n} 1 k1 a1")).map(drop))?;
        }
    }
    let dump = clients.line("FUNCTION DUMP")?.bytes().context("no dump")?.to_vec();
    clients.lines(&["FUNCTION DELETE lib", "FUNCTION FLUSH"])?;
    clients.call("", &[words("FUNCTION RESTORE"), vec![dump]].concat())?;
    run.save()
}

/// A script that a limit stops after it has written, alone and in a transaction.
pub(super) fn limits(run: &mut Run) -> Result<()> {
    let clients = &mut run.clients;
    clients.configure("script-memory-limit", 1 << 20)?;
    let source = "redis.call('incr', 'calls') local t = {} for i = 1, 1e9 do t[i] = {} end";
    let reply = clients.eval(source, "0")?.render();
    ensure!(reply.contains("script-memory-limit"), "{reply}");
    clients.lines(&["MULTI", "SET before 1"])?;
    clients.eval(source, "0")?;
    clients.lines(&["SET after 1", "EXEC"])
}

/// The commands of the golden scripts as effects, and effects that are too large for one entry.
pub(super) fn effects(run: &mut Run) -> Result<()> {
    for commands in play_golden(run)? {
        run.clients.lines(&["SELECT 0", "FLUSHALL"])?;
        run.clients.eval(calls(&commands), "0")?;
    }
    run.clients.eval("redis.call('set', 'large', string.rep('0123456789', 110000))", "0")?;
    run.clients.log_reads(&["STRLEN large"])?;
    run.clients.line("DEL large")?;
    run.save()
}

/// Scripts in cluster mode, with keys of other slots and of other shards. Shard 0 of two has `b` and `c`, but not `a`.
pub(super) fn slots(run: &mut Run) -> Result<()> {
    let clients = &mut run.clients;
    for header in ["", "#!lua\n", "#!lua flags=allow-cross-slot-keys\n", "#!lua flags=no-cluster\n"] {
        for call in ["'incr', 'b'", "'incr', 'c'", "'incr', 'a'", "'mset', 'b', 1, 'c', 1", "'select', 1"] {
            clients.eval(format!("{header}return redis.call({call})"), "1 b")?;
        }
    }
    clients.lines(&[
        "RPUSH {b}list 2 1",
        "SORT {b}list BY w* STORE {b}sorted",
        "SORT {b}list STORE {b}sorted",
    ])?;
    clients.configure("zset-max-listpack-value", 10)?;
    // The leader has the replicas compared.
    clients.sleep(2000);
    run.save()
}

/// Lua that runs these commands and leaves their replies in the table `r`.
fn calls(commands: &[Argv]) -> String {
    let call = |argv: &Argv| {
        let arguments: Vec<String> = argv.iter().map(|argument| quoted(argument)).collect();
        format!("r[#r+1] = redis.pcall({})\n", arguments.join(","))
    };
    format!("local r = {{}}\n{}", commands.iter().map(call).collect::<String>())
}

fn quoted(bytes: &[u8]) -> String {
    let escaped = bytes.iter().map(|&byte| match byte {
        b' '..=b'~' if !matches!(byte, b'"' | b'\\') => char::from(byte).to_string(),
        _ => format!("\\{byte:03}"),
    });
    format!("\"{}\"", escaped.collect::<String>())
}
