//! `bench jobs`: the [jobs](JOBS) of applications on three servers, relative to a Valkey primary with two replicas.
//!
//! All six servers fsync every write. Valkey replicates asynchronously, so it can lose writes that Kvorum keeps.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use kvorum_testkit::redis::oracle::Redis;
use kvorum_testkit::{Cluster, Proxy, Shape};

use crate::harness::comparison::{Comparison, has_valkey};
use crate::harness::job::{JOBS, Job};
use crate::harness::redis_benchmark::{RedisBenchmark, Throughput};
use crate::harness::workload::{Subject, disk};
use crate::harness::{RoundLength, Run};
use crate::soak::load::leaders;

/// Arguments of `cargo xtask bench jobs`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Run only these jobs, separated by commas
    #[arg(long, value_delimiter = ',', value_parser = JOBS.map(|job| job.name))]
    jobs: Vec<String>,
    /// The values of `read-mode` to measure, separated by commas
    #[arg(long, value_delimiter = ',', default_value = "lease,quorum", value_parser = ["lease", "quorum"])]
    read_modes: Vec<String>,
    /// Also measure this Kvorum binary
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    #[command(flatten)]
    length: RoundLength,
    #[command(flatten)]
    run: Run,
}

/// Runs the measurements and prints the results.
pub(crate) async fn run(args: &Args) -> Result<()> {
    args.run.check()?;
    let (program, mut conditions) = args.run.begin()?;
    let peers = Redis::synced_trio(has_valkey())?;
    let peer = Subject::redis_cluster(if has_valkey() { "Valkey" } else { "Redis" }, &peers)?.first_shard();
    let mut deployments = Vec::new();
    for read_mode in &args.read_modes {
        if let Some(baseline) = &args.baseline {
            deployments.push(Deployment::start("baseline, ", baseline, read_mode).await?);
        }
        deployments.push(Deployment::start("", &program, read_mode).await?);
    }
    let ours = deployments.iter().flat_map(|deployment| &deployment.subjects);
    let subjects: Vec<&Subject> = [&peer].into_iter().chain(ours).collect();
    let mut jobs = Vec::from(JOBS);
    jobs.retain(|job| args.jobs.is_empty() || args.jobs.iter().any(|name| name == job.name));

    let mut comparison = Comparison::new(subjects.iter().map(|subject| subject.name.clone()).collect());
    for job in &jobs {
        conditions.measure_disk(&disk()?)?;
        for subject in &subjects {
            job.preload(subject).await?;
        }
        let round = async |column: usize| measure(job, subjects[column], args.length.seconds).await;
        comparison.add(job.name, args.run.rounds, round).await?;
    }
    for Deployment { cluster, first_leaders, .. } in &deployments {
        ensure!(leaders(cluster)? == *first_leaders, "the leader changed during the measurement");
    }
    comparison.publish("jobs", "with two replicas and fsync", &args.run, args.length, conditions)
}

/// Runs one round. Fails on an error reply, or a read of a missing key.
async fn measure(job: &Job, subject: &Subject, seconds: f64) -> Result<Throughput> {
    let arguments = job.arguments();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let load = RedisBenchmark { connections: job.connections, depth: job.depth, arguments: &arguments };
    let misses = subject.info("keyspace_misses").await?;
    let result = load.measure(subject, seconds).await?;
    ensure!(job.preload.is_none() || subject.info("keyspace_misses").await? == misses, "reads found no data");
    Ok(result)
}

/// Three servers and a proxy. Dropping it stops them.
struct Deployment {
    /// The leader's data port, and the proxy.
    subjects: [Subject; 2],
    first_leaders: Vec<String>,
    _proxy: Proxy,
    cluster: Cluster,
}

impl Deployment {
    async fn start(prefix: &str, program: &Path, read_mode: &str) -> Result<Deployment> {
        let settings = vec!["leader-balance = false".to_owned(), format!("read-mode = {read_mode:?}")];
        let shape = Shape { settings, ..Shape::standalone(3, "quorum-fsync") };
        let cluster = Cluster::start_program(program, shape).await?;
        let proxy = Proxy::start(&cluster, &[]).await?;
        let name = |way: &str| format!("{prefix}{way}, {read_mode} reads");
        let subjects = [
            Subject::leader(&name("data port"), &cluster).await?,
            Subject::ours(&name("proxy"), &cluster)?.through(&proxy.addr(), Some(proxy.pid()))?,
        ];
        Ok(Deployment { subjects, first_leaders: leaders(&cluster)?, _proxy: proxy, cluster })
    }
}
