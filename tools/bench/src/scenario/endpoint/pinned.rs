//! `bench pinned`: CPU time through a proxy, of a pinned database relative to standalone mode, and of database 0 relative to
//! an earlier binary.

use anyhow::Result;
use kvorum_testkit::{Cluster, Proxy, Shape};

use super::{Args, CASES, Case, Schedule, check_leader, measure, standalone, start};
use crate::harness::figures::geometric_mean;
use crate::harness::workload::{CONNECTIONS, KEYS, Subject, VALUES};

/// Requests that database 0 rejects.
const ACROSS_SLOTS: [Case; 2] = [
    Case { name: "MULTI with two SETs", request: "MULTI ; SET @key: #3 ; SET @key: #3 ; EXEC", depth: 1 },
    Case {
        name: "EVAL with two keys",
        request: "EVAL return(redis.call('COPY',KEYS[1],KEYS[2])) 2 @key: @key:",
        depth: 1,
    },
];

/// A database of a cluster.
struct Side {
    name: &'static str,
    cluster: Cluster,
    database: u16,
}

/// Runs the measurement and prints the result.
pub(crate) async fn run(args: &Args) -> Result<()> {
    let program = args.program.get()?;
    println!("{CONNECTIONS} clients, quorum-fsync, median of {} rounds; {}\n", args.rounds, args.program);
    let sides = [
        Side { name: "standalone mode", cluster: start(&program, standalone()).await?, database: 0 },
        Side { name: "pinned database", cluster: start(&program, Shape::default()).await?, database: 1 },
    ];
    compare(args, &[&CASES[..], &ACROSS_SLOTS].concat(), sides).await?;
    if let Some(baseline) = &args.baseline {
        let sides = [
            Side { name: "baseline", cluster: start(baseline, Shape::default()).await?, database: 0 },
            Side { name: "database 0", cluster: start(&program, Shape::default()).await?, database: 0 },
        ];
        compare(args, &CASES, sides).await?;
    }
    Ok(())
}

/// Loads both sides at the same time, each through a proxy of its own.
async fn compare(args: &Args, cases: &[Case], sides: [Side; 2]) -> Result<()> {
    let mut proxies = Vec::new();
    let mut subjects = Vec::new();
    for side in &sides {
        let proxy = Proxy::start(&side.cluster, &[]).await?;
        let subject = Subject::ours(side.name, &side.cluster)?.through(&proxy.addr(), Some(proxy.pid()))?;
        let subject = subject.in_database(side.database);
        subject.load(VALUES[0], KEYS).await?;
        subjects.push(subject);
        proxies.push(proxy);
    }
    let cpu_us = measure(args, cases, &subjects, Schedule::InPairs).await?;
    for side in &sides {
        check_leader(&side.cluster).await?;
    }
    let ratios: Vec<f64> = (0..cases.len()).map(|row| cpu_us.ratio(row, 1, 0)).collect();
    println!(
        "{} relative to {}, geometric mean: {:.3}\n",
        sides[1].name,
        sides[0].name,
        geometric_mean(&ratios)
    );
    Ok(())
}
