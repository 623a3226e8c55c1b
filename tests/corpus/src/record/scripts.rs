//! The workloads with scripts.

use super::client::{Argv, Clients, words};
use super::{Run, commands::play_golden};
use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::reply::Reply;
use kvorum_testkit::golden::Subject;
use kvorum_testkit::os::binary::workspace;
use std::fs;

/// Small limits, so that the replay of a stopped script is short.
const WORK_LIMIT: u64 = 150_000;
const MEMORY_LIMIT: u64 = 1 << 20;

/// Expressions or commands whose cost is found together.
const MEASURED_TOGETHER: usize = 40;

fn read(path: &str) -> Result<String> {
    fs::read_to_string(workspace().join(path)).with_context(|| path.to_owned())
}

/// The expressions with which the interpreter is tested.
fn expressions() -> Result<Vec<String>> {
    let text = read("crates/script/tests/data/expressions.txt")?;
    Ok(text.lines().filter_map(|line| line.strip_prefix("> ")).map(str::to_owned).collect())
}

/// Scripts that end normally or fail, and what a script can see of the program.
pub(super) fn language(run: &mut Run) -> Result<()> {
    let clients = &mut run.clients;
    for source in read("crates/script/tests/data/scripts.txt")?.lines().filter(|line| !line.starts_with("# "))
    {
        clients.eval(source, "2 k1 k2 a1 a2")?;
    }
    for source in expressions()? {
        let as_texts = "for i = 1, #r do if type(r[i]) ~= 'table' and type(r[i]) ~= 'function' then r[i] = tostring(r[i]) end end";
        clients.eval(format!("local r = {{pcall(function() {source} end)}} {as_texts} return r"), "0")?;
    }
    clients.eval("return {redis.REDIS_VERSION, redis.REDIS_VERSION_NUM, redis.call('time')}", "0")?;
    clients.eval("redis.call('set', 'half', 1) redis.call('publish', 'news', 'kept') error('late')", "0")?;
    // A command that a later version adds must stay unknown at this level.
    let known = read("crates/server/src/command/known-commands.txt")?;
    let names =
        known.lines().filter_map(|line| line.split('\t').next()).chain(["ts.add", "ts.range", "once"]);
    let names: Vec<Argv> = names.map(|name| words(&name.replace('|', " "))).collect();
    for names in names.chunks(MEASURED_TOGETHER) {
        clients.eval(format!("{} return r", calls(names)), "0")?;
    }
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

/// Scripts that have written, and are then stopped by a limit.
pub(super) fn limits(run: &mut Run) -> Result<()> {
    let clients = &mut run.clients;
    clients.configure("script-memory-limit", MEMORY_LIMIT)?;
    let writes =
        "redis.call('incr', 'calls') redis.call('del', 'kept') redis.call('publish', 'news', 'lost')";
    clients.line("SET kept 1")?;
    (1..=5).try_for_each(|n| clients.line(&format!("SETRANGE big{n} 1000000 x")).map(drop))?;
    for (limit, source) in [
        ("script-memory-limit", "local t = {} for i = 1, 1e9 do t[i] = {} end"),
        // The old values that are kept for a take-back, and the messages, have limits, too.
        ("script-work-limit", "for i = 1, 5 do redis.call('append', 'big' .. i, 'x') end"),
        (
            "script-work-limit",
            "local m = string.rep('m', 100000) for i = 1, 100 do redis.call('publish', 'news', m) end",
        ),
    ] {
        let reply = clients.eval(format!("{writes} {source}"), "0")?;
        ensure!(is_stopped(&reply) && reply.render().contains(limit), "{source}: {}", reply.render());
    }
    clients.line("DEL big1 big2 big3 big4 big5")?;
    let filled = "local t = {} for i = 1, 300 do t[i] = {i, 'k' .. i, function() return i end} end";
    boundary(
        clients,
        &format!("{filled} string.rep('x', ARGV[1]) return collectgarbage('count')"),
        MEMORY_LIMIT,
    )?;
    clients.configure("script-work-limit", WORK_LIMIT)?;
    let mut runaways: Vec<_> = fs::read_dir(workspace().join("crates/script/tests/data/runaway"))?
        .map(|file| Ok(file?.path()))
        .collect::<Result<_>>()?;
    runaways.sort();
    for path in runaways {
        clients.eval([writes.as_bytes(), b" ", &fs::read(path)?].concat(), "0")?;
    }
    clients.lines(&["MULTI", "SET before 1"])?;
    clients.eval(format!("{writes} while true do end"), "0")?;
    clients.lines(&["SET after 1", "EXEC"])?;
    run.save()
}

/// The exact work of all commands and expressions: each group is followed by the longest loop that the limit allows.
pub(super) fn costs(run: &mut Run) -> Result<()> {
    let spend_rest = "for i = 1, ARGV[1] do end";
    for commands in play_golden(run)? {
        let source = format!(
            "redis.call('flushall') {} {spend_rest} if ARGV[1] == '0' then return r end",
            calls(&commands)
        );
        boundary(&mut run.clients, &source, WORK_LIMIT)?;
    }
    for expressions in expressions()?.chunks(MEASURED_TOGETHER / 4) {
        let run_each =
            expressions.iter().map(|source| format!("pcall(loadstring({}))\n", quoted(source.as_bytes())));
        boundary(&mut run.clients, &format!("{} {spend_rest}", run_each.collect::<String>()), WORK_LIMIT)?;
    }
    Ok(())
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

/// Finds the largest argument with which a script is not stopped. The log then has calls on both sides of it.
fn boundary(clients: &mut Clients, source: &str, too_much: u64) -> Result<()> {
    let sha = clients.call("", &[words("SCRIPT LOAD"), vec![source.into()]].concat())?;
    let Reply::Bulk(sha) = sha else { anyhow::bail!("{}", sha.render()) };
    let mut fits = |argument: u64| {
        clients.line(&format!("EVALSHA {} 0 {argument}", sha.escape_ascii())).map(|reply| !is_stopped(&reply))
    };
    let (mut low, mut high) = (0, if fits(0)? { too_much } else { 0 });
    while high - low > 1 {
        let middle = low.midpoint(high);
        *(if fits(middle)? { &mut low } else { &mut high }) = middle;
    }
    Ok(())
}

fn is_stopped(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(text) if text.starts_with(b"ERR The script was stopped"))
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
