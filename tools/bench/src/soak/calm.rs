//! `soak calm`: a nearly idle cluster on a busy machine, with long commands and bulk loads from time to time. Its leaders must stay, and no
//! command may fail.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::encode;
use kvorum_testkit::client::slots::slot_of;
use kvorum_testkit::{Cluster, Connection, Shape, Value};
use parking_lot::Mutex;

use crate::harness::program::Program;
use crate::soak::load::{leaders, tell};

/// Number of keys that one bulk load writes.
const LOAD: usize = 1_000_000;
/// Number of different bulk loads; KEYS looks at the keys of all.
const LOADS: usize = 3;
/// Interval between two SETs on each shard.
const PROBE: Duration = Duration::from_millis(100);
/// Pause between two KEYS, and every how many of them all keys are in the reply.
const KEYS_PAUSE: Duration = Duration::from_secs(3);
const ALL_KEYS_EVERY: usize = 20;
/// Pause between two bulk loads.
const LOAD_PAUSE: Duration = Duration::from_secs(60);
/// Interval between two checks of the leaders.
const CHECK: Duration = Duration::from_secs(10);
/// On a busy machine, a server may need more than one attempt to tell its state.
const ATTEMPTS: u32 = 6;
/// Number of checks for each printed row.
const ROW: u32 = 30;

/// Arguments of `cargo xtask soak calm`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Duration, in minutes
    #[arg(long, default_value_t = 60)]
    minutes: u64,
    /// Number of programs that compute without a pause meanwhile
    #[arg(long, default_value_t = 12)]
    loops: u32,
    #[command(flatten)]
    program: Program,
}

/// Runs the cluster, prints how long its commands took, and fails after an error or a change of a leader.
pub(crate) async fn run(args: &Args) -> Result<()> {
    ensure!((1..=1440).contains(&args.minutes), "--minutes must be in 1..=1440");
    let cluster = Cluster::start_program(&args.program.get()?, Shape::default()).await?;
    let busiest = cluster.leader(0).await?;
    let slots = cluster.slots_of(0).await?;
    let loads = Arc::new(write_loads(cluster.dir(), |slot| {
        slots.iter().any(|(first, last)| (*first..=*last).contains(&slot))
    })?);
    for load in &*loads {
        bulk_load(&busiest, load).await?;
    }
    let before = leaders(&cluster)?;
    println!("leaders and terms: {}; {}\n", before.join(", "), args.program);
    println!("Longest times in ms, and how many there were\n");
    println!("| minute | SET | KEYS | bulk load | load average |\n|---|---|---|---|---|");
    let _loops = Loops::start(args.loops)?;
    let longest = Arc::new([const { Mutex::new((Duration::ZERO, 0)) }; 3]);
    let note = {
        let longest = Arc::clone(&longest);
        move |what: usize, took: Duration| {
            let (most, times) = &mut *longest[what].lock();
            *most = took.max(*most);
            *times += 1;
        }
    };
    let mut clients = tokio::task::JoinSet::new();
    for shard in 0..cluster.shape().shards {
        let slot = cluster.slots_of(shard).await?.first().context("a shard without slots")?.0;
        clients.spawn(probe(cluster.leader(shard).await?, slot, note.clone()));
    }
    clients.spawn(ask_for_keys(busiest.clone(), note.clone()));
    clients.spawn(load_again(busiest, loads, note));
    let (began, mut checks) = (Instant::now(), 0);
    while began.elapsed() < Duration::from_secs(60 * args.minutes) {
        let checked = async {
            tokio::time::sleep(CHECK).await;
            let mut attempts = (0..ATTEMPTS).map(|_| leaders(&cluster));
            let now = attempts.find_map(Result::ok).context("a server does not tell its state")?;
            ensure!(now == before, "a leader or a term changed: {}", now.join(", "));
            anyhow::Ok(())
        };
        let result = tokio::select! {
            checked = checked => checked,
            Some(failed) = clients.join_next() => failed?.context("a command failed"),
        };
        if result.is_err() {
            tell(&cluster).await;
        }
        result?;
        checks += 1;
        if checks % ROW == 0 {
            let load = std::fs::read_to_string("/proc/loadavg")?;
            let cells = longest.each_ref().map(|longest| {
                let (most, times) = std::mem::take(&mut *longest.lock());
                format!("{} ({times})", most.as_millis())
            });
            let load = load.split(' ').next().unwrap_or_default();
            println!("| {} | {} | {load} |", began.elapsed().as_secs() / 60, cells.join(" | "));
        }
    }
    println!("\nno error and no change of a leader in {:.0?}", began.elapsed());
    Ok(())
}

