//! `bench waiting`: clients that wait for a key or for a message, on one server without durability, beside one redis-server.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::blocking::{Plain, TIMEOUT};
use kvorum_testkit::client::connection::encode;
use kvorum_testkit::loadgen::histogram::Histogram;
use kvorum_testkit::os::process::resident_bytes;
use kvorum_testkit::random::Random;
use kvorum_testkit::redis::oracle::Redis;
use kvorum_testkit::workload::storm::many_files;
use kvorum_testkit::{Cluster, Shape};

use crate::harness::Run;
use crate::harness::figures::{Busy, Rounds, Spread, digits};
use crate::harness::plot::Bars;
use crate::harness::report::{Report, Table};

/// Number of clients that wait for a key each, and how often each is served.
const WAITERS: usize = 100;
const TIMES_SERVED: usize = 50;
const SUBSCRIBERS: usize = 1_000;
const MESSAGES: usize = 200;
/// Number of clients that wait for keys that nobody fills.
const IDLE: usize = 10_000;
/// Number of connections that are opened at once. The kernel drops those that the server does not accept in time.
const AT_ONCE: usize = 500;
/// Duration of each measurement of the processor time.
const IDLE_TIME: Duration = Duration::from_secs(5);
/// Most entries in the log during that time: without clients, a leader writes its clock every few seconds.
const OWN_ENTRIES: u64 = 2;
const MAXCLIENTS: &str = "12000";

const NAMES: [&str; 2] = ["Redis", "Kvorum"];
const ROWS: [&str; 7] = [
    "LPUSH to the reply of BLPOP, p50, µs",
    "the same, p99, µs",
    "PUBLISH to the last of 1,000 subscribers, p50, ms",
    "the same, p99, ms",
    "resident memory for a waiting client, KiB",
    "processor time without clients, % of a core",
    "the same with 10,000 waiting clients, %",
];
/// Rows that the plot shows.
const TIMES: usize = 4;

/// Arguments of `cargo xtask bench waiting`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    run: Run,
}

/// Runs the measurements and prints the result. Fails when clients that only wait cause entries in the log.
pub(crate) async fn run(args: &Args) -> Result<()> {
    args.run.check()?;
    many_files()?;
    let (program, conditions) = args.run.begin()?;
    let settings = vec![format!("maxclients = {MAXCLIENTS}")];
    let mut figures = Rounds::new(ROWS.len(), NAMES.len());
    for round in 1..=args.run.rounds {
        // New servers, because the allocator would give the memory of earlier clients to new ones.
        let redis = Redis::start(&["--maxclients", MAXCLIENTS])?;
        let shape = Shape { settings: settings.clone(), ..Shape::standalone(1, "none") };
        let ours = Cluster::start_program(&program, shape).await?;
        let ours_pid = ours.pid(1).context("server 1 runs")?;
        let servers = [(redis.addr(), redis.pid()), (ours.addr(1, 0), ours_pid)];
        // Blocks no other task, so that an interrupt is noticed.
        let measured = tokio::task::spawn_blocking(move || measure(&servers)).await??;
        for (column, measured) in measured.into_iter().enumerate() {
            eprintln!("round {round}: {}: {}", NAMES[column], measured.map(digits).join(" / "));
            measured.into_iter().enumerate().for_each(|(row, number)| figures.push(row, column, number));
        }
    }

    let mut table = Table::new(["", NAMES[0], NAMES[1], "ratio"]);
    let mut groups = Vec::new();
    for (row, name) in ROWS.iter().enumerate() {
        let spreads = figures.spreads(row);
        let cells = spreads.iter().map(|spread| spread.shown(digits));
        let ratio = Spread::of(&[figures.ratio(row, 1, 0)]);
        table.row([(*name).to_owned()].into_iter().chain(cells).chain([format!("{:.2}", ratio.middle)]));
        groups.push(((*name).to_owned(), vec![ratio]));
    }
    groups.truncate(TIMES);
    let plot = Bars {
        title: "Clients that wait, time divided by that of Redis".to_owned(),
        axis: "ratio of times",
        series: vec![NAMES[1].to_owned()],
        groups,
        mark: Some(1.0),
    };
    Report {
        name: "waiting",
        run: &args.run,
        conditions,
        legend: format!(
            "Median of {} rounds with new servers (lowest–highest), the ratio is the median of those of the rounds; {} replies to BLPOP and \
             {MESSAGES} messages in each, by turns on both servers; `--durability none`",
            args.run.rounds,
            WAITERS * TIMES_SERVED
        ),
        table,
        notes: Vec::new(),
        plot: plot.draw()?,
    }
    .publish()
}

/// The address and the process id of the two servers.
type Servers = [(String, u32); 2];

/// The numbers for [`ROWS`], for each server.
fn measure(servers: &Servers) -> Result<Vec<[f64; ROWS.len()]>> {
    let idle = servers.iter().map(|(addr, pid)| wait_idly(addr, *pid)).collect::<Result<Vec<_>>>()?;
    let (served, told) = (serve(servers)?, publish(servers)?);
    let percentiles = |times: &Histogram, unit: f64| {
        [50.0, 99.0].map(|percent| unit * times.percentile(percent).as_secs_f64())
    };
    let figures = idle.into_iter().zip(served).zip(told).map(|((idle, served), told)| {
        let ([served, served_late], [told, told_late]) = (percentiles(&served, 1e6), percentiles(&told, 1e3));
        let [grown, alone, waiting] = idle;
        [served, served_late, told, told_late, grown, alone, waiting]
    });
    Ok(figures.collect())
}

