//! `bench order`: the throughput of pipelines across shards in their order, relative to `endpoint-order slot`.
//!
//! Proxies delay the traffic between five servers, so that waiting for another commit has its real cost.

use anyhow::Result;
use kvorum_testkit::Shape;
use kvorum_testkit::cluster::Network;
use kvorum_testkit::fault::{Fault, Nemesis};
use kvorum_testkit::loadgen::template::Template;

use super::long_requests::ONE_WAY;
use super::{Args, LEADER, start};
use crate::harness::figures::{Rounds, digits};
use crate::harness::report::Table;
use crate::harness::workload::{CONNECTIONS, Load, Subject, closed};

const ORDERS: [&str; 2] = ["slot", "strict"];

/// A row of the result.
struct Case {
    name: &'static str,
    request: &'static str,
    depth: usize,
    connections: usize,
}

const SATURATED: Case =
    Case { name: "SET, pipelines of 200", request: "SET @key: #3", depth: 200, connections: CONNECTIONS };

const CASES: [Case; 6] = [
    Case { name: "SET", depth: 1, ..SATURATED },
    SATURATED,
    Case { name: "GET, pipelines of 200", request: "GET @key:", ..SATURATED },
    Case {
        name: "scripts, pipelines of 200",
        request: "EVAL redis.call('HSET',KEYS[1],'data',ARGV[1])return(redis.call('EXPIRE',KEYS[1],1200)) 1 @session: #100",
        ..SATURATED
    },
    Case {
        name: "ten connections, 200 GET, SET and INCR of one counter",
        request: "GET @key: ; SET @key: #3 ; INCR counter",
        depth: 67,
        connections: 10,
    },
    Case { name: "one connection, pipelines of 200 SET", connections: 1, ..SATURATED },
];

/// Runs the measurement and prints the result.
pub(crate) async fn run(args: &Args) -> Result<()> {
    let program = args.program.get()?;
    println!("five servers, quorum-fsync, median of {} rounds; {}\n", args.rounds, args.program);
    for shards in [3, 12] {
        let shape = Shape { servers: 5, shards, network: Network::Proxied, ..Shape::default() };
        let mut cluster = start(&program, shape).await?;
        cluster.inflict(&Fault::Delay(ONE_WAY))?;
        let subject = Subject::ours("Kvorum", &cluster)?.through(&cluster.leader_port(LEADER), None)?;
        let mut admin = cluster.connect_endpoint(LEADER).await?;
        let mut rates = Rounds::new(CASES.len(), ORDERS.len());
        let mut cpu_us = rates.clone();
        for _ in 0..args.rounds {
            for (row, Case { request, depth, connections, .. }) in CASES.into_iter().enumerate() {
                for (column, order) in ORDERS.into_iter().enumerate() {
                    admin.call(&["CONFIG", "SET", "endpoint-order", order]).await?;
                    let load = Load { connections, ..Load::new(depth, closed(args.length.seconds)) };
                    let outcome = subject.measure(&Template::parse(request), "", load).await?;
                    rates.push(row, column, outcome.load.rate());
                    cpu_us.push(row, column, outcome.server_us);
                }
            }
        }
        let mut table = Table::new([
            &format!("{shards} shards"),
            "`slot`, per second",
            "in order",
            "CPU time of the servers",
        ]);
        for (row, case) in CASES.iter().enumerate() {
            let [rate, cpu] = [&rates, &cpu_us].map(|rounds| format!("{}×", rounds.ratios(row, 1, 0)));
            table.row([case.name.to_owned(), rates.spread(row, 0).shown(digits), rate, cpu]);
        }
        println!("{table}");
    }
    Ok(())
}