/// Writes the files for the bulk loads. All keys lie in slots that `wanted` accepts.
fn write_loads(dir: &Path, wanted: impl Fn(u16) -> bool) -> Result<Vec<PathBuf>> {
    let mut keys =
        (0..).map(|n: u32| format!("session:{n:08}")).filter(|key| wanted(slot_of(key.as_bytes())));
    let files = (0..LOADS).map(|number| {
        let path = dir.join(format!("load-{number}"));
        let mut file = BufWriter::new(File::create(&path)?);
        for key in keys.by_ref().take(LOAD) {
            file.write_all(&encode(&["SET", &key, "x"]))?;
        }
        file.flush()?;
        Ok(path)
    });
    files.collect()
}

/// Sends a file with `redis-cli --pipe`.
async fn bulk_load(addr: &str, load: &Path) -> Result<()> {
    let (host, port) = addr.rsplit_once(':').context("no port")?;
    let mut client = Command::new("redis-cli");
    client.args(["-h", host, "-p", port, "--pipe"]).stdin(File::open(load)?).stderr(Stdio::inherit());
    let output = tokio::task::spawn_blocking(move || client.output()).await?.context("redis-cli")?;
    let text = String::from_utf8_lossy(&output.stdout);
    let expected = format!("errors: 0, replies: {LOAD}");
    ensure!(output.status.success() && text.contains(&expected), "redis-cli --pipe: {text}");
    Ok(())
}

async fn probe(addr: String, slot: u16, note: impl Fn(usize, Duration)) -> Result<()> {
    let mut client = Connection::open(&addr).await?;
    let key = kvorum_testkit::client::slots::key_in("probe", 0, |other| other == slot);
    loop {
        let began = Instant::now();
        let reply = client.call(&["SET", &key, "1"]).await?;
        ensure!(reply == Value::ok(), "SET: {reply:?}");
        note(0, began.elapsed());
        tokio::time::sleep(PROBE).await;
    }
}

async fn ask_for_keys(addr: String, note: impl Fn(usize, Duration)) -> Result<()> {
    let mut client = Connection::open(&addr).await?;
    for turn in 1_usize.. {
        let (pattern, least) =
            if turn.is_multiple_of(ALL_KEYS_EVERY) { ("session:*", LOAD * LOADS) } else { ("*:none", 0) };
        let began = Instant::now();
        let reply = client.call(&["KEYS", pattern]).await?;
        ensure!(
            reply.items().is_some_and(|keys| keys.len() == least),
            "KEYS {pattern}: a wrong number of keys"
        );
        note(1, began.elapsed());
        drop(reply);
        tokio::time::sleep(KEYS_PAUSE).await;
    }
    Ok(())
}

async fn load_again(addr: String, loads: Arc<Vec<PathBuf>>, note: impl Fn(usize, Duration)) -> Result<()> {
    for load in loads.iter().cycle() {
        tokio::time::sleep(LOAD_PAUSE).await;
        let began = Instant::now();
        bulk_load(&addr, load).await?;
        note(2, began.elapsed());
    }
    Ok(())
}

/// Shells that compute without a pause.
struct Loops(Vec<Child>);

impl Loops {
    fn start(number: u32) -> Result<Loops> {
        // They also end when this process is killed.
        let work = format!("while [ -d /proc/{} ]; do :; done", std::process::id());
        let mut loops = Loops(Vec::new());
        for _ in 0..number {
            loops.0.push(Command::new("sh").args(["-c", &work]).spawn().context("sh")?);
        }
        Ok(loops)
    }
}

impl Drop for Loops {
    fn drop(&mut self) {
        for busy in &mut self.0 {
            // Fails if it has ended by itself.
            let _ = busy.kill();
            let _ = busy.wait();
        }
    }
}
