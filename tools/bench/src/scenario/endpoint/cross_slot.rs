//! `bench cross-slot`: requests across shards through an endpoint, relative to the same requests in one slot.

use anyhow::Result;
use kvorum_testkit::Shape;
use kvorum_testkit::loadgen::template::Template;

use super::{Args, LEADER, start};
use crate::harness::figures::{Rounds, digits};
use crate::harness::report::Table;
use crate::harness::workload::{CONNECTIONS, KEYS, Load, Subject, closed};

/// A row of the result.
struct Case {
    name: &'static str,
    /// In one slot, and across shards. The tags `a` and `c` are on two shards, and neither is the coordinator's.
    requests: [&'static str; 2],
    connections: usize,
    keys: u32,
}

const TRANSFER: Case = Case {
    name: "MULTI",
    requests: ["MULTI ; DECR @{a}x ; INCR @{a}y ; EXEC", "MULTI ; DECR @{a}x ; INCR @{c}y ; EXEC"],
    connections: CONNECTIONS,
    keys: KEYS,
};

const CASES: [Case; 6] = [
    TRANSFER,
    Case { name: "MULTI, one client", connections: 1, ..TRANSFER },
    Case { name: "MULTI, two keys for all", keys: 1, ..TRANSFER },
    Case {
        name: "MULTI, random slots",
        requests: [TRANSFER.requests[0], "MULTI ; DECR @x ; INCR @y ; EXEC"],
        ..TRANSFER
    },
    Case {
        name: "WATCH and MULTI",
        requests: [
            "WATCH @{a}x ; MULTI ; DECR ={a}x ; INCR @{a}y ; EXEC",
            "WATCH @{a}x ; MULTI ; DECR ={a}x ; INCR @{c}y ; EXEC",
        ],
        ..TRANSFER
    },
    Case {
        name: "script",
        requests: [
            "EVAL return(redis.call('DECR',KEYS[1])+redis.call('INCR',KEYS[2])) 2 @{a}x @{a}y",
            "EVAL return(redis.call('DECR',KEYS[1])+redis.call('INCR',KEYS[2])) 2 @{a}x @{c}y",
        ],
        ..TRANSFER
    },
];

/// Runs the measurement and prints the result.
pub(crate) async fn run(args: &Args) -> Result<()> {
    let program = args.program.get()?;
    println!("{CONNECTIONS} clients, quorum-fsync, median of {} rounds; {}\n", args.rounds, args.program);
    for shards in [3, 12] {
        let cluster = start(&program, Shape { shards, ..Shape::default() }).await?;
        let subject = Subject::ours("Kvorum", &cluster)?.through(&cluster.leader_port(LEADER), None)?;
        println!("{}", measure(args, &format!("{shards} shards"), &subject).await?);
    }
    Ok(())
}

async fn measure(args: &Args, title: &str, subject: &Subject) -> Result<Table> {
    let mut rates = Rounds::new(CASES.len(), 2);
    let mut cpu_us = rates.clone();
    for _ in 0..args.rounds {
        for (row, Case { requests, connections, keys, .. }) in CASES.into_iter().enumerate() {
            for (column, request) in requests.into_iter().enumerate() {
                let load = Load { connections, keys, ..Load::new(1, closed(args.length.seconds)) };
                let outcome = subject.measure(&Template::parse(request), "", load).await?;
                rates.push(row, column, outcome.load.rate());
                cpu_us.push(row, column, outcome.server_us);
            }
        }
    }
    let mut table =
        Table::new([title, "in one slot, per second", "across shards", "CPU time of the servers"]);
    for (row, case) in CASES.iter().enumerate() {
        let [rate, cpu] = [&rates, &cpu_us].map(|rounds| format!("{}×", rounds.ratios(row, 1, 0)));
        table.row([case.name.to_owned(), rates.spread(row, 0).shown(digits), rate, cpu]);
    }
    Ok(table)
}
