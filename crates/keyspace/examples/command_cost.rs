//! Prints what commands and large collections cost without a server: `cargo run --release -p kvorum-keyspace --example command_cost`.
//!
//! The first argument runs only the commands whose lines contain it, the second one is the size of the large collections. A profiler then
//! shows the cost of one command:
//! `valgrind --tool=callgrind --toggle-collect='*::measure' target/release/examples/command_cost ZINCRBY 100000`.
//! There are 300 rounds, each with a thousandth as many commands as the collections have elements.

#![allow(clippy::print_stdout, clippy::expect_used, reason = "a program for developers")]
#![allow(clippy::disallowed_types, clippy::disallowed_methods, reason = "it measures time")]

use kvorum_keyspace::{Args, Keyspace, NullSink, Run, Settings, SplitMix64, lookup};
use std::time::Instant;

#[global_allocator]
static ALLOCATOR: kvorum_allocator::Allocator = kvorum_allocator::Allocator;

const NOW_MS: u64 = 1_700_000_000_000;
const ROUNDS: usize = 300;
const LIBRARY: &[u8] = b"#!lua name=example
redis.register_function('store', function(keys, args) return redis.call('set', keys[1], args[1]) end)";
const SET: &str = "return redis.call('set', KEYS[1], ARGV[1])";
const INCR: &str = "return redis.call('incr', KEYS[1])";
const NOTHING: &str = "return 1";

/// The large collections. `@` stands for a number of twelve digits, `middle` for the index in the middle.
const LARGE: [&str; 5] =
    ["HSET hash @ xxx", "RPUSH list @", "SADD set @", "ZADD zset 0 @", "XADD stream * field xxx"];

/// The commands, in the order in which they run.
const LINES: [&str; 29] = [
    "SET key:@ xxx",
    "EVALSHA set 1 key:@ xxx",
    "FCALL store 1 key:@ xxx",
    "INCR n:@",
    "EVALSHA incr 1 n:@",
    "GET key:@",
    "EVALSHA nothing 1 key:@",
    "HGET hash @",
    "HSET hash @ yyy",
    "HRANDFIELD hash",
    "LINDEX list middle",
    "LSET list middle yyy",
    "LPUSH list yyy",
    "LPOP list",
    "RPUSH list yyy",
    "RPOP list",
    "SISMEMBER set @",
    "SADD set @",
    "SADD set new:@",
    "SPOP set",
    "ZSCORE zset @",
    "ZRANK zset @",
    "ZINCRBY zset 1 @",
    "ZRANGE zset middle middle",
    "ZADD zset 0 new:@",
    "ZPOPMIN zset",
    "XADD stream * field xxx",
    "XRANGE stream - + COUNT 1",
    "XDEL stream 1-1",
];

fn main() {
    let mut keyspace = Keyspace::new(Settings { databases: 16, hash_seed: [7; 16] });
    run(&mut keyspace, &[b"function", b"load", LIBRARY]);
    let sha = [("set", SET), ("incr", INCR), ("nothing", NOTHING)].map(|(name, source)| {
        run(&mut keyspace, &[b"script", b"load", source.as_bytes()]);
        let sha = sha1::Digest::finalize(<sha1::Sha1 as sha1::Digest>::new_with_prefix(source));
        (name, hex::encode(sha))
    });
    let mut options = std::env::args().skip(1);
    let only = options.next().unwrap_or_default();
    let elements = options.next().map_or(1_000_000, |number| number.parse().expect("a number"));
    let middle = (elements / 2).to_string();
    let lines: Vec<(&str, Vec<&str>)> = LINES
        .into_iter()
        .filter(|line| line.contains(&only))
        .map(|line| {
            let mut words: Vec<&str> = line.split(' ').collect();
            if let Some((_, sha)) = sha.iter().find(|(name, _)| words[0] == "EVALSHA" && words[1] == *name) {
                words[1] = sha;
            }
            words.iter_mut().filter(|word| **word == "middle").for_each(|word| *word = &middle);
            (line, words)
        })
        .collect();
    for line in LARGE {
        let words: Vec<&str> = line.split(' ').collect();
        if lines.iter().any(|(_, used)| used[1] == words[1]) {
            let before = resident_bytes();
            for number in 0..elements {
                run(&mut keyspace, &request(&words, number).iter().map(String::as_bytes).collect::<Vec<_>>());
            }
            let grown = resident_bytes().saturating_sub(before) as f64 / elements as f64;
            println!("{line:30} {grown:>10.1} bytes");
        }
    }
    let mut random = SplitMix64::new(1);
    let mut times = vec![f64::INFINITY; lines.len()];
    for _ in 0..ROUNDS {
        // The best round is the one that nothing disturbed.
        for (best, (_, words)) in times.iter_mut().zip(&lines) {
            let requests: Vec<Vec<String>> =
                (0..elements / 1000).map(|_| request(words, random.draw() % elements)).collect();
            let requests: Vec<Vec<&[u8]>> =
                requests.iter().map(|args| args.iter().map(String::as_bytes).collect()).collect();
            *best = best.min(measure(&mut keyspace, &requests));
        }
    }
    for (best, (line, _)) in times.iter().zip(&lines) {
        println!("{line:30} {best:>10.0} ns");
    }
}

/// The arguments of a command with this number.
fn request(words: &[&str], number: u64) -> Vec<String> {
    let digits = format!("{number:012}");
    words.iter().map(|word| word.replace('@', &digits)).collect()
}

/// Nanoseconds of a command.
#[inline(never)]
fn measure(keyspace: &mut Keyspace, requests: &[Vec<&[u8]>]) -> f64 {
    let began = Instant::now();
    requests.iter().for_each(|args| run(keyspace, args));
    began.elapsed().as_nanos() as f64 / requests.len() as f64
}

fn run(keyspace: &mut Keyspace, args: Args<'_>) {
    let command = lookup(args[0]).and_then(|command| command.resolve(args).ok()).expect("the command exists");
    let outcome = match command.run {
        Run::Write(run) => run(&mut keyspace.writer(0, NOW_MS, keyspace.sequence()), args, &mut NullSink),
        Run::Read(run) => run(&keyspace.reader(0, NOW_MS, NOW_MS), args, &mut NullSink),
        _ => unreachable!("only commands on data"),
    };
    outcome.expect("the command succeeds");
}

fn resident_bytes() -> usize {
    kvorum_platform::memory::usage().resident_bytes as usize
}
