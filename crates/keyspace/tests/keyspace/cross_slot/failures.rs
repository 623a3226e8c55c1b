//! Requests that fail as a whole, and commands that do not run across slots.

use super::shards::{Shards, Words, args, eval, multi, row, words};
use kvorum_keyspace::cross_slot::refusals::is_refusal;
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

/// Runs a long request, and checks that it has no effect. Returns the error.
fn long_failure(shards: &mut Shards, request: Words) -> String {
    let dumps = |shards: &Shards| Vec::from_iter(shards.shards.iter().map(|shard| shard.keyspace.dump()));
    let before = dumps(shards);
    shards.is_long = true;
    let error = shards.reply(request);
    shards.is_long = false;
    assert!(dumps(shards) == before);
    error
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
fn a_delivery_that_the_budget_shortens_is_logged_with_its_real_count() {
    let mut shards = Shards::new();
    for _ in 0..3000 {
        shards.line("XADD b * f v");
    }
    shards.shard_of(b"b").line("XGROUP CREATE b group 0");
    let used = shards.shard_of(b"b").keyspace.used_memory();
    shards.budget = Budget { ceiling: used + 1000, room: used + 1000, ..Budget::NONE };
    let delivered = shards.reply(multi(&["XREADGROUP GROUP group c STREAMS b >"])).matches("\"v\"").count();
    assert!((1..3000).contains(&delivered), "{delivered}");
    let pending = shards.line("XPENDING b group");
    assert!(pending.starts_with(&format!("1) (integer) {delivered}\n")), "{pending}");
}

#[test]
fn what_the_coordinator_or_a_participant_cannot_reserve_changes_nothing() {
    let set = format!("SET b {}", "x".repeat(3 << 20));
    let requests = [
        multi(&["DEL b", &set]),
        words("RENAME g b"),
        words("BITOP OR b g {b}1"),
        eval("redis.call('DEL', 'b') redis.pcall('SET', 'b', string.rep('x', 3 * 2^20))"),
    ];
    let mut shards = Shards::new();
    shards.line("SET b 1");
    shards.line("SETRANGE g 3000000 x");
    shards.coordinator_bytes = Some(2 << 20);
    for request in requests.clone() {
        let error = long_failure(&mut shards, request);
        assert!(error.contains("OOM The request has changed nothing") && error.contains(ADVICE), "{error}");
    }
    shards.coordinator_bytes = None;
    shards.participant_bytes = Some(2 << 20);
    for request in [multi(&["DEL b", "GET g"]), words("RENAME g b")] {
        assert!(failure(&mut shards, request).contains("OOM The request has changed nothing"));
    }
    shards.participant_bytes = None;
    for request in requests {
        assert!(!shards.reply(request).contains("(error)"));
    }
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
    assert_eq!(shards.replies(&[endless()]), [""; 0], "it starts again as a long request");
    let error = long_failure(&mut shards, endless());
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
fn an_unsupported_command_is_named_with_its_remedy() {
    let mut shards = Shards::new();
    let lines = "FLUSHALL; TS.QUERYINDEX a=b; TS.CREATERULE a b AGGREGATION avg 1; TS.DELETERULE a b; \
        SCRIPT LOAD 1; SCRIPT FLUSH; FUNCTION FLUSH; DEBUG OBJECT a; CLUSTERSCAN 0";
    for line in lines.split("; ") {
        let request = multi(&["INCR a", line]);
        let args = args(&request);
        let refusal = cross_slot::check(row(&args), &args).unwrap_err();
        assert!(is_refusal(refusal.text()), "{line}");
        let error = shards.reply(request);
        let name = line.split(' ').next().unwrap();
        assert!(error.contains("EXECABORT") && error.contains(name), "{line}: {error}");
        assert_eq!(error.contains(ADVICE), name.ends_with("RULE"), "{line}: {error}");
    }
    assert_eq!(shards.line("EXISTS a"), "(integer) 0");

    shards.line("TS.CREATE b");
    shards.line("TS.CREATE {b}avg");
    assert!(shards.reply(multi(&["TS.CREATERULE b {b}avg AGGREGATION avg 1"])).contains("OK"));
    for line in ["RENAME b a", "COPY {b}avg a", "TS.NRANGE 2 {b}avg a - + LATEST"] {
        assert!(shards.reply(words(line)).contains(ADVICE), "{line}");
    }
}
