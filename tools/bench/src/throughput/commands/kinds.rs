//! The tests of redis-benchmark, and a command of each other kind on collections of five elements.
//!
//! A pop always finds an element, because a pop of a missing key needs no log entry and would look cheap.

use std::path::Path;

use anyhow::Result;
use kvorum_testkit::loadgen::template::Template;

use super::{Args, DEPTH, Findings, TURN_COMMANDS, shown, turn, verdict};
use crate::harness::figures::{Rounds, digits, geometric_mean};
use crate::harness::report::Table;
use crate::harness::workload::{KEYS, Pair, without_snapshots};

/// The command with whose ratio the others are compared. It has a turn before each of them.
const SET: &str = "SET @key: #3";

/// Number of turns of each server for a command in one round.
const TURNS: usize = 5;

/// Lowest share of the ratio of SET that a command should have.
const TARGET: f64 = 0.9;

/// A command gets no further turn in a round after this much of Redis's processor time, in microseconds.
const ENOUGH_US: f64 = 2e6;

/// The small collections, which are loaded first.
const SMALL: [&str; 7] = [
    "HSET @hash: a #3 b #3 c #3 d 4 e #3",
    "RPUSH @list: 3 1 2 5 4",
    "SADD @set: a b c d e",
    "ZADD @zset: 1 a 2 b 3 c 4 d 5 e",
    "XGROUP CREATE @stream: group 0 MKSTREAM",
    "PFADD @hll: a b c d e",
    "GEOADD @geo: 13.361 38.116 a 15.087 37.503 b 9.191 45.464 c 12.483 41.893 d 14.252 40.852 e",
];

/// Pops, and the requests that give them their elements before each turn.
const SUPPLIES: [(&str, &str); 4] = [
    ("LPOP mylist", "LPUSH mylist %"),
    ("RPOP mylist", "RPUSH mylist %"),
    ("SPOP myset", "SADD myset @element:"),
    ("ZPOPMIN myzset", "ZADD myzset % @element:"),
];

const COMMANDS: &[&str] = &[
    "PING",
    "MSET @key: #3 @key: #3 @key: #3 @key: #3 @key: #3 @key: #3 @key: #3 @key: #3 @key: #3 @key: #3",
    "GET @key:",
    "INCR @counter:",
    "LPUSH mylist #3",
    "RPUSH mylist #3",
    "LPOP mylist",
    "RPOP mylist",
    "SADD myset @element:",
    "HSET myhash @element: #3",
    "SPOP myset",
    "ZADD myzset 0 @element:",
    "ZPOPMIN myzset",
    "LRANGE hundreds 0 99",
    "LRANGE hundreds 0 299",
    "LRANGE hundreds 0 499",
    "LRANGE hundreds 0 599",
    "HGET @hash: c",
    "HMGET @hash: a c e",
    "HGETALL @hash:",
    "HSET @hash: c #3",
    "HINCRBY @hash: d 1",
    "HSET @hash: f #3 ; HDEL =hash: f",
    "HDEL @hash: nothing",
    "HSCAN @hash: 0",
    "HRANDFIELD @hash: 2",
    "HLEN @hash:",
    "LINDEX @list: 2",
    "LSET @list: 2 #3",
    "LRANGE @list: 0 -1",
    "LLEN @list:",
    "LPOS @list: 5",
    "LINSERT @list: BEFORE nothing #3",
    "LMOVE hundreds hundreds LEFT RIGHT",
    "LREM @list: 1 nothing",
    "LINSERT @list: BEFORE 5 x ; LREM =list: 1 x",
    "RPUSH @list: 6 ; LTRIM =list: 0 4",
    "SORT @list: ALPHA",
    "SISMEMBER @set: c",
    "SMEMBERS @set:",
    "SCARD @set:",
    "SREM @set: nothing",
    "SADD @set: f ; SREM =set: f",
    "SRANDMEMBER @set:",
    "SINTER @set: @set:",
    "SUNION @set: @set:",
    "SUNIONSTORE @union: @set: @set:",
    "ZSCORE @zset: c",
    "ZRANK @zset: c",
    "ZRANGE @zset: 0 -1 WITHSCORES",
    "ZRANGEBYSCORE @zset: 2 4",
    "ZCOUNT @zset: 2 4",
    "ZINCRBY @zset: 0.5 c",
    "ZREM @zset: nothing",
    "ZADD @zset: 0 f ; ZREMRANGEBYSCORE =zset: 0 0",
    "ZUNION 2 @zset: @zset:",
    "ZINTERSTORE @inter: 2 @zset: @zset:",
    "ZRANDMEMBER @zset:",
    "XADD @stream: * field #3",
    "XREADGROUP GROUP group consumer COUNT 1 STREAMS @stream: >",
    "PFADD @hll: f",
    "PFCOUNT @hll:",
    "GEOSEARCH @geo: FROMLONLAT 15 37 BYRADIUS 200 km",
    "GETBIT @key: 7",
];

