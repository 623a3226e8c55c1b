//! The workloads for time series.

use super::Run;
use anyhow::Result;
use kvorum_testkit::golden::Subject;

const AGGREGATORS: &str =
    "avg sum min max range count first last std.p std.s var.p var.s twa countnan countall";

/// A compaction rule for each aggregator, with appended, late, overwritten and deleted samples.
pub(super) fn rules(run: &mut Run) -> Result<()> {
    run.clients.succeed(&["TS.CREATE source CHUNK_SIZE 128 DUPLICATE_POLICY LAST LABELS kind raw"])?;
    for (align, name) in AGGREGATORS.split(' ').enumerate() {
        run.clients.succeed(&[
            &format!("TS.CREATE {name} LABELS kind compacted"),
            &format!("TS.CREATERULE source {name} AGGREGATION {name} 100 {align}"),
        ])?;
    }
    for round in 0..3 {
        let start = 1500 * round;
        for n in 0..70 {
            // These fractions are inexact, so a result depends on the order of the float operations.
            let value = if n % 17 == 9 { f64::NAN } else { f64::from((start + n * n) % 101) / 7.0 - 3.3 };
            run.clients.succeed(&[&format!("TS.ADD source {} {value}", start + 14 * n + n % 5)])?;
        }
        run.clients.succeed(&[
            &format!("TS.MADD source {} 0.1 source {start} 1e9", start + 333),
            &format!("TS.DEL source {} {}", start + 450, start + 640),
        ])?;
        for name in AGGREGATORS.split(' ') {
            run.clients.log_reads(&[
                &format!("TS.RANGE {name} - + LATEST"),
                &format!("TS.REVRANGE source - + AGGREGATION {name} 250 EMPTY"),
            ])?;
        }
        run.save()?;
    }
    run.clients.succeed(&[
        "TS.DELETERULE source sum",
        "DEL min",
        "RENAME max renamed",
        "TS.ADD source 9000 1",
    ])?;
    run.clients.log_reads(&["TS.INFO source", "TS.GET renamed", "TS.GET sum", "DUMP source"])
}

/// Duplicate policies, encodings, retention, counters, errors and a blocked reader.
pub(super) fn options(run: &mut Run) -> Result<()> {
    let clients = &mut run.clients;
    for policy in ["BLOCK", "FIRST", "LAST", "MIN", "MAX", "SUM"] {
        for encoding in ["COMPRESSED", "UNCOMPRESSED"] {
            clients.succeed(&[
                "DEL s copy",
                &format!(
                    "TS.CREATE s RETENTION 500 ENCODING {encoding} DUPLICATE_POLICY {policy} IGNORE 5 1"
                ),
            ])?;
            clients.lines(&[
                "TS.MADD s 10 1 s 600 2.5 s 600 7 s 602 7.5 s 20 3 absent 1 1",
                "TS.ADD s 600 0.1 ON_DUPLICATE SUM",
                "TS.INCRBY s 1.1 TIMESTAMP 700",
                "TS.DECRBY s 0.3 TIMESTAMP 700",
                "TS.INCRBY s 1 TIMESTAMP 1",
                "TS.ALTER s RETENTION 0 CHUNK_SIZE 64 LABELS a b",
                "TS.ADD s * 4",
                "COPY s copy",
            ])?;
            clients.log_reads(&["TS.RANGE copy - +", "TS.INFO s"])?;
        }
    }
    clients.lines(&["TS.CREATE s", "TS.ADD s x 1", "TS.ADD s 1 x", "TS.CREATERULE s s AGGREGATION sum 1"])?;
    clients.succeed(&["TS.CREATE awaited"])?;
    clients.wait("reader", "TS.READ awaited 0 BLOCK 60000 2")?;
    clients.succeed(&["TS.ADD awaited 1 1", "TS.ADD awaited 2 2"])?;
    clients.receive("reader")?;
    clients.eval("return redis.call('ts.add', 'scripted', '*', 1.5)", "0").map(drop)
}
