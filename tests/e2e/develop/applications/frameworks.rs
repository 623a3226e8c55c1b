//! Frameworks with default settings through a proxy of three shards: with `/1` in their URL, and in database 0.
//!
//! Each runs jobs while leaders die and slots migrate. One job is running throughout each fault, and others keep
//! arriving. No program may see an error, and each job must run once. `frameworks/job.py` describes the programs.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::slots::key_in;
use kvorum_testkit::os::binary::{self, workspace};
use kvorum_testkit::{Cluster, Proxy, Shape, Value, wait};
use tokio::runtime::Handle;

use super::{Program, Workers};
use crate::suite::operate::reshard::{convert, operate};

const DATABASE: u16 = 1;
/// The pause after each job that is sent during a fault.
const PACE: Duration = Duration::from_millis(20);
/// The most jobs that wait, so that a slow worker catches up soon.
const BACKLOG: usize = 20;

/// Two tests for each framework: in a pinned database, and in database 0.
macro_rules! frameworks {
    ($(fn $pinned:ident, fn $sharded:ident: $interpreter:expr, $file:literal;)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $pinned() -> Result<()> {
            runs_each_job_once(DATABASE, $interpreter, $file).await
        }

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $sharded() -> Result<()> {
            runs_each_job_once(0, $interpreter, $file).await
        }
    )*};
}

