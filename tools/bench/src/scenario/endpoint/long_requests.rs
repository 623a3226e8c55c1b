//! `bench long-requests`: large transactions and scripts across shards, relative to the same in a pinned database.
//!
//! Proxies delay the traffic between five servers. With three, the coordinator's server would have every shard.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::Network;
use kvorum_testkit::fault::{Fault, Nemesis};
use kvorum_testkit::{Connection, Shape, Value};

use super::{Args, LEADER, start};
use crate::harness::figures::{Rounds, digits};
use crate::harness::report::Table;
use crate::harness::workload::Subject;

pub(super) const ONE_WAY: Duration = Duration::from_micros(500);
/// The time for the followers to apply what a client has been told.
const REST: Duration = Duration::from_secs(1);
/// Database 0 spans the shards, and the other one is pinned.
const DATABASES: [&str; 2] = ["0", "1"];

/// A row of the result. Its keys are `key:0` and so on, and the list `queue` has their numbers.
struct Case {
    name: &'static str,
    keys: u32,
    request: Request,
}

enum Request {
    /// This command for each key, with its number in place of `#`.
    Transaction(&'static str),
    Script(&'static str),
}

const CASES: [Case; 5] = [
    Case { name: "MULTI of 500,000 DELs", keys: 500_000, request: Request::Transaction("DEL key:#") },
    Case {
        name: "script that deletes them",
        keys: 500_000,
        request: Request::Script("for i = 0, ARGV[1] - 1 do redis.call('DEL', 'key:' .. i) end"),
    },
    Case {
        name: "script that counts them, over KEYS",
        keys: 500_000,
        request: Request::Script(
            "local n = 0 for _, key in ipairs(redis.call('KEYS', 'key:*')) do n = n + redis.call('DEL', key) end \
             return n",
        ),
    },
    Case {
        name: "MULTI of 40,000 RENAMEs",
        keys: 40_000,
        request: Request::Transaction("RENAME key:# new:#"),
    },
    Case {
        name: "script that empties a queue of 100,000 jobs",
        keys: 100_000,
        request: Request::Script(
            "while true do local id = redis.call('LPOP', 'queue') if not id then return end \
             redis.call('DEL', 'key:' .. id) end",
        ),
    },
];

/// Runs the measurement and prints the result.
pub(crate) async fn run(args: &Args) -> Result<()> {
    let program = args.program.get()?;
    println!("five servers, three shards, median of {} rounds; {}\n", args.rounds, args.program);
    let mut cluster =
        start(&program, Shape { servers: 5, network: Network::Proxied, ..Shape::default() }).await?;
    cluster.inflict(&Fault::Delay(ONE_WAY))?;
    let subject = Subject::ours("Kvorum", &cluster)?.through(&cluster.leader_port(LEADER), None)?;
    let mut client = cluster.connect_endpoint(LEADER).await?;
    let mut cpu_seconds = Rounds::new(CASES.len(), DATABASES.len());
    let mut seconds = cpu_seconds.clone();
    let mut round_trips = cpu_seconds.clone();
    for _ in 0..args.rounds {
        for (row, case) in CASES.iter().enumerate() {
            for (column, database) in DATABASES.into_iter().enumerate() {
                fill(&mut client, database, case.keys).await?;
                tokio::time::sleep(REST).await;
                let rounds_before = subject.info("cross_slot_rounds").await?;
                let cpu_before = subject.cpu_time()?;
                seconds.push(row, column, time(&mut client, case).await?.as_secs_f64());
                tokio::time::sleep(REST).await;
                cpu_seconds.push(row, column, (subject.cpu_time()? - cpu_before).as_secs_f64());
                round_trips.push(
                    row,
                    column,
                    (subject.info("cross_slot_rounds").await? - rounds_before) as f64,
                );
            }
        }
    }
    let mut table = Table::new(["request", "seconds", "rounds", "time, relative", "CPU time, relative"]);
    for (row, case) in CASES.iter().enumerate() {
        let [took, rounds] = [&seconds, &round_trips].map(|figures| figures.spread(row, 0).shown(digits));
        let [time, cpu] = [&seconds, &cpu_seconds].map(|figures| format!("{}×", figures.ratios(row, 0, 1)));
        table.row([case.name.to_owned(), took, rounds, time, cpu]);
    }
    println!("{table}");
    Ok(())
}

async fn fill(client: &mut Connection, database: &str, keys: u32) -> Result<()> {
    const KEYS_PER_COMMAND: u32 = 1000;
    let mut requests = vec![words(&format!("SELECT {database}")), words("FLUSHALL")];
    for first in (0..keys).step_by(KEYS_PER_COMMAND as usize) {
        let numbers = first..keys.min(first + KEYS_PER_COMMAND);
        let pairs: Vec<String> = numbers.clone().map(|number| format!("key:{number} value")).collect();
        let ids: Vec<String> = numbers.map(|number| number.to_string()).collect();
        requests.push(words(&format!("MSET {}", pairs.join(" "))));
        requests.push(words(&format!("RPUSH queue {}", ids.join(" "))));
    }
    check(&client.pipeline(&requests).await?)
}

async fn time(client: &mut Connection, case: &Case) -> Result<Duration> {
    let requests = match case.request {
        Request::Transaction(command) => {
            let commands = (0..case.keys).map(|number| words(&command.replace('#', &number.to_string())));
            [words("MULTI")].into_iter().chain(commands).chain([words("EXEC")]).collect()
        }
        Request::Script(source) => {
            vec![vec!["EVAL".into(), source.into(), "0".into(), case.keys.to_string().into()]]
        }
    };
    let began = Instant::now();
    let replies = client.pipeline(&requests).await?;
    let took = began.elapsed();
    check(&replies)?;
    let last_key = format!("key:{}", case.keys - 1);
    ensure!(
        client.call(&["EXISTS", &last_key]).await?.integer() == Some(0),
        "{} has left {last_key}",
        case.name
    );
    Ok(took)
}

fn check(replies: &[Value]) -> Result<()> {
    let error = replies.iter().find_map(Value::error);
    error.map_or(Ok(()), |error| Err(anyhow::anyhow!("{error}")))
}
