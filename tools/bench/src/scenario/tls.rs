//! `bench tls`: the share of their plain speed that GET and SET keep with TLS and with a restricted user, beside Redis, and a burst of handshakes.

use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::{info_fields, succeed, tls};
use kvorum_testkit::os::{ports::PortBlock, process::cpu_time};
use kvorum_testkit::redis::oracle::Redis;
use kvorum_testkit::{Cluster, Connection, Shape, Value};

use crate::harness::figures::{Rounds, thousands};
use crate::harness::program::Program;
use crate::harness::report::Table;

/// The command, its pipeline, and the number of requests of a round.
const LOADS: [(&str, u32, u32); 4] =
    [("get", 1, 50_000), ("get", 16, 400_000), ("set", 1, 30_000), ("set", 16, 200_000)];
/// Clients that connect again and again, and how often each does. None resumes a session.
const HANDSHAKES: (u32, u32) = (20, 500);

/// Arguments of `cargo xtask bench tls`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of rounds; the result is their median
    #[arg(long, default_value_t = 5)]
    rounds: u32,
    #[command(flatten)]
    program: Program,
}

/// Requests a second of redis-benchmark with these flags; by default it has 50 connections.
pub(super) fn rate(addr: &str, flags: &str, requests: u32) -> Result<f64> {
    let (mut load, began) = (Command::new("redis-benchmark"), Instant::now());
    load.args(["-p", addr.rsplit(':').next().unwrap_or_default(), "-q", "-n", &requests.to_string()]);
    succeed(load.args(flags.split_ascii_whitespace()))?;
    Ok(f64::from(requests) / began.elapsed().as_secs_f64())
}

async fn term(leader: &str) -> Result<String> {
    info_fields(&Connection::open(leader).await?.call(&["INFO", "everything"]).await?)
        .remove("raft_term")
        .context("a term")
}

/// The share of the plain rate of the same server that a column has.
fn share(rates: &Rounds, row: usize, column: usize) -> f64 {
    rates.spread(row, column).middle / rates.spread(row, column / 3 * 3).middle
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
    for (row, (command, depth, _)) in LOADS.iter().enumerate() {
        let cell = |column| match column % 3 {
            0 => rates.spread(row, column).shown(thousands),
            _ => format!("{:.2}", share(rates, row, column)),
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
    let (with_tls, as_user) = ("--tls --insecure", "--user app -a pw");
    let subjects = [
        (&plain_leader, ""),
        (&secure_leader, with_tls),
        (&plain_leader, as_user),
        (&of_redis, ""),
        (&port, with_tls),
        (&of_redis, as_user),
    ];
    let pids =
        |cluster: &Cluster| cluster.numbers().filter_map(|number| cluster.pid(number)).collect::<Vec<_>>();
    let servers =
        [pids(&plain), pids(&secure), pids(&plain), vec![redis.pid()], vec![redis.pid()], vec![redis.pid()]];
    let spent = |column: usize| servers[column].iter().map(|pid| cpu_time(*pid)).sum::<Result<Duration>>();
    let [mut rates, mut by_processor] = [(); 2].map(|()| Rounds::new(LOADS.len(), subjects.len()));
    for (row, (command, depth, requests)) in
        LOADS.iter().enumerate().cycle().take(LOADS.len() * args.rounds as usize)
    {
        for (column, (addr, flags)) in subjects.iter().enumerate() {
            let before = spent(column)?;
            rates.push(row, column, rate(addr, &format!("-t {command} -P {depth} {flags}"), *requests)?);
            by_processor.push(row, column, f64::from(*requests) / (spent(column)? - before).as_secs_f64());
        }
    }
    println!("median of {} interleaved rounds (lowest–highest); {}\n", args.rounds, args.program);
    println!(
        "{}\n{}",
        table("requests a second", &rates),
        table("requests in a second of the servers' processor time", &by_processor)
    );

    let (before, secure, began) = (term(&secure_leader).await?, Arc::new(secure), Instant::now());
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
    ensure!(term(&secure_leader).await? == before, "the handshakes have caused an election");
    ensure!(
        (0..LOADS.len()).all(|row| share(&rates, row, 1) >= share(&rates, row, 4)),
        "Redis keeps more of its speed with TLS"
    );
    Ok(())
}
