//! The workloads without scripts.

use super::Run;
use super::client::{Argv, words};
use anyhow::{Result, ensure};
use kvorum_testkit::client::reply::Reply;
use kvorum_testkit::differential::Commands;
use kvorum_testkit::golden::{Script, Subject};
use kvorum_testkit::os::binary::workspace;
use kvorum_testkit::random::Random;

const KEYS: &[&[u8]] = &[b"a", b"b", b"c", b"d", b"e", b"f"];

/// Plays each golden script of the keyspace on empty databases, and returns its commands.
pub(super) fn play_golden(run: &mut Run) -> Result<Vec<Vec<Argv>>> {
    let scripts = Script::all(&workspace().join("crates/keyspace/tests/scripts"))?;
    let play = |script: &Script| {
        run.clients.lines(&["SELECT 0", "FLUSHALL"])?;
        run.clients.sent.clear();
        // Whether the replies are right is no question here.
        script.play(&mut run.clients, false);
        Ok(std::mem::take(&mut run.clients.sent))
    };
    scripts.iter().map(play).collect()
}

/// The golden scripts, which have every command with its options and errors.
pub(super) fn golden(run: &mut Run) -> Result<()> {
    play_golden(run)?;
    run.clients.lines(&["SELECT 0", "SCRIPT FLUSH", "FUNCTION FLUSH"])?;
    run.save()
}

/// Random commands. Every second group is a transaction, so that the log has reads, too.
pub(super) fn random(run: &mut Run) -> Result<()> {
    let sources = [
        Commands::new(Random::new(1), &[]),
        Commands::on_collections(Random::new(2), KEYS),
        Commands::on_deadlines(Random::new(3), KEYS),
    ];
    for mut source in sources {
        run.clients.line("FLUSHALL")?;
        for group in 0..100 {
            let is_on_data = |argv: &Argv| kvorum_keyspace::lookup(&argv[0]).is_some();
            let mut commands: Vec<Argv> =
                std::iter::repeat_with(|| source.command()).filter(is_on_data).take(12).collect();
            if group % 2 == 1 {
                commands =
                    [vec![words("MULTI"), words("INCR groups")], commands, vec![words("EXEC")]].concat();
            }
            run.clients.pipeline(&commands)?;
        }
        run.save()?;
    }
    Ok(())
}

pub(super) fn transactions(run: &mut Run) -> Result<()> {
    let clients = &mut run.clients;
    clients.lines(&["FLUSHALL", "SET a 1", "MULTI", "INCR a", "LPUSH a x", "PING", "SELECT 3", "SET a 5"])?;
    clients.lines(&["PUBLISH news hello", "BLPOP none 0", "GET a", "EXEC", "SELECT 0"])?;
    let changes: [&[&str]; 7] = [
        &[],
        &["SET a 7"],
        &["SET absent 1"],
        &["SET absent 1", "DEL absent"],
        &["PEXPIRE a 1"],
        &["SWAPDB 0 3"],
        &["FLUSHALL"],
    ];
    for lines in changes {
        clients.lines(&["SET a 1", "DEL absent", "WATCH a absent"])?;
        lines.iter().try_for_each(|line| clients.call("other", &words(line)).map(drop))?;
        clients.sleep(5);
        clients.lines(&["MULTI", "SET guarded 1", "EXEC"])?;
    }
    Ok(())
}

