//! Commands on one element, in collections of a hundred to a million elements.
//!
//! The time of the same command on a missing key is subtracted: what is left is the time in the collection. A write that would create the missing
//! key, or fail, runs on a collection of one element instead. Elements are chosen among all that the collection has.

use std::path::Path;

use anyhow::Result;
use kvorum_testkit::generator::template::{MOST_KEYS, Template};

use super::{Args, DEPTH, Findings, TURNS, shown, turn, verdict};
use crate::bench::figures::Rounds;
use crate::bench::report::Table;
use crate::bench::workload::{Pair, without_snapshots};

/// Numbers of elements.
const SIZES: [u32; 3] = [100, 10_000, MOST_KEYS];

const COLLECTIONS: [&str; 4] = ["HSET hash @f: 100", "RPUSH list @f:", "SADD set @f:", "ZADD zset % @f:"];

/// A command, and the same one on a missing key or on one element. `MIDDLE` is half the number of elements.
const COMMANDS: [(&str, &str); 18] = [
    ("HGET hash @f:", "HGET none @f:"),
    ("HSET hash @f: %", "HSET one:h f:000000000000 %"),
    ("HINCRBY hash @f: 1", "HINCRBY one:h f:000000000000 1"),
    ("HSET hash @new: #3 ; HDEL hash =new:", "HSET none @new: #3 ; HDEL none =new:"),
    ("HRANDFIELD hash", "HRANDFIELD none"),
    ("LINDEX list MIDDLE", "LINDEX none MIDDLE"),
    ("LSET list MIDDLE @f:", "LSET one:l 0 @f:"),
    ("LPUSHX list @f: ; RPOP list", "LPUSHX none @f: ; RPOP none"),
    ("SISMEMBER set @f:", "SISMEMBER none @f:"),
    ("SADD set @f:", "SADD one:s f:000000000000"),
    ("SADD set @new: ; SREM set =new:", "SADD none @new: ; SREM none =new:"),
    ("SRANDMEMBER set -1", "SRANDMEMBER none -1"),
    ("ZSCORE zset @f:", "ZSCORE none @f:"),
    ("ZRANK zset @f:", "ZRANK none @f:"),
    ("ZRANGE zset MIDDLE MIDDLE", "ZRANGE none MIDDLE MIDDLE"),
    ("ZRANGEBYSCORE zset % +inf LIMIT 0 1", "ZRANGEBYSCORE none % +inf LIMIT 0 1"),
    ("ZADD zset % @new: ; ZREM zset =new:", "ZADD none % @new: ; ZREM none =new:"),
    ("ZADD zset XX INCR 1000 @f:", "ZADD none XX INCR 1000 @f:"),
];

pub(super) async fn measure(args: &Args, program: &Path) -> Result<Findings> {
    let commands: Vec<_> = COMMANDS.into_iter().filter(|(line, _)| args.wants(line)).collect();
    let mut times = SIZES.map(|_| Rounds::new(commands.len(), 2));
    for round in (1..=args.run.rounds).filter(|_| !commands.is_empty()) {
        for (size, times) in SIZES.into_iter().zip(&mut times) {
            let pair = Pair::start(program, without_snapshots()).await?;
            pair.fill("RPUSH one:l @f:", 1).await?;
            for line in COLLECTIONS {
                pair.fill(line, size).await?;
            }
            let template =
                |line: &str| Template::parse(line.replace("MIDDLE", &(size / 2).to_string()).leak());
            for (row, (line, without)) in commands.iter().enumerate() {
                let (line, without) = (template(line), template(without));
                for _ in 0..TURNS {
                    let (with, without) =
                        (turn(&pair, &line, size).await?, turn(&pair, &without, size).await?);
                    times.push_row(row, [with[0] - without[0], with[1] - without[1]]);
                }
            }
        }
        eprintln!("sizes: round {round} of {}", args.run.rounds);
    }

    let heads = SIZES.map(|size| format!("{size} elements"));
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
        slower.extend((ours >= redis).then(|| shown(line)));
    }
    let legend = format!(
        "Processor time of the server above that of the same request on a missing key or on one element, median of {} alternating turns, \
         {DEPTH} commands at once on each connection; the ratio is Redis's time over Kvorum's in the largest collection",
        args.run.rounds as usize * TURNS
    );
    Ok(Findings { legend, table, ratios, notes: vec![verdict("Slower than in Redis", &slower)] })
}
