//! Planned leader transfers while the cluster clients of redis-py and redis-rs work: the application must see no error.
//!
//! Each transfer follows as soon as all clients have worked since the last one. `cargo xtask soak handover`
//! sets `KVORUM_SECONDS` and `KVORUM_EVERY_SECONDS`: the length of the test, and the pause between transfers.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::os::binary::{self, workspace};
use kvorum_testkit::wait;
use kvorum_testkit::{Cluster, Shape};

const THREADS: usize = 3;
/// In this many rounds a thread sends each kind of command.
const ROUNDS: u64 = 10;

fn seconds(variable: &str) -> Duration {
    Duration::from_secs(std::env::var(variable).map_or(0, |text| text.parse().expect("a number of seconds")))
}

/// One thread of an application that uses redis-rs. It checks every reply.
fn redis_rs_works(seed: &str, thread: usize, done: &AtomicU64, stop: &AtomicBool) -> Result<()> {
    let client = redis::cluster::ClusterClient::new(vec![seed.to_owned()])?;
    let mut connection = client.get_connection().context("redis-rs connects")?;
    let (mut rounds, mut counted) = (0u64, [0i64; 8]);
    while !stop.load(Ordering::Relaxed) {
        rounds += 1;
        let key = format!("rs:{thread}:{}", rounds % 50);
        let set: String = redis::cmd("SET").arg(&key).arg(rounds).query(&mut connection).context("SET")?;
        let got: u64 = redis::cmd("GET").arg(&key).query(&mut connection).context("GET")?;
        ensure!(set == "OK" && got == rounds, "{key}: {set}, {got} instead of {rounds}");
        let at = usize::try_from(rounds % 8)?;
        counted[at] += 1;
        let counter = format!("rs:{thread}:counter:{at}");
        let value: i64 = redis::cmd("INCR").arg(&counter).query(&mut connection).context("INCR")?;
        ensure!(value == counted[at], "{counter}: {value} instead of {}", counted[at]);
        let tag = format!("{{rs:{thread}:{}}}", rounds % 7);
        let (a, b) = (format!("{tag}a"), format!("{tag}b"));
        let _: () = redis::cmd("MSET")
            .arg(&a)
            .arg(rounds)
            .arg(&b)
            .arg(rounds)
            .query(&mut connection)
            .context("MSET")?;
        let both: (u64, u64) = redis::cmd("MGET").arg(&a).arg(&b).query(&mut connection).context("MGET")?;
        ensure!(both == (rounds, rounds), "{tag}: {both:?} instead of {rounds}");
        if rounds % 10 == 0 {
            let removed: i64 = redis::cmd("DEL").arg(&key).query(&mut connection).context("DEL")?;
            let left: Option<u64> = redis::cmd("GET").arg(&key).query(&mut connection).context("GET")?;
            ensure!(removed == 1 && left.is_none(), "DEL {key}: {removed}, then {left:?}");
        }
        done.store(rounds, Ordering::Relaxed);
    }
    Ok(())
}

/// Runs `work` while redis-py and `threads` threads of redis-rs check each of their replies. All clients make
/// progress before it, after it, and whenever it calls its argument.
pub(crate) fn under_load(
    cluster: &Cluster,
    threads: usize,
    work: impl FnOnce(&mut dyn FnMut() -> Result<()>) -> Result<()>,
) -> Result<()> {
    let mut python = Command::new(binary::python()?)
        .arg(workspace().join("tests/compat/redis_py_mixed.py"))
        .args(["127.0.0.1", &cluster.base_port(1).to_string()])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut input = python.stdin.take().context("a pipe")?;
    let mut output = BufReader::new(python.stdout.take().context("a pipe")?).lines();
    let seed = &format!("redis://{}/", cluster.addr(1, 0));
    let stop = &AtomicBool::new(false);
    let rounds: Vec<AtomicU64> = (0..threads).map(|_| AtomicU64::new(0)).collect();
    let outcome = std::thread::scope(|scope| {
        let spawn = |(thread, done)| scope.spawn(move || redis_rs_works(seed, thread, done, stop));
        let workers: Vec<_> = rounds.iter().enumerate().map(spawn).collect();
        let mut progress = || {
            let goals: Vec<u64> = rounds.iter().map(|done| done.load(Ordering::Relaxed) + ROUNDS).collect();
            writeln!(input).context("redis-py has ended")?;
            output.next().context("redis-py has ended")??;
            // The error of a thread that has ended is reported below.
            let is_done =
                |n: usize| workers[n].is_finished() || rounds[n].load(Ordering::Relaxed) >= goals[n];
            wait::blocking("redis-rs makes progress", || (0..threads).all(is_done))
        };
        let outcome = progress().and_then(|()| work(&mut progress)).and_then(|()| progress());
        stop.store(true, Ordering::Relaxed);
        for worker in workers {
            worker.join().expect("a worker does not panic").context("redis-rs")?;
        }
        outcome
    });
    drop(input);
    let status = python.wait()?;
    outcome?;
    ensure!(status.success(), "redis-py has failed");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_error_reaches_an_application() -> Result<()> {
    let mut cluster = Cluster::start(Shape::default()).await?;
    let until = Instant::now() + seconds("KVORUM_SECONDS");
    let mut transfers = 0;
    let mut refused = 0;
    under_load(&cluster, THREADS, |progress| {
        while transfers + refused < 9 || Instant::now() < until {
            std::thread::sleep(seconds("KVORUM_EVERY_SECONDS"));
            let shard = transfers % cluster.shape().shards;
            match cluster.handover(shard) {
                Ok(()) => transfers += 1,
                // On a small machine an election may be in progress. The next transfer counts instead.
                Err(why) => {
                    eprintln!("handover of shard {shard}: {why:#}");
                    refused += 1;
                }
            }
            progress()?;
        }
        Ok(())
    })?;
    eprintln!("{transfers} handovers, {refused} refused");
    ensure!(transfers > refused);
    cluster.caught_up().await
}
