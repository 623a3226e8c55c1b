//! Seeded tests with migrations, stale routes, rejected batches and reply prefixes.

use super::*;
use kvorum_resp::Protocol;

const ORDERS: [Order; 3] = [Order::Signals, Order::Strict, Order::Slot];

fn hostile(seed: u64) -> Client {
    let mut client = Client::new(Mode::Cluster, seed);
    client.options.order = ORDERS[seed as usize % 3];
    client.world().set_level(4 + seed as u16 / 3 % 2);
    client.world().is_hostile = true;
    client
}

fn random_command(model: &Model) -> String {
    let [a, b, c] = [(); 3].map(|()| format!("k{}", model.below(16)));
    let n = model.below(100);
    let library = format!("#!lua~name=l\nredis.register_function('f',function()~return~{n}~end)");
    match model.below(34) {
        0..4 => format!("INCR {a}"),
        4..6 => format!("GET {a}"),
        6..8 => format!("RPUSH {{{a}}}list {n}"),
        8 => format!("LPOP {{{a}}}list"),
        9..12 => format!("MGET {a} {b} {{{a}}}list {c} {a}"),
        12..14 => format!("MSET {a} 1 {b} 2 {c} 3 {a} {n}"),
        14 => format!("MSET {a} 1 {b}"),
        15 => format!("MSETEX 2 {a} 1 {b} {n} {}", ["EX 100", "EX 0", "KEEPTTL", "WRONG"][n % 4]),
        16..20 => format!("{} {a} {b} {a} {c}", ["DEL", "UNLINK", "EXISTS", "TOUCH"][n % 4]),
        20 => format!("TTL {a}"),
        21 => format!("INCR {a}; +kept; RPUSH {{{a}}}list {n}"),
        22 => "DBSIZE".to_owned(),
        23 => "KEYS *".to_owned(),
        24 => ["FLUSHALL", "FLUSHDB ASYNC", "FLUSHDB WRONG", "SCAN x", "SCAN 0 COUNT 0"][n % 5].to_owned(),
        25 => format!("{} {SCRIPT} 1 {a}", ["EVAL", "EVAL_RO"][n % 2]),
        26..28 => format!("EVALSHA {SHA} 1 {a}"),
        28 => format!("GET {a}; EVALSHA_RO {SHA} 1 {a}"),
        29 => format!("SCRIPT EXISTS none {SHA}"),
        30 if n < 25 => format!("SCRIPT LOAD {SCRIPT}"),
        30 => "SCRIPT FLUSH".to_owned(),
        31 if n < 30 => "FUNCTION DELETE l".to_owned(),
        31 => format!("FUNCTION LOAD {}{library}", ["", "REPLACE "][n % 2]),
        _ => format!("FCALL f 1 {a}"),
    }
}

fn sorted(reply: &str) -> Vec<&str> {
    let mut words: Vec<&str> = reply.split(' ').collect();
    words.sort_unstable();
    words
}

#[test]
fn several_shards_reply_like_one_server() {
    for seed in 0..12 {
        let mut client = hostile(seed);
        let mut oracle = Client::new(Mode::Standalone, 0);
        client.options.batch.protocol = [Protocol::Resp2, Protocol::Resp3][seed as usize % 2];
        oracle.options = client.options.clone();
        for _ in 0..10 {
            let mut lines: Vec<String> =
                (0..=client.model.below(40)).map(|_| random_command(&client.model)).collect();
            // A later EVAL on another shard may pass an EVALSHA, which then finds the script.
            lines.sort_by_key(|line| !(line.starts_with("EVAL") && line.contains(SCRIPT)));
            let replies = client.pipeline(&lines);
            assert_eq!(replies.len(), lines.len(), "seed {seed}");
            for (line, reply) in lines.iter().zip(replies) {
                let expected = oracle.call(line);
                let is_same = reply == expected || line == "KEYS *" && sorted(&reply) == sorted(&expected);
                assert!(is_same, "seed {seed}, {line}: {reply} instead of {expected}");
            }
        }
    }
}

#[test]
fn at_level_4_a_signal_runs_after_all_earlier_commands() {
    for seed in 0..6 {
        let mut client = hostile(seed);
        client.world().set_level(4);
        let line =
            |n: usize| format!("{}{} {n}", ["SET a", "SET b", "LPUSH c"][n % 3], client.model.below(30));
        let lines: Vec<String> = (0..90).map(line).collect();
        client.pipeline(&lines);
        let number =
            |command: crate::BatchCommand<'_>| String::from_utf8_lossy(command.args()[2]).parse().unwrap();
        let ran: Vec<usize> = client.world().log.iter().flat_map(ShardBatch::iter).map(number).collect();
        assert_eq!(ran.len(), lines.len());
        let passes = |at: &usize| ran[*at..].iter().any(|later| *later < ran[*at]);
        let a_signal_passes = (0..ran.len()).filter(passes).any(|at| ran[at] % 3 == 2);
        assert_eq!(a_signal_passes, client.options.order == Order::Slot, "seed {seed}");
        assert_eq!(ran.is_sorted(), client.options.order == Order::Strict, "seed {seed}");
    }
}

#[test]
fn scan_returns_each_key_once() {
    for seed in 0..4 {
        let mut client = hostile(seed);
        let keys: Vec<String> = (100..400).map(|n| format!("k{n}")).collect();
        assert_eq!(client.call(&format!("MSET {} v", keys.join(" v "))), "+OK");
        let mut cursor = "0".to_owned();
        let mut found = Vec::new();
        while found.is_empty() || cursor != "0" {
            let page = client.call(&format!("SCAN {cursor} COUNT 3"));
            cursor = page.split(' ').nth(2).unwrap().to_owned();
            found.extend(page.split(' ').filter(|word| word.starts_with('k')).map(str::to_owned));
        }
        found.sort();
        assert_eq!(found, keys, "seed {seed}");
    }
}

#[test]
fn a_concurrent_fetch_does_not_outlive_script_flush() {
    for seed in 0..300 {
        let mut flusher = Client::new(Mode::Cluster, seed);
        let mut caller = Client::of(flusher.model.clone());
        flusher.call(&format!("EVAL {SCRIPT} 1 a"));
        caller.push(&format!("EVALSHA {SHA} 1 b"));
        flusher.push("SCRIPT FLUSH");
        for step in 0..200 {
            // Some seeds stall the fetch until the flush has finished.
            if step < seed % 8 || seed % 3 == 0 || flusher.rounds.is_empty() {
                caller.poll();
            }
            if step >= seed % 7 {
                flusher.poll();
            }
            flusher.world().step();
        }
        assert_eq!(flusher.replies(), ["+OK"]);
        assert_eq!(flusher.call(&format!("SCRIPT EXISTS {SHA}")), "*1 :0", "seed {seed}");
    }
}
