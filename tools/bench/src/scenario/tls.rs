//! `bench tls`: the share of their plain speed that GET and SET keep with TLS and with a restricted user, beside Redis, and a burst of handshakes.

use std::sync::Arc;
use std::time::Instant;

use anyhow::{Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::tls;
use kvorum_testkit::os::ports::PortBlock;
use kvorum_testkit::redis::oracle::Redis;
use kvorum_testkit::{Cluster, Connection, Shape, Value};

use crate::harness::RoundLength;
use crate::harness::figures::{Rounds, Spread, thousands};
use crate::harness::program::Program;
use crate::harness::redis_benchmark::RedisBenchmark;
use crate::harness::report::Table;
use crate::harness::workload::{CONNECTIONS, Subject};

/// The command and its pipeline depth.
const LOADS: [(&str, usize); 4] = [("get", 1), ("get", 16), ("set", 1), ("set", 16)];
/// Clients that connect again and again, and how often each does. None resumes a session.
const HANDSHAKES: (u32, u32) = (20, 500);

/// Arguments of `cargo xtask bench tls`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of rounds; the result is their median
    #[arg(long, default_value_t = 5)]
    rounds: u32,
    #[command(flatten)]
    length: RoundLength,
    #[command(flatten)]
    program: Program,
}

/// The share of the plain rate of the same server that a column has.
fn share(rates: &Rounds, row: usize, column: usize) -> Spread {
    rates.ratios(row, column, column / 3 * 3)
}

fn table(unit: &'static str, rates: &Rounds) -> Table {
    let mut table = Table::new([
        unit,
        "Kvorum",
        "with TLS",
        "as a restricted user",
        "Redis",
        "with TLS",
        "as a restricted user",
    ]);
    for (row, (command, depth)) in LOADS.iter().enumerate() {
        let cell = |column| match column % 3 {
            0 => rates.spread(row, column).shown(thousands),
            _ => share(rates, row, column).to_string(),
        };
        table.row([
            format!("{}, {depth} at a time", command.to_uppercase()),
            cell(0),
            cell(1),
            cell(2),
            cell(3),
            cell(4),
            cell(5),
        ]);
    }
    table
}

/// Runs the measurement and prints the result.
pub(crate) async fn run(args: &Args) -> Result<()> {
    ensure!((3..=100).contains(&args.rounds), "--rounds must be in 3..=100");
    kvorum_xtask::prepare::require(&[kvorum_xtask::tools::Tool::Redis])?;
    let (program, shape) = (
        args.program.get()?,
        Shape { settings: vec!["leader-balance = false".to_owned()], ..Shape::standalone(3, "quorum-fsync") },
    );
    let (plain, mut secure) =
        (Cluster::start_program(&program, shape.clone()).await?, Cluster::prepare(&program, shape)?);
    secure.make_tls_files()?;
    secure.numbers().try_for_each(|number| {
        secure.configure(number, &[&tls::SETTINGS[..], &["tls = \"optional\""]].concat())
    })?;
    secure.bring_up().await?;
    let (ports, [certificate, key]) = (
        PortBlock::take()?,
        ["server.crt", "server.key"].map(|name| secure.tls_file(name).display().to_string()),
    );
    let port = ports.base().to_string();
    let redis = Redis::start(&[
        "--tls-port",
        &port,
        "--tls-cert-file",
        &certificate,
        "--tls-key-file",
        &key,
        "--tls-auth-clients",
        "no",
    ])?;
    let (plain_leader, secure_leader, of_redis) =
        (plain.leader(0).await?, secure.leader(0).await?, redis.addr());
    for addr in [&plain_leader, &of_redis] {
        ensure!(
            Connection::open(addr)
                .await?
                .call(&words("ACL SETUSER app on >pw ~key:* +@all -@dangerous +config|get"))
                .await?
                == Value::ok()
        );
    }
    let with_tls = ["--tls", "--insecure"];
    let as_user = ["--user", "app", "-a", "pw"];
    let ours = Subject::leader("Kvorum", &plain).await?;
    let ours_tls = Subject::leader("Kvorum with TLS", &secure).await?;
    let peer = Subject::redis("Redis", &redis)?;
    let peer_tls = Subject::redis("Redis with TLS", &redis)?.through(&format!("127.0.0.1:{port}"), None)?;
    let subjects: [(&Subject, &[&str]); 6] = [
        (&ours, &[]),
        (&ours_tls, &with_tls),
        (&ours, &as_user),
        (&peer, &[]),
        (&peer_tls, &with_tls),
        (&peer, &as_user),
    ];
    let [mut rates, mut by_processor] = [(); 2].map(|()| Rounds::new(LOADS.len(), subjects.len()));
    for (row, &(command, depth)) in LOADS.iter().enumerate().cycle().take(LOADS.len() * args.rounds as usize)
    {
        for (column, &(subject, flags)) in subjects.iter().enumerate() {
            let arguments = &[&["-t", command], flags].concat();
            let load = RedisBenchmark { connections: CONNECTIONS, depth, arguments };
            let result = load.measure(subject, args.length.seconds).await?;
            rates.push(row, column, result.rate);
            by_processor.push(row, column, 1e6 / result.server_us);
        }
    }
    println!("median of {} interleaved rounds (lowest–highest); {}\n", args.rounds, args.program);
    println!(
        "{}\n{}",
        table("requests a second", &rates),
        table("requests in a second of the servers' processor time", &by_processor)
    );

    let (before, secure, began) = (ours_tls.info("raft_term").await?, Arc::new(secure), Instant::now());
    let mut clients = tokio::task::JoinSet::new();
    for _ in 0..HANDSHAKES.0 {
        let (secure, leader) = (Arc::clone(&secure), secure_leader.clone());
        clients.spawn(async move {
            for _ in 0..HANDSHAKES.1 {
                secure.connect_tls(&leader, None).await?.call(&["PING"]).await?;
            }
            anyhow::Ok(())
        });
    }
    clients.join_all().await.into_iter().collect::<Result<()>>()?;
    println!(
        "{:.0} handshakes a second",
        f64::from(HANDSHAKES.0 * HANDSHAKES.1) / began.elapsed().as_secs_f64()
    );
    ensure!(ours_tls.info("raft_term").await? == before, "the handshakes have caused an election");
    Ok(())
}
