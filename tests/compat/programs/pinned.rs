//! Frameworks with default settings and `/1` in their URL, through a proxy of three shards.
//!
//! Each runs jobs while its database loses its leader, moves, and loses its shard. One job is running throughout each
//! fault, and others keep arriving. No program may see an error, and each job must run once. `pinned/job.py` describes
//! the programs.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::slots::key_in;
use kvorum_testkit::os::binary::{self, workspace};
use kvorum_testkit::{Cluster, Proxy, Shape, Value, wait};
use tokio::runtime::Handle;

use super::super::reshard::operate;
use super::{Program, Workers};

const DATABASE: u16 = 1;
/// The pause after each job that is sent during a fault.
const PACE: Duration = Duration::from_millis(20);
/// The most jobs that wait, so that a slow worker catches up soon.
const BACKLOG: usize = 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn arq() -> Result<()> {
    runs_each_job_once(kvorum_xtask::tools::arq_python(), "with_arq.py").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bullmq() -> Result<()> {
    runs_each_job_once(binary::python()?, "with_bullmq.py").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn celery() -> Result<()> {
    runs_each_job_once(binary::python()?, "with_celery.py").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn channels() -> Result<()> {
    runs_each_job_once(binary::python()?, "with_channels.py").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn django() -> Result<()> {
    runs_each_job_once(binary::python()?, "with_django.py").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dramatiq() -> Result<()> {
    runs_each_job_once(binary::python()?, "with_dramatiq.py").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rq() -> Result<()> {
    runs_each_job_once(binary::python()?, "with_rq.py").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sidekiq() -> Result<()> {
    runs_each_job_once("ruby".into(), "with_sidekiq.rb").await
}

async fn runs_each_job_once(interpreter: PathBuf, file: &'static str) -> Result<()> {
    let mut cluster = Cluster::start(Shape::default()).await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    let ran = cluster.dir().join("ran");
    File::create(&ran)?;
    let folder = workspace().join("tests/compat/programs");
    let program = || {
        let mut command = Command::new(&interpreter);
        command.arg(file).current_dir(folder.join("pinned"));
        command.env("PYTHONPATH", &folder).env("PYTHONDONTWRITEBYTECODE", "1").env("PYTHONUNBUFFERED", "1");
        command.env("REDIS_URL", format!("redis://{}/{DATABASE}", proxy.addr())).env("RAN", &ran);
        command
    };
    let workers = Workers::start(program().arg("worker"), cluster.dir().join("workers.log"))?;
    let jobs = Jobs { producer: Program::start(file, program())?, ran, sent: Vec::new() };

    let outcome = run_through_faults(&mut cluster, jobs).await;
    let log = fs::read_to_string(&workers.log)?;
    let sent = outcome.with_context(|| format!("the worker's log:\n{log}"))?;
    // A worker survives most errors, and is restarted after the others.
    ensure!(!log.contains("Error") && !log.contains("ERROR"), "the worker saw an error:\n{log}");
    let in_database_0 = proxy.connect().await?.call(&["DBSIZE"]).await?;
    ensure!(in_database_0 == Value::Integer(0), "{in_database_0} keys in database 0");
    eprintln!("programs: {file}: {sent} jobs ran once");
    Ok(())
}

/// Returns the number of jobs.
async fn run_through_faults(cluster: &mut Cluster, mut jobs: Jobs) -> Result<usize> {
    let home = kvorum_keyspace::home_slot(DATABASE).context("a pinned database")?;
    let key_at_home = key_in("home", 0, |slot| slot == home.number());
    let first = cluster.shard_of_key(&key_at_home).await?;
    let second = (first + 1) % cluster.shape().shards;

    let leader = cluster.leader_of(first).await?;
    jobs.run_during("kill", async || {
        cluster.kill(leader)?;
        cluster.leader_of(first).await?;
        cluster.spawn(leader)?;
        cluster.ready().await
    })
    .await?;

    let move_db = format!("move-db {DATABASE} --to {second}");
    jobs.run_during("move-db", async || operate(cluster, &move_db).map(drop)).await?;
    ensure!(cluster.shard_of_key(&key_at_home).await? == second, "the database has not moved");

    let remove_shard = format!("remove-shard --shard {second}");
    jobs.run_during("remove-shard", async || operate(cluster, &remove_shard).map(drop)).await?;
    jobs.finish().await
}

/// A producer, and the jobs that it has sent.
struct Jobs {
    producer: Program,
    /// The file to which each job appends its name.
    ran: PathBuf,
    sent: Vec<String>,
}

impl Jobs {
    /// Starts a job that outlasts the fault, and sends others meanwhile.
    async fn run_during(&mut self, name: &str, fault: impl AsyncFnOnce() -> Result<()>) -> Result<()> {
        let hold = self.ran.with_extension(name);
        File::create(&hold)?;
        self.send(name.to_owned()).await?;
        self.wait_for_backlog(0).await?;

        // The fault blocks this thread while a command runs, so another one sends.
        let runtime = Handle::current();
        let (in_progress, end) = mpsc::channel::<()>();
        let jobs = &mut *self;
        tokio::task::block_in_place(|| {
            std::thread::scope(|scope| {
                let sender = scope.spawn(|| runtime.block_on(jobs.send_until(end)));
                let outcome = runtime.block_on(fault());
                drop(in_progress);
                outcome.and(sender.join().expect("the sender does not panic"))
            })
        })
        .with_context(|| format!("during {name}"))?;

        fs::remove_file(hold)?;
        self.send(format!("after-{name}")).await?;
        self.wait_for_backlog(0).await
    }

    /// Sends jobs until the channel closes.
    async fn send_until(&mut self, end: Receiver<()>) -> Result<()> {
        loop {
            self.send(format!("job-{}", self.sent.len())).await?;
            self.wait_for_backlog(BACKLOG).await?;
            if end.recv_timeout(PACE) != Err(RecvTimeoutError::Timeout) {
                return Ok(());
            }
        }
    }

    async fn send(&mut self, name: String) -> Result<()> {
        self.producer.notify(&name)?;
        self.producer.says(&format!("sent {name}")).await?;
        self.sent.push(name);
        Ok(())
    }

    async fn wait_for_backlog(&self, limit: usize) -> Result<()> {
        wait::until("the jobs start", async || {
            let ran = fs::read_to_string(&self.ran)?;
            let started: BTreeSet<&str> = ran.lines().collect();
            let waiting: Vec<_> = self.sent.iter().filter(|name| !started.contains(name.as_str())).collect();
            ensure!(waiting.len() <= limit, "these have not started: {waiting:?}");
            Ok(())
        })
        .await
    }

    /// Waits until the framework has recorded all jobs as done, so that it would repeat none later. Returns their number.
    async fn finish(mut self) -> Result<usize> {
        self.producer.ends().await?;
        let ran = fs::read_to_string(&self.ran)?;
        let mut ran: Vec<&str> = ran.lines().collect();
        ran.sort_unstable();
        self.sent.sort_unstable();
        ensure!(ran == self.sent, "sent {:?}, but ran {ran:?}", self.sent);
        Ok(ran.len())
    }
}