frameworks! {
    fn pinned_arq, fn sharded_arq: kvorum_xtask::tools::arq_python(), "with_arq.py";
    fn pinned_bullmq, fn sharded_bullmq: binary::python()?, "with_bullmq.py";
    fn pinned_celery, fn sharded_celery: binary::python()?, "with_celery.py";
    fn pinned_channels, fn sharded_channels: binary::python()?, "with_channels.py";
    fn pinned_django, fn sharded_django: binary::python()?, "with_django.py";
    fn pinned_dramatiq, fn sharded_dramatiq: binary::python()?, "with_dramatiq.py";
    fn pinned_rq, fn sharded_rq: binary::python()?, "with_rq.py";
    fn pinned_sidekiq, fn sharded_sidekiq: "ruby".into(), "with_sidekiq.rb";
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn across_shards_bullmq_moves_a_thousand_due_jobs_and_obliterates_its_queue() -> Result<()> {
    let (_cluster, proxy) = start().await?;
    let file = "bullmq_backlog.py";
    let mut program = Program::start(file, command(&binary::python()?, file, &proxy, 0))?;
    // Each wait ends as long as jobs keep running.
    let mut last = String::new();
    while last != "obliterated" {
        wait::until("more jobs run", async || {
            let line = program.says("").await?;
            ensure!(std::mem::replace(&mut last, line) != last, "{last}");
            Ok(())
        })
        .await?;
    }
    program.ends().await?;
    assert_eq!(proxy.connect().await?.call(&["KEYS", "*"]).await?, Value::Array(Vec::new()));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn across_shards_a_killed_workers_job_and_one_of_50_mb_run() -> Result<()> {
    /// Longer than the second after which the programs recover a job. Celery counts in whole seconds.
    const DEAD_TIME: Duration = Duration::from_millis(2100);
    for file in ["with_celery.py", "with_dramatiq.py", "with_rq.py"] {
        let (cluster, proxy) = start().await?;
        let (python, ran, log) =
            (binary::python()?, cluster.dir().join("ran"), cluster.dir().join("workers.log"));
        let hold = ran.with_extension("held");
        File::create(&ran)?;
        File::create(&hold)?;
        let program = || {
            let mut command = command(&python, file, &proxy, 0);
            command.env("RAN", &ran).env("RECOVERS", "1");
            command
        };
        let first = Workers::start(program().arg("worker"), log.clone())?;
        let mut jobs =
            Jobs { producer: Program::start(file, program())?, ran: ran.clone(), sent: Vec::new() };
        jobs.send("held".to_owned()).await?;
        jobs.wait_for_backlog(0).await.context(file)?;
        drop(first);
        tokio::time::sleep(DEAD_TIME).await;
        fs::remove_file(hold)?;
        File::create(&ran)?;

        let _second = Workers::start(program().arg("worker"), log.clone())?;
        let finished = async {
            jobs.wait_for_backlog(0).await?;
            jobs.send("large".to_owned()).await?;
            jobs.wait_for_backlog(0).await?;
            jobs.producer.ends().await
        };
        let outcome = finished.await;
        let log = fs::read_to_string(log)?;
        outcome.with_context(|| format!("{file}: {log:.9999}"))?;
    }
    Ok(())
}

async fn start() -> Result<(Cluster, Proxy)> {
    let cluster = Cluster::start(Shape::default()).await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    Ok((cluster, proxy))
}

fn command(interpreter: &Path, file: &str, proxy: &Proxy, database: u16) -> Command {
    let folder = workspace().join("tests/compat/programs");
    let path = if database == 0 { String::new() } else { format!("/{database}") };
    let mut command = Command::new(interpreter);
    command.arg(file).current_dir(folder.join("frameworks"));
    command.env("PYTHONPATH", &folder).env("PYTHONDONTWRITEBYTECODE", "1").env("PYTHONUNBUFFERED", "1");
    command.env("REDIS_URL", format!("redis://{}{path}", proxy.addr()));
    command
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn celery_sessions_and_counters_run_while_standalone_mode_grows_to_three_shards() -> Result<()> {
    let mut cluster = Cluster::start(convert::shape(3)).await?;
    let proxy = convert::start_proxy(&cluster).await?;
    let mut load = convert::Load::start(&proxy.addr()).await?;
    let grow = async |cluster: &mut Cluster, mut jobs: Jobs| {
        for (number, step) in convert::STEPS.into_iter().enumerate() {
            jobs.run_during(&format!("step-{number}"), async || {
                convert::with_leader_kill(cluster, step).await
            })
            .await?;
            load.progresses().await.context(step)?;
        }
        jobs.finish().await
    };
    run_jobs((&mut cluster, &proxy, 0), binary::python()?, "with_celery.py", grow).await?;
    load.finish(&proxy.addr()).await
}

async fn runs_each_job_once(database: u16, interpreter: PathBuf, file: &'static str) -> Result<()> {
    let (mut cluster, proxy) = start().await?;
    let faults = async |cluster: &mut Cluster, jobs| match database {
        0 => run_while_sharded(cluster, jobs).await,
        _ => run_while_pinned(cluster, jobs).await,
    };
    run_jobs((&mut cluster, &proxy, database), interpreter, file, faults).await
}

/// Starts a framework's worker and producer, and has `faults` send the jobs.
async fn run_jobs(
    (cluster, proxy, database): (&mut Cluster, &Proxy, u16),
    interpreter: PathBuf,
    file: &'static str,
    faults: impl AsyncFnOnce(&mut Cluster, Jobs) -> Result<usize>,
) -> Result<()> {
    let ran = cluster.dir().join("ran");
    File::create(&ran)?;
    let program = || {
        let mut command = command(&interpreter, file, proxy, database);
        command.env("RAN", &ran);
        command
    };
    let workers = Workers::start(program().arg("worker"), cluster.dir().join("workers.log"))?;
    let jobs = Jobs { producer: Program::start(file, program())?, ran, sent: Vec::new() };

    let outcome = faults(cluster, jobs).await;
    let log = fs::read_to_string(&workers.log)?;
    let sent = outcome.with_context(|| format!("the worker's log:\n{log}"))?;
    // A worker survives most errors, and is restarted after the others.
    ensure!(!log.contains("Error") && !log.contains("ERROR"), "the worker saw an error:\n{log}");
    let in_database_0 = proxy.connect().await?.call(&["DBSIZE"]).await?;
    ensure!(database == 0 || in_database_0 == Value::Integer(0), "{in_database_0} keys in database 0");
    eprintln!("applications: {file}: {sent} jobs ran once");
    Ok(())
}

/// Kills the coordinator and another leader, and adds a shard. Returns the number of jobs.
async fn run_while_sharded(cluster: &mut Cluster, mut jobs: Jobs) -> Result<usize> {
    for shard in [0, 2] {
        jobs.run_during(&format!("kill-{shard}"), async || kill_leader(cluster, shard).await).await?;
    }
    jobs.run_during("add-shard", async || operate(cluster, "add-shard").map(drop)).await?;
    jobs.finish().await
}

async fn kill_leader(cluster: &mut Cluster, shard: u16) -> Result<()> {
    let leader = cluster.leader_of(shard).await?;
    cluster.kill(leader)?;
    cluster.leader_of(shard).await?;
    cluster.spawn(leader)?;
    cluster.ready().await
}

/// Takes the database's leader, moves it, and removes its shard. Returns the number of jobs.
async fn run_while_pinned(cluster: &mut Cluster, mut jobs: Jobs) -> Result<usize> {
    let home = kvorum_keyspace::home_slot(DATABASE).context("a pinned database")?;
    let key_at_home = key_in("home", 0, |slot| slot == home.number());
    let first = cluster.shard_of_key(&key_at_home).await?;
    let second = (first + 1) % cluster.shape().shards;

    jobs.run_during("kill", async || kill_leader(cluster, first).await).await?;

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
