//! Requests that fail as a whole, and commands that do not run across slots.

use super::shards::{Shards, Words, args, eval, multi, row, words};
use kvorum_keyspace::{Budget, Error, Halt, cross_slot};

const ADVICE: &str = "a pinned database";

/// Runs a request between two others, and checks that only the first one has an effect. Returns the error.
fn failure(shards: &mut Shards, request: Words) -> String {
    let others = |shards: &Shards| [1, 2].map(|index| shards.shards[index].keyspace.dump());
    let before = others(shards);
    shards.line("DEL a");
    let mut replies = shards.replies(&[words("INCR a"), request, words("INCR a")]);
    assert_eq!(replies.len(), 2, "{replies:?}");
    assert_eq!(shards.line("GET a"), "\"1\"");
    assert!(others(shards) == before);
    replies.remove(1)
}

#[test]
fn a_full_shard_fails_the_whole_request() {
    let mut shards = Shards::new();
    shards.line("RPUSH b x");
    shards.is_full[2] = Some(Error::OVER_MAX_MEMORY);
    assert!(failure(&mut shards, words("LMOVE b g LEFT LEFT")).starts_with("(error) OOM"));
    assert!(failure(&mut shards, words("MSETNX {b}1 1 g 1")).starts_with("(error) OOM"));
    assert!(failure(&mut shards, eval("redis.pcall('SET', 'g', 1) redis.call('DEL', 'b')")).contains("OOM"));
    assert!(
        failure(&mut shards, eval("redis.call('SET', '{b}1', 1) redis.call('SET', 'g', 1)")).contains("OOM")
    );
    assert!(failure(&mut shards, words("RENAME b g")).starts_with("(error) OOM"));
    let error = failure(&mut shards, multi(&["INCR a", "DEL b", "SET g 1"]));
    assert!(error.starts_with("(error) EXECABORT Transaction discarded because of: OOM"), "{error}");
}

#[test]
fn a_script_that_begins_by_removing_data_runs_on_a_full_shard() {
    let mut shards = Shards::new();
    let script = || eval("redis.call('DEL', 'b') return redis.call('INCR', 'g')");
    shards.is_full[2] = Some(Error::OVER_MAX_MEMORY);
    assert_eq!(shards.reply(script()), "(integer) 1");
    assert_eq!(shards.reply(words("RENAME g b")), "OK");

    shards.is_full[2] = Some(Error::new("MISCONF the disk is full"));
    assert!(failure(&mut shards, script()).contains("MISCONF"));
}

#[test]
fn a_script_goes_on_when_it_has_filled_a_shard_itself() {
    let mut shards = Shards::new();
    shards.budget = Budget { max_memory: 500_000, ..Budget::NONE };
    let script = || eval("redis.call('SETRANGE', 'g', 600000, 'x') return redis.call('INCR', '{g}1')");
    assert_eq!(shards.reply(script()), "(integer) 1");
    assert!(failure(&mut shards, script()).contains("OOM"));
}

#[test]
fn an_absolute_ttl_is_rejected_while_the_clock_is_ahead() {
    let mut shards = Shards::new();
    shards.clock_ahead_ms = Some(60_000);
    let reply = shards.reply(multi(&["SET a 1 EX 9", "SET b 1 EXAT 9000000000"]));
    assert!(reply.contains("OK") && reply.contains("clock is 60 s ahead"), "{reply}");
    assert_eq!([shards.line("EXISTS a"), shards.line("EXISTS b")], ["(integer) 1", "(integer) 0"]);
}

#[test]
fn the_budget_counts_the_slots_that_are_not_locked() {
    let mut shards = Shards::new();
    shards.line("SETRANGE {b}large 1000000 x");
    let other =
        (0..).map(|n| format!("k{n}")).find(|key| shards.shard_of(key.as_bytes()).keyspace.len(0) == 1);
    let grow = |bytes: usize| multi(&[&format!("SETRANGE {} {bytes} x", other.as_ref().unwrap())]);
    shards.budget = Budget { ceiling: 1_500_000, room: 1_500_000, ..Budget::NONE };
    assert!(failure(&mut shards, grow(600_000)).contains("server-memory"));
    assert!(shards.reply(grow(300_000)).contains("300001"));
}

