//! `bench console`: the cost of open pages of the web console, in processor time of the servers and in latency of other clients.
//!
//! All pages ask the same server, at the pace of the page. Rounds with and without pages alternate.

use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use kvorum_testkit::loadgen::Pace;
use kvorum_testkit::loadgen::template::Template;
use kvorum_testkit::{Cluster, Shape, client::http};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use crate::harness::figures::{Busy, Rounds, digits};
use crate::harness::program::Program;
use crate::harness::report::Table;
use crate::harness::workload::{KEYS, Load, Subject, VALUES};

const PAGES: u32 = 10;
/// Largest accepted processor time of the pages on a server, in percent of a core.
const CORE_BAR: f64 = 1.0;
/// Largest accepted ratio of the median p99 with and without pages.
const LATENCY_BAR: f64 = 1.05;
/// The part of each second in which all pages ask for the state of the cluster.
const PHASE_MS: u64 = 100;
/// Pause of a page between two questions for clients and slow commands.
const DETAILS_PAUSE: Duration = Duration::from_secs(10);
/// SETs a second while the latency is measured.
const RATE: u64 = 2_000;
const WARM_UP: Duration = Duration::from_millis(500);

/// Arguments of `cargo xtask bench console`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of rounds, each with and without pages
    #[arg(long, default_value_t = 15)]
    rounds: u32,
    /// Duration of each measurement, in seconds
    #[arg(long, default_value_t = 4)]
    seconds: u64,
    #[command(flatten)]
    program: Program,
}

/// Runs the measurement, prints the result, and fails when the pages cost too much.
pub(crate) async fn run(args: &Args) -> Result<()> {
    ensure!((3..=100).contains(&args.rounds), "--rounds must be in 3..=100");
    ensure!((1..=60).contains(&args.seconds), "--seconds must be in 1..=60");
    let length = Duration::from_secs(args.seconds);
    let shape = Shape { durability: "quorum-memory", ..Shape::default() };
    let cluster = Cluster::start_program(&args.program.get()?, shape).await?;
    let subject = Subject::ours("Kvorum", &cluster)?;
    let values = VALUES[0];
    subject.load(values, KEYS).await?;
    let set = Template::set(values.prefix, values.bytes);
    let pace = Pace::Open { per_second: RATE, warm_up: WARM_UP, length };
    let pids = cluster.numbers().map(|number| cluster.pid(number).context("a server runs"));
    let pids = pids.collect::<Result<Vec<_>>>()?;

    // A row without pages and one with them. The columns are the servers' percentages of a core, then the p99 in milliseconds.
    let mut rounds = Rounds::new(2, pids.len() + 1);
    for round in 0..args.rounds {
        // The order changes from round to round, so that neither of them always follows the other.
        for row in [round % 2, 1 - round % 2] {
            let (close, pages) = open_pages(cluster.http_addr(1), row * PAGES)?;
            // All pages have asked for everything once.
            tokio::time::sleep(Duration::from_secs(1)).await;
            let busy = Busy::since_now(&pids)?;
            tokio::time::sleep(length).await;
            let cores = busy.percents()?;
            let measured = subject.measure(&set, values.prefix, Load::new(1, pace)).await?.load;
            let p99 = measured.latency.percentile(99.0).as_secs_f64() * 1e3;
            rounds.push_row(row as usize, cores.into_iter().chain([p99]));
            drop(close);
            pages.join().map_err(|_| anyhow!("the pages panicked"))??;
        }
        eprintln!("round {} of {}", round + 1, args.rounds);
    }

    let servers = cluster.numbers().map(|number| format!("server {number}, % of a core"));
    let columns = [String::new()].into_iter().chain(servers).chain(["p99 of SET, ms".to_owned()]);
    let mut table = Table::new(columns);
    let [without, with] = [0, 1].map(|row| rounds.spreads(row));
    for (name, row) in [("no page".to_owned(), &without), (format!("{PAGES} pages of server 1"), &with)] {
        table.row([name].into_iter().chain(row.iter().map(|value| value.shown(digits))));
    }
    println!(
        "3 servers, 3 shards, `quorum-memory`; median of {} interleaved rounds of {} s (lowest–highest); processor time without other clients, \
         p99 at {RATE} SET/s; {}\n",
        args.rounds, args.seconds, args.program
    );
    println!("{table}");
    let added = with.iter().zip(&without).map(|(with, without)| with.middle - without.middle);
    let core = added.take(pids.len()).fold(0.0, f64::max);
    let latency = with[pids.len()].middle / without[pids.len()].middle;
    println!("the pages take {core:.2} % of a core on a server, and multiply the p99 by {latency:.2}");
    ensure!(core < CORE_BAR, "the pages take more than {CORE_BAR} % of a core");
    ensure!(latency <= LATENCY_BAR, "the p99 grows by more than {:.0} %", 100.0 * (LATENCY_BAR - 1.0));
    Ok(())
}

/// Opens pages, until the sender is dropped. Their thread has the lowest priority, because browsers run elsewhere.
fn open_pages(addr: String, pages: u32) -> Result<(oneshot::Sender<()>, JoinHandle<Result<()>>)> {
    let (close, closed) = oneshot::channel();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let run = async move {
        let mut questions = JoinSet::new();
        for number in 0..pages {
            questions.spawn(ask_overview(addr.clone()));
            questions.spawn(ask_details(addr.clone(), DETAILS_PAUSE * number / PAGES));
        }
        tokio::select! {
            Some(ended) = questions.join_next() => bail!("a page got no answer: {ended:?}"),
            _ = closed => Ok(()),
        }
    };
    let thread = std::thread::Builder::new().spawn(move || {
        kvorum_platform::cpu::lower_thread_priority(19)?;
        runtime.block_on(run)
    })?;
    Ok((close, thread))
}

/// Asks for the state of the cluster as an open page does: all pages at the same moment of each second. Ends only when a request fails.
async fn ask_overview(addr: String) -> Result<()> {
    let mut after_ms = 0;
    loop {
        let answer = http::get(&addr, &format!("/console/overview?after={after_ms}")).await?;
        let answer: serde_json::Value = serde_json::from_str(&answer.body)?;
        let now_ms = answer["now_ms"].as_u64().context("an answer has a time")?;
        let last = answer["rows"].as_array().and_then(|rows| rows.last()?[0].as_u64());
        after_ms = last.unwrap_or(after_ms);
        tokio::time::sleep(Duration::from_millis(1_000 + PHASE_MS - now_ms % 1_000)).await;
    }
}

/// Asks for clients and slow commands, with the pause of a page.
async fn ask_details(addr: String, delay: Duration) -> Result<()> {
    tokio::time::sleep(delay).await;
    loop {
        http::get(&addr, "/console/details").await?;
        tokio::time::sleep(DETAILS_PAUSE).await;
    }
}