/// Memory for a waiting client in KiB, and the processor time without and with such clients in percent.
fn wait_idly(addr: &str, pid: u32) -> Result<[f64; 3]> {
    let mut control = Plain::open(addr)?;
    let alone = busy_percent(pid)?;
    let before = resident_bytes(pid)?;
    let idle = wait_for_keys(addr, &mut control, IDLE)?;
    let grown = resident_bytes(pid)?.saturating_sub(before) as f64 / IDLE as f64 / 1024.0;
    let offset = info(&mut control, "master_repl_offset")?;
    let waiting = busy_percent(pid)?;
    let entries = info(&mut control, "master_repl_offset")? - offset;
    ensure!(entries <= OWN_ENTRIES, "{entries} entries came into the log while {IDLE} clients waited");
    drop(idle);
    until(&mut control, "connected_clients", 1)?;
    Ok([grown, alone, waiting])
}

/// Processor time of a process, in percent of a core.
fn busy_percent(pid: u32) -> Result<f64> {
    let pids = [pid];
    let busy = Busy::since_now(&pids)?;
    std::thread::sleep(IDLE_TIME);
    Ok(busy.percents()?[0])
}

/// A field of INFO.
fn info(control: &mut Plain, name: &str) -> Result<u64> {
    let text = control.call(&["INFO"])?.text().context("INFO answers with no text")?;
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    Ok(value.with_context(|| format!("INFO has no {name}"))?.parse()?)
}

fn until(control: &mut Plain, name: &str, value: usize) -> Result<()> {
    let deadline = Instant::now() + 3 * TIMEOUT;
    loop {
        let now = info(control, name)?;
        if now == value as u64 {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "{name} is {now} and does not become {value}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

fn connect(addr: &str) -> Result<TcpStream> {
    let stream = TcpStream::connect(addr)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

/// Reads an array of texts, which has the form of a request.
fn expect(stream: &mut TcpStream, texts: &[&str]) -> Result<()> {
    let expected = encode(texts);
    let mut received = vec![0; expected.len()];
    stream.read_exact(&mut received)?;
    ensure!(received == expected, "{} instead of {texts:?}", received.escape_ascii());
    Ok(())
}

fn key(n: usize) -> String {
    format!("waiting:{n}")
}

/// Opens connections of which each waits for its own key.
fn wait_for_keys(addr: &str, control: &mut Plain, count: usize) -> Result<Vec<TcpStream>> {
    let mut streams = Vec::with_capacity(count);
    for n in 0..count {
        let mut stream = connect(addr)?;
        stream.write_all(&encode(&["BLPOP", &key(n), "0"]))?;
        streams.push(stream);
        if streams.len() % AT_ONCE == 0 {
            until(control, "blocked_clients", streams.len())?;
        }
    }
    until(control, "blocked_clients", count)?;
    Ok(streams)
}

/// Times from LPUSH to the reply of the client that waits.
fn serve(servers: &Servers) -> Result<[Histogram; 2]> {
    let mut times = [Histogram::default(), Histogram::default()];
    let open = |(addr, _): &(String, u32)| Ok((Plain::open(addr)?, Plain::open(addr)?));
    let mut clients = servers.iter().map(open).collect::<Result<Vec<_>>>()?;
    for _ in 0..TIMES_SERVED {
        for ((times, (addr, _)), (control, pusher)) in times.iter_mut().zip(servers).zip(&mut clients) {
            // The connections stay open until all are served: closing one takes processor time, too.
            for (n, waiter) in wait_for_keys(addr, control, WAITERS)?.iter_mut().enumerate() {
                let push = encode(&["LPUSH", &key(n), "x"]);
                let began = Instant::now();
                pusher.send(&push)?;
                expect(waiter, &[&key(n), "x"])?;
                times.record(began.elapsed().as_nanos() as u64, 1);
                pusher.receive()?;
            }
        }
    }
    Ok(times)
}

fn subscribers(addr: &str) -> Result<Vec<TcpStream>> {
    let subscribe = |_| {
        let mut stream = connect(addr)?;
        stream.write_all(&encode(&["SUBSCRIBE", "news"]))?;
        let mut reply = [0; b"*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n".len()];
        stream.read_exact(&mut reply)?;
        Ok(stream)
    };
    (0..SUBSCRIBERS).map(subscribe).collect()
}

/// Times from PUBLISH until the last subscriber has the message.
fn publish(servers: &Servers) -> Result<[Histogram; 2]> {
    let mut times = [Histogram::default(), Histogram::default()];
    let open = |(addr, _): &(String, u32)| Ok((Plain::open(addr)?, subscribers(addr)?));
    let mut clients = servers.iter().map(open).collect::<Result<Vec<_>>>()?;
    let mut random = Random::new(1);
    for _ in 0..MESSAGES {
        for (times, (publisher, subscribers)) in times.iter_mut().zip(&mut clients) {
            // In the order in which the server sends, this thread would wait for each message, and take processor time from the server.
            subscribers.sort_by_cached_key(|_| random.next());
            let began = Instant::now();
            publisher.send(&encode(&["PUBLISH", "news", "hello"]))?;
            for subscriber in subscribers {
                expect(subscriber, &["message", "news", "hello"])?;
            }
            times.record(began.elapsed().as_nanos() as u64, 1);
            publisher.receive()?;
        }
    }
    Ok(times)
}