/// Collections on both sides of the limits of small ones, a write in chunks, and writes above `maxmemory`.
pub(super) fn limits(run: &mut Run) -> Result<()> {
    let clients = &mut run.clients;
    let fill = |name: &str, count: usize, element: &dyn Fn(usize) -> String| {
        let elements: Vec<String> = (0..count).map(element).collect();
        words(&format!("{name} {} {}", format_args!("{name}:{count}"), elements.join(" ")))
    };
    for counts in [[100, 700], [4, 5]] {
        for count in counts {
            clients.pipeline(&[
                fill("HSET", count, &|n| format!("field{n} {n}")),
                fill("SADD", count, &|n| n.to_string()),
                fill("ZADD", count, &|n| format!("{}.5 member{n}", n % 50)),
                fill("RPUSH", count, &|n| format!("{}", n * 977)),
                fill("PFADD", 5 * count, &|n| n.to_string()),
            ])?;
            for line in ["SPOP SADD:# 3", "ZPOPMIN ZADD:# 2", "LREM RPUSH:# 1 977", "HDEL HSET:# field1"] {
                clients.line(&line.replace('#', &count.to_string()))?;
            }
        }
        for name in ["hash-max-listpack-entries", "set-max-intset-entries", "zset-max-listpack-entries"] {
            clients.configure(name, 4)?;
        }
    }
    clients.call("", &[b"SET".to_vec(), b"large".to_vec(), b"0123456789".repeat(110_000)])?;
    clients.configure("maxmemory", 1000)?;
    ensure!(matches!(clients.line("SET more 1")?, Reply::Error(_)), "maxmemory does not count");
    clients.lines(&["MULTI", "SET more 1", "EXEC", "MULTI", "HDEL HSET:5 field0", "EXEC"])?;
    for source in [
        "return redis.call('set', 'more', 1)",
        "redis.call('del', 'more') return redis.call('set', 'more', 1)",
        "#!lua\nreturn 1",
        "#!lua flags=allow-oom\nreturn redis.call('set', 'more', 2)",
    ] {
        clients.eval(source, "0")?;
    }
    clients.line("DEL large")?;
    clients.configure("maxmemory", 0)?;
    run.save()
}

/// Keys and fields that a tick removes, and those that a write finds expired.
pub(super) fn expiry(run: &mut Run) -> Result<()> {
    let clients = &mut run.clients;
    clients.line("FLUSHALL")?;
    for active in [1, 0] {
        clients.line(&format!("DEBUG SET-ACTIVE-EXPIRE {active}"))?;
        clients.pipeline(
            &(0..60).map(|n| words(&format!("SET key{n} v PX {}", 20 + 5 * n))).collect::<Vec<_>>(),
        )?;
        clients.lines(&[
            "HSET h a 1 b 2 c 3",
            "HPEXPIRE h 50 FIELDS 2 a b",
            "HSETEX gone PX 60 FIELDS 1 a 1",
        ])?;
        clients.sleep(200);
        clients.lines(&[
            "APPEND key1 x",
            "INCR key2",
            "DEL key3 key59",
            "HINCRBY h a 1",
            "HSETNX gone a 2",
        ])?;
    }
    clients.line("SET kept v EX 100000")?;
    run.save()?;
    run.clients.line("DEBUG SET-ACTIVE-EXPIRE 1")?;
    run.clients.sleep(700);
    Ok(())
}

/// Clients that wait: served, timed out, gone, in a snapshot, and forgotten by a new leader.
pub(super) async fn waiting(run: &mut Run) -> Result<()> {
    run.clients.lines(&["FLUSHALL", "XGROUP CREATE s g $ MKSTREAM"])?;
    let waits = [
        "BLPOP l1 l2 0",
        "BRPOP l2 0",
        "BLMOVE l2 l3 LEFT RIGHT 0",
        "BRPOPLPUSH l3 l4 0",
        "BLMPOP 0 2 l5 l4 LEFT COUNT 2",
        "BZPOPMIN z 0",
        "BZPOPMAX z 0",
        "BZMPOP 0 1 z MIN COUNT 2",
        "XREAD BLOCK 0 STREAMS s $",
        "XREADGROUP GROUP g alice BLOCK 0 STREAMS s >",
    ];
    waits.iter().try_for_each(|line| run.clients.wait(line, line))?;
    run.save()?;
    let clients = &mut run.clients;
    clients.lines(&["RPUSH l2 a b c", "MULTI", "ZADD z 1 a 2 b 3 c 4 d 5 e", "EXEC"])?;
    clients.eval("return redis.call('xadd', 's', '*', 'f', 'v')", "0")?;
    waits.iter().try_for_each(|line| clients.receive(line).map(drop))?;
    clients.wait("group", "XREADGROUP GROUP g bob BLOCK 0 STREAMS s >")?;
    clients.line("DEL s")?;
    clients.receive("group")?;
    clients.line("BLPOP none 0.2")?;
    clients.wait("gone", "BLPOP left 0")?;
    clients.disconnect();
    clients.sleep(700);
    clients.wait("forgotten", "BLPOP left 0")?;
    run.restart().await?;
    run.clients.lines(&["RPUSH left a"])
}