/// Scripts: what they do, how their texts become known, and how they are called.
const SCRIPTS: [(&str, &str, &str); 2] = [
    (
        "SET in EVALSHA",
        "EVAL return\nredis.call('set',KEYS[1],ARGV[1]) 1 @key: #3",
        "EVALSHA 6b14f9bc28b32d486b91a6c8ff06aba26c9a1a6d 1 @key: #3",
    ),
    (
        "a loop of 10,000 in EVALSHA",
        "EVAL for\nn=1,10000\ndo\nend 1 @key:",
        "EVALSHA 0322d9f2cf29f57290a0a19e9cae14ec6844c150 0",
    ),
];

pub(super) async fn measure(args: &Args, program: &Path) -> Result<Findings> {
    let commands = COMMANDS.iter().map(|line| (shown(line), *line));
    let scripts = SCRIPTS.iter().map(|(name, _, line)| ((*name).to_owned(), *line));
    let others = commands.chain(scripts).filter(|(_, line)| args.wants(line));
    let rows: Vec<(String, &str)> = [(shown(SET), SET)].into_iter().chain(others).collect();
    let mut times = Rounds::new(rows.len(), 2);
    for round in 1..=args.run.rounds {
        let pair = Pair::start(program, without_snapshots()).await?;
        for line in SMALL.into_iter().chain([SET]) {
            pair.fill(line, KEYS).await?;
        }
        pair.fill("RPUSH hundreds @e:", 600).await?;
        for (_, text, _) in SCRIPTS {
            pair.fill(text, 1).await?;
        }
        for (row, (_, line)) in rows.iter().enumerate() {
            times.push_row(0, turn(&pair, &Template::parse(SET), KEYS).await?);
            let mut took_us = 0.0;
            for _ in 0..TURNS {
                for (_, supply) in SUPPLIES.iter().filter(|(pop, _)| pop == line) {
                    pair.fill(supply, TURN_COMMANDS as u32).await?;
                }
                let both = turn(&pair, &Template::parse(line), KEYS).await?;
                times.push_row(row, both);
                took_us += both[0] * TURN_COMMANDS as f64;
                if took_us > ENOUGH_US {
                    break;
                }
            }
        }
        eprintln!("kinds: round {round} of {}", args.run.rounds);
    }

    let mut table = Table::new(["command", "Redis, µs", "Kvorum, µs", "ratio", "share of SET's ratio"]);
    let (mut ratios, mut missed) = (Vec::new(), Vec::new());
    for (row, (name, _)) in rows.into_iter().enumerate() {
        let [redis, ours] = [0, 1].map(|column| times.spread(row, column).shown(digits));
        // More requests in the same time are better, as in the other comparisons.
        let ratio = times.ratio(row, 0, 1);
        let share = ratio / times.ratio(0, 0, 1);
        table.row([name.clone(), redis, ours, format!("{ratio:.2}"), format!("{share:.2}")]);
        missed.extend((share < TARGET).then(|| name.clone()));
        ratios.push((name, ratio));
    }
    let mean = geometric_mean(&ratios.iter().map(|(_, ratio)| *ratio).collect::<Vec<_>>());
    table.row(["geometric mean", "", "", &format!("{mean:.2}"), ""]);
    let legend = format!(
        "Processor time of the server for a request, median (lowest–highest) of {} rounds with up to {TURNS} alternating turns of \
         {TURN_COMMANDS} commands, {DEPTH} at once on each connection; the ratio is the median of those of the turns; no snapshots",
        args.run.rounds
    );
    Ok(Findings {
        legend,
        table,
        ratios,
        notes: vec![verdict(&format!("Below {TARGET} of SET's ratio"), &missed)],
    })
}