#[test]
fn a_delivery_that_the_budget_would_shorten_fails() {
    let mut shards = Shards::new();
    for _ in 0..3000 {
        shards.line("XADD b * f v");
    }
    shards.shard_of(b"b").line("XGROUP CREATE b group 0");
    let used = shards.shard_of(b"b").keyspace.used_memory();
    shards.budget = Budget { ceiling: used + 1000, room: used + 1000, ..Budget::NONE };
    assert!(failure(&mut shards, multi(&["XREADGROUP GROUP group c STREAMS b >"])).contains("OOM"));
}

#[test]
fn writes_and_reads_have_size_limits() {
    let mut shards = Shards::new();
    let set = format!("SET b {}", "x".repeat(1 << 20));
    let one_write = multi(&["SET g 1", &format!("SET b {}", "x".repeat(7 << 20))]);
    for request in [multi(&[set.as_str(); 7]), one_write] {
        let error = failure(&mut shards, request);
        assert!(error.contains("EXECABORT") && error.contains("6 MiB") && error.contains(ADVICE), "{error}");
    }
    shards.line("SETRANGE b 10000000 x");
    shards.line("SETRANGE g 17000000 x");
    assert!(failure(&mut shards, words("RENAME b a")).contains("write at most 6 MiB"));
    assert!(failure(&mut shards, multi(&["DEL b", "GET g"])).contains("16 MiB"));
    assert!(failure(&mut shards, words("BITOP OR a b g")).contains("16 MiB"));

    // The limit of an epoch fails only its first request.
    let reads = multi(&["GET b"; 7]);
    assert_eq!(shards.replies(&[words("EXISTS b"), reads.clone()]), ["(integer) 1"]);
    assert!(shards.reply(reads).contains("48 MiB"));
}

#[test]
fn a_script_keeps_its_writes_after_an_error_but_not_after_a_halt() {
    let mut shards = Shards::new();
    assert!(
        shards
            .reply(eval("redis.call('INCR', 'b') return redis.error_reply('OOM mine')"))
            .contains("OOM mine")
    );
    assert!(shards.reply(eval("redis.call('INCR', 'b') error('mine')")).contains("mine"));
    assert_eq!(shards.line("GET b"), "\"2\"");

    let endless = || eval("while true do redis.pcall('INCR', 'b') end");
    shards.halt = Some(Halt::Time);
    let error = failure(&mut shards, endless());
    assert!(error.contains("cross-slot-script-limit-ms") && error.contains(ADVICE), "{error}");
    shards.halt = Some(Halt::Killed);
    assert!(failure(&mut shards, endless()).contains("killed"));
    shards.halt = Some(Halt::Deposed);
    assert_eq!(shards.replies(&[endless()]), [""; 0]);
    assert_eq!(shards.line("GET b"), "\"2\"");
}

#[test]
fn an_interruption_keeps_the_completed_requests() {
    let mut shards = Shards::new();
    shards.max_rounds = Some(3);
    let endless = eval("while true do redis.pcall('INCR', 'b') end");
    assert_eq!(shards.replies(&[words("INCR a"), endless]), ["(integer) 1"]);
    assert_eq!(shards.line("EXISTS b"), "(integer) 0");
}

#[test]
fn unsupported_commands_get_one_error() {
    let mut shards = Shards::new();
    let lines = "KEYS *; SCAN 0; DBSIZE; RANDOMKEY; FLUSHDB; FLUSHALL; TS.QUERYINDEX a=b; SORT a BY w*; \
        SORT a GET {a}* STORE b; TS.CREATERULE a b AGGREGATION avg 1; TS.DELETERULE a b; SCRIPT LOAD 1; \
        SCRIPT FLUSH; FUNCTION FLUSH; DEBUG OBJECT a; CLUSTERSCAN 0";
    for line in lines.split("; ") {
        let request = multi(&["INCR a", line]);
        let args = args(&request);
        assert_eq!(cross_slot::check(row(&args), &args), Err(cross_slot::UNSUPPORTED), "{line}");
        let error = shards.reply(request);
        assert!(error.contains("EXECABORT") && error.contains(ADVICE), "{line}: {error}");
    }
    assert_eq!(shards.line("EXISTS a"), "(integer) 0");
    assert!(shards.reply(eval("return redis.pcall('KEYS', '*')")).contains(ADVICE));

    shards.line("TS.CREATE b");
    shards.line("TS.CREATE {b}avg");
    assert!(shards.reply(multi(&["TS.CREATERULE b {b}avg AGGREGATION avg 1"])).contains("OK"));
    for line in ["RENAME b a", "COPY {b}avg a", "TS.NRANGE 2 {b}avg a - + LATEST"] {
        assert!(shards.reply(words(line)).contains(ADVICE), "{line}");
    }
}
