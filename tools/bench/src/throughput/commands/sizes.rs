//! Commands on one element, in collections of a hundred to a million elements.
//!
//! The time of the same command on a missing key is subtracted: what is left is the time in the collection. A write that would create the missing
//! key, or fail, is compared with an LPUSHX there, which does nothing. Elements are chosen among all that the collection has.

use std::path::Path;

use anyhow::Result;
use kvorum_testkit::loadgen::template::{MOST_KEYS, Template};

use super::{Args, DEPTH, Findings, shown, turn, verdict};
use crate::harness::figures::Rounds;
use crate::harness::report::Table;
use crate::harness::workload::{Pair, without_snapshots};

/// Numbers of elements, and of turns in a round. The largest collection has the target, so it gets most of the time.
const SIZES: [(u32, usize); 3] = [(100, 4), (10_000, 4), (MOST_KEYS, 9)];

/// Adding an element and removing it at once may take this many times as long as in Redis, because it moves a part of a leaf twice.
const ADD_AND_REMOVE: f64 = 1.6;

const COLLECTIONS: [&str; 4] = ["HSET hash @f: 5000000", "RPUSH list @f:", "SADD set @f:", "ZADD zset % @f:"];

/// A command, and the same one on a missing key. `RANK` is a random rank.
const COMMANDS: [(&str, &str); 18] = [
    ("HGET hash @f:", "HGET none @f:"),
    ("HSET hash @f: %", "LPUSHX none @f: %"),
    ("HINCRBY hash @f: 1", "LPUSHX none @f: 1"),
    ("HSET hash @new: #3 ; HDEL hash =new:", "LPUSHX none @new: #3 ; HDEL none =new:"),
    ("HRANDFIELD hash", "HRANDFIELD none"),
    ("LINDEX list RANK", "LINDEX none RANK"),
    ("LSET list RANK @f:", "LPUSHX none RANK @f:"),
    ("LPUSHX list @f: ; RPOP list", "LPUSHX none @f: ; RPOP none"),
    ("SISMEMBER set @f:", "SISMEMBER none @f:"),
    ("SADD set @f:", "LPUSHX none @f:"),
    ("SADD set @new: ; SREM set =new:", "LPUSHX none @new: ; SREM none =new:"),
    ("SRANDMEMBER set -1", "SRANDMEMBER none -1"),
    ("ZSCORE zset @f:", "ZSCORE none @f:"),
    ("ZRANK zset @f:", "ZRANK none @f:"),
    ("ZRANGE zset RANK RANK", "ZRANGE none RANK RANK"),
    ("ZRANGEBYSCORE zset % +inf LIMIT 0 1", "ZRANGEBYSCORE none % +inf LIMIT 0 1"),
    ("ZADD zset % @new: ; ZREM zset =new:", "LPUSHX none % @new: ; ZREM none =new:"),
    ("ZADD zset XX INCR 1000 @f:", "ZADD none XX INCR 1000 @f:"),
];

pub(super) async fn measure(args: &Args, program: &Path) -> Result<Findings> {
    let commands: Vec<_> = COMMANDS.into_iter().filter(|(line, _)| args.wants(line)).collect();
    let mut times = SIZES.map(|_| Rounds::new(commands.len(), 2));
    for round in (1..=args.run.rounds).filter(|_| !commands.is_empty()) {
        for ((size, turns), times) in SIZES.into_iter().zip(&mut times) {
            let pair = Pair::start(program, without_snapshots()).await?;
            for line in COLLECTIONS {
                pair.fill(line, size).await?;
            }
            let template =
                |line: &str| Template::parse(line.replace(" RANK", &format!(" %{}", size.ilog10())).leak());
            for (row, (line, without)) in commands.iter().enumerate() {
                let (line, without) = (template(line), template(without));
                for _ in 0..turns {
                    let (with, without) =
                        (turn(&pair, &line, size).await?, turn(&pair, &without, size).await?);
                    times.push_row(row, [with[0] - without[0], with[1] - without[1]]);
                }
            }
        }
        eprintln!("sizes: round {round} of {}", args.run.rounds);
    }

    let heads = SIZES.map(|(size, _)| format!("{size} elements"));
    let mut table =
        Table::new([&["µs, Redis / Kvorum".to_owned()], &heads[..], &["ratio".to_owned()]].concat());
    let (mut ratios, mut slower) = (Vec::new(), Vec::new());
    for (row, (line, _)) in commands.iter().enumerate() {
        let medians = times.each_ref().map(|times| [0, 1].map(|column| times.spread(row, column).middle));
        let cells = medians.map(|[redis, ours]| format!("{redis:.2} / {ours:.2}"));
        let [.., [redis, ours]] = medians;
        // A difference of two times may be about zero, or below.
        let ratio = redis.max(0.01) / ours.max(0.01);
        table.row([&[shown(line)], &cells[..], &[format!("{ratio:.2}")]].concat());
        ratios.push((shown(line), ratio));
        let allowed = if line.contains("@new:") { ADD_AND_REMOVE } else { 1.0 };
        slower.extend((ours >= allowed * redis).then(|| shown(line)));
    }
    let legend = format!(
        "Processor time of the server above that of the same request on a missing key, median of {} alternating turns, \
         {DEPTH} commands at once on each connection; the ratio is Redis's time over Kvorum's in the largest collection",
        SIZES.map(|(_, turns)| (args.run.rounds as usize * turns).to_string()).join(", ")
    );
    Ok(Findings {
        legend,
        table,
        ratios,
        notes: vec![verdict(
            &format!("Slower than in Redis, or above {ADD_AND_REMOVE} times its time to add and remove"),
            &slower,
        )],
    })
}
