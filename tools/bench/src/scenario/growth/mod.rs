//! `bench growth`: the CPU time of requests must not grow with data, clients or users that they do not concern.
//!
//! Each job runs on two fresh servers, one with ten times the size of the other, in alternating rounds.

mod jobs;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::info_fields;
use kvorum_testkit::os::process::cpu_time;
use kvorum_testkit::{Cluster, Connection, Shape, Value};

use self::jobs::{JOBS, Job};
use crate::harness::figures::{Rounds, digits};
use crate::harness::report::Table;
use crate::harness::{RoundLength, Run};

/// The ratio of the two sizes.
const GROWTH: u64 = 10;
/// Setup commands per pipeline.
const SETUP_DEPTH: usize = 200;
const BLOCKING_TIMEOUT: Duration = Duration::from_secs(30);

/// Arguments of `cargo xtask bench growth`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    run: Run,
    #[command(flatten)]
    length: RoundLength,
    /// Run only the jobs whose name contains this text
    #[arg(long, default_value = "", hide_default_value = true)]
    only: String,
    /// Divide all sizes by this number
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=20))]
    shrink: u64,
}

/// Runs the jobs and prints the results.
pub(crate) async fn run(args: &Args) -> Result<()> {
    args.run.check()?;
    let jobs: Vec<&Job> = JOBS.iter().filter(|job| job.name.contains(&args.only)).collect();
    ensure!(!jobs.is_empty(), "no job matches --only {}", args.only);
    kvorum_platform::process::raise_open_file_limit()?;
    let (program, _) = args.run.begin()?;
    let mut table = Table::new(["Job", "N", "µs at N", "µs at 10 N", "Ratio"]);
    for job in jobs {
        let size = job.size / args.shrink;
        let us = compare(&program, job, size, args).await.context(job.name)?;
        let ratio = us.ratios(0, 1, 0);
        eprintln!("{}: {ratio}", job.name);
        let [small, large] = [0, 1].map(|column| digits(us.spread(0, column).middle));
        table.row([job.name.to_owned(), format!("{size} {}", job.unit), small, large, ratio.to_string()]);
    }
    println!("\nServer CPU time per operation.\n\n{table}");
    Ok(())
}

/// Returns one row, with the microseconds at both sizes.
async fn compare(program: &Path, job: &'static Job, size: u64, args: &Args) -> Result<Rounds> {
    let (mut small, mut large) =
        tokio::try_join!(Server::start(program, job, size), Server::start(program, job, GROWTH * size))?;
    let duration = args.length.duration();
    let mut us = Rounds::new(1, 2);
    for _ in 0..args.run.rounds {
        us.push_row(0, [small.measure(duration).await?, large.measure(duration).await?]);
    }
    small.check().await?;
    large.check().await?;
    Ok(us)
}

/// A server that is set up for one job at one size.
struct Server {
    job: &'static Job,
    size: u64,
    client: Connection,
    blocked: Vec<Connection>,
    /// Number of requests so far.
    sent: u64,
    cluster: Cluster,
}

impl Server {
    async fn start(program: &Path, job: &'static Job, size: u64) -> Result<Server> {
        let cluster = Cluster::start_program(program, Shape::standalone(1, "none")).await?;
        let client = cluster.connect(1, 0).await?;
        let mut server = Server { job, size, client, blocked: Vec::new(), sent: 0, cluster };
        for lines in (job.setup)(size).chunks(SETUP_DEPTH) {
            server.send(lines, jobs::succeeds).await?;
        }
        if job.evicts {
            let used = server.info("used_memory_dataset").await?;
            server.send(&[format!("CONFIG SET maxmemory {used}")], jobs::succeeds).await?;
        }
        for line in (job.blocked)(size) {
            let mut connection = server.cluster.connect(1, 0).await?;
            connection.send(&words(line)).await?;
            server.blocked.push(connection);
        }
        let began = Instant::now();
        while server.info("blocked_clients").await? < server.blocked.len() {
            ensure!(began.elapsed() < BLOCKING_TIMEOUT, "the clients do not block");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(server)
    }

    /// Returns the microseconds of CPU time per operation.
    async fn measure(&mut self, duration: Duration) -> Result<f64> {
        let pid = self.cluster.pid(1).context("the server has stopped")?;
        let cpu_before = cpu_time(pid)?;
        let sent_before = self.sent;
        let began = Instant::now();
        while began.elapsed() < duration {
            let numbers = self.sent..self.sent + self.job.depth;
            self.sent = numbers.end;
            let lines: Vec<String> = numbers.map(|number| (self.job.request)(self.size, number)).collect();
            self.send(&lines, self.job.accepts).await?;
        }
        let operations = (self.sent - sent_before) * (self.job.operations)(self.size);
        Ok(cpu_time(pid)?.saturating_sub(cpu_before).as_secs_f64() * 1e6 / operations as f64)
    }

    /// Checks that the conditions of the job have held.
    async fn check(&mut self) -> Result<()> {
        ensure!(self.info("blocked_clients").await? == self.blocked.len(), "clients were unblocked");
        ensure!(!self.job.evicts || self.info("evicted_keys").await? > 0, "nothing was evicted");
        Ok(())
    }

    async fn send(&mut self, lines: &[String], accepts: fn(&Value) -> bool) -> Result<()> {
        let requests: Vec<_> = lines.iter().map(|line| words(line)).collect();
        for (line, reply) in lines.iter().zip(self.client.pipeline(&requests).await?) {
            ensure!(accepts(&reply), "{line:.80}: {:.200}", reply.to_string());
        }
        Ok(())
    }

    async fn info(&mut self, field: &str) -> Result<usize> {
        let fields = info_fields(&self.client.call(&["INFO"]).await?);
        Ok(fields.get(field).with_context(|| format!("INFO lacks {field}"))?.parse()?)
    }
}
