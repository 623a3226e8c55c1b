//! Unmodified client libraries, with every way to lose a leader: kill -9, SIGSTOP, a server that is cut off, and a planned leader transfer.
//! Each library must find the new leader by itself, and no acknowledged write may be lost.
//!
//! Every server has its own network namespace, which needs root. Each client has one writer. It marks increasing numbers in its own string,
//! in the shard whose leader fails, with a SETRANGE of one byte. So a delayed write after an indefinite error cannot undo another write.
//! redis-py, redis-cli and hiredis are separate programs in this directory, which print the result of each number; redis-rs runs in this
//! process. The gaps between acknowledged writes are printed, not checked.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use kvorum_testkit::client::slots::key_in;
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::os::binary::{self, workspace};
use kvorum_testkit::repetitions;
use kvorum_testkit::wait;
use kvorum_testkit::{Cluster, Connection, Fault, Nemesis, Network, Shape, Value};
use redis::sentinel::{SentinelClient, SentinelServerType};

const MASTER: &str = "mymaster";
/// The writer whose connection is closed at every change of leader.
const LEADER_PORT: &str = "leader port";
/// Errors count for this long after a leader transfer, because the former leader closes connections later.
const AFTERMATH: Duration = Duration::from_secs(2);
/// After this many acknowledged writes in a row a client counts as recovered. The first one may have been in transit before the fault.
const WELL: usize = 10;
/// Pause between two writes of a client.
const PACE: Duration = Duration::from_millis(5);
/// Time-outs that docs/develop/clients.md recommends.
const CONNECT: Duration = Duration::from_secs(1);
const REPLY: Duration = Duration::from_secs(2);

/// The results that a client has reported so far.
#[derive(Default)]
struct Told {
    acknowledged: Vec<u64>,
    last: Option<Instant>,
    /// Longest gap between acknowledged writes since the step began.
    longest: Duration,
    errors: BTreeMap<String, usize>,
    /// Number of acknowledged writes in a row since the fault.
    well: usize,
}

impl Told {
    fn acknowledged(&mut self, number: u64) {
        let now = Instant::now();
        self.longest = self.longest.max(self.last.map_or(Duration::ZERO, |last| now - last));
        self.last = Some(now);
        self.well += 1;
        self.acknowledged.push(number);
    }

    fn failed(&mut self, kind: &str) {
        *self.errors.entry(kind.to_owned()).or_default() += 1;
    }

    /// The errors since the step began.
    fn errors(&self) -> String {
        let errors: Vec<String> = self.errors.iter().map(|(kind, times)| format!("{kind} {times}")).collect();
        errors.join(", ")
    }
}

/// A writing client.
struct Writer {
    name: &'static str,
    key: String,
    told: Arc<Mutex<Told>>,
    /// The separate program, or `None` for a thread of this process.
    program: Option<Child>,
    stopped: Arc<AtomicBool>,
}

impl Writer {
    fn new(name: &'static str, n: usize, slots: &[(u16, u16)]) -> Writer {
        let of_shard = |slot| slots.iter().any(|&(first, last)| (first..=last).contains(&slot));
        let key = key_in("writer", n as u64, of_shard);
        Writer { name, key, told: Arc::default(), program: None, stopped: Arc::default() }
    }

    /// Starts a program that writes, and prints `ok NUMBER` and `error KIND`.
    fn run(mut self, mut command: Command, kind: &str, addrs: &[String]) -> Result<Writer> {
        command.args([kind, &self.key, MASTER]).args(addrs);
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        let mut program = command.spawn().with_context(|| format!("starting {}", self.name))?;
        let lines = BufReader::new(program.stdout.take().context("a pipe")?).lines();
        self.program = Some(program);
        let told = Arc::clone(&self.told);
        std::thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                let mut told = told.lock().expect("no panic");
                match line.split_once(' ') {
                    Some(("ok", number)) => told.acknowledged(number.parse().expect("a number")),
                    Some(("error", kind)) => told.failed(kind),
                    _ => told.failed(&line),
                }
            }
        });
        Ok(self)
    }

    /// Writes from a thread of this process; `mark` marks a number.
    fn spawn(self, mut mark: impl FnMut(&str, u64) -> redis::RedisResult<()> + Send + 'static) -> Writer {
        let (key, told, stopped) = (self.key.clone(), Arc::clone(&self.told), Arc::clone(&self.stopped));
        std::thread::spawn(move || {
            for number in 1.. {
                if stopped.load(Ordering::Relaxed) {
                    return;
                }
                match mark(&key, number) {
                    Ok(()) => told.lock().expect("no panic").acknowledged(number),
                    Err(error) => told.lock().expect("no panic").failed(&kind_of(&error)),
                }
                std::thread::sleep(PACE);
            }
        });
        self
    }

    fn told(&self) -> std::sync::MutexGuard<'_, Told> {
        self.told.lock().expect("no panic")
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Relaxed);
        if let Some(program) = &mut self.program {
            let _ = program.kill();
            let _ = program.wait();
        }
    }
}

fn kind_of(error: &redis::RedisError) -> String {
    match error.code() {
        Some(code) => code.to_owned(),
        None if error.is_timeout() => "timeout".to_owned(),
        None => format!("{:?}", error.kind()),
    }
}

/// The writers that are separate programs: redis-py, redis-cli and hiredis.
fn programs(
    cluster: &Cluster,
    kind: &'static str,
    addrs: &[String],
    slots: &[(u16, u16)],
) -> Result<Vec<Writer>> {
    let source = |name: &str| workspace().join("tests/compat").join(name);
    let hiredis = cluster.dir().join("hiredis");
    let mut compile = Command::new("cc");
    compile.args(["-O1", "-Wall", "-Wextra", "-Werror", "-o"]).arg(&hiredis);
    succeed(compile.arg(source("client_failover.c")).arg("-lhiredis"))?;
    let python = || -> Result<Command> {
        let mut python = Command::new(binary::python()?);
        python.arg(source("client_failover.py"));
        Ok(python)
    };
    let asyncio = format!("{kind}-asyncio");
    Ok(vec![
        Writer::new("redis-py", 0, slots).run(python()?, kind, addrs)?,
        Writer::new("redis-py asyncio", 1, slots).run(python()?, &asyncio, addrs)?,
        Writer::new("redis-cli", 2, slots).run(Command::new(source("client_failover.sh")), kind, addrs)?,
        Writer::new("hiredis", 3, slots).run(Command::new(hiredis), kind, addrs)?,
    ])
}

fn setrange(key: &str, number: u64) -> redis::Cmd {
    redis::cmd("SETRANGE").arg(key).arg(number).arg("x").clone()
}

fn urls(addrs: &[String]) -> Vec<String> {
    addrs.iter().map(|addr| format!("redis://{addr}/")).collect()
}

/// The blocking and the asynchronous `ClusterClient` of redis-rs. When the known leader does not answer, the client keeps asking the same
/// server, so it needs a new connection after an error.
fn redis_rs_cluster(addrs: &[String], slots: &[(u16, u16)]) -> Result<Vec<Writer>> {
    let builder = || {
        redis::cluster::ClusterClient::builder(urls(addrs))
            .connection_timeout(CONNECT)
            .response_timeout(REPLY)
            .min_retry_wait(10)
            .max_retry_wait(100)
    };
    // The blocking client may wait for the reply time-out again at each retry.
    let (blocking_client, client) = (builder().retries(2).build()?, builder().build()?);
    let mut own = None;
    let blocking = move |key: &str, number: u64| {
        let mut connection = match own.take() {
            Some(connection) => connection,
            None => blocking_client.get_connection()?,
        };
        setrange(key, number).exec(&mut connection)?;
        own = Some(connection);
        Ok(())
    };
    let runtime = tokio::runtime::Handle::current();
    let mut shared = None;
    let not_blocking = move |key: &str, number: u64| {
        runtime.block_on(async {
            let mut connection = match shared.take() {
                Some(connection) => connection,
                None => client.get_async_connection().await?,
            };
            setrange(key, number).exec_async(&mut connection).await?;
            shared = Some(connection);
            Ok(())
        })
    };
    Ok(vec![
        Writer::new("redis-rs", 4, slots).spawn(blocking),
        Writer::new("redis-rs async", 5, slots).spawn(not_blocking),
    ])
}

/// The `SentinelClient` of redis-rs. After an error the application must ask it for a new connection.
fn redis_rs_sentinel(addrs: &[String], slots: &[(u16, u16)]) -> Result<Vec<Writer>> {
    let mut client = SentinelClient::build(urls(addrs), MASTER, None, SentinelServerType::Master)?;
    let settings = redis::AsyncConnectionConfig::new()
        .set_connection_timeout(Some(CONNECT))
        .set_response_timeout(Some(REPLY));
    let runtime = tokio::runtime::Handle::current();
    let mut connection = None;
    let mark = move |key: &str, number: u64| {
        runtime.block_on(async {
            let mut master = match connection.take() {
                Some(master) => master,
                None => client.get_async_connection_with_config(&settings).await?,
            };
            setrange(key, number).exec_async(&mut master).await?;
            connection = Some(master);
            Ok(())
        })
    };
    Ok(vec![Writer::new("redis-rs async", 4, slots).spawn(mark)])
}

/// A plain client of redis-rs. After an error it connects to the next leader port, as it would through a load balancer.
fn leader_ports(cluster: &Cluster, slots: &[(u16, u16)]) -> Writer {
    let addrs: Vec<String> = cluster.numbers().map(|number| cluster.leader_port(number)).collect();
    let (mut urls, mut own) = (urls(&addrs).into_iter().cycle(), None);
    Writer::new(LEADER_PORT, 5, slots).spawn(move |key: &str, number: u64| {
        let mut connection = match own.take() {
            Some(connection) => connection,
            None => {
                redis::Client::open(urls.next().expect("a cycle"))?.get_connection_with_timeout(CONNECT)?
            }
        };
        connection.set_read_timeout(Some(REPLY))?;
        setrange(key, number).exec(&mut connection)?;
        own = Some(connection);
        Ok(())
    })
}

/// All writers of a cluster, with their results.
struct Trial {
    /// Declared first, so that the writers end before the cluster.
    writers: Vec<Writer>,
    cluster: Cluster,
    /// For each step: its name, and the longest gap in seconds and the errors of each writer, in the order of the writers.
    steps: Vec<(&'static str, Vec<(f64, String)>)>,
}

impl Trial {
    /// Runs one step, then waits until every client writes again.
    async fn step(
        &mut self,
        name: &'static str,
        act: impl AsyncFnOnce(&mut Cluster) -> Result<()>,
    ) -> Result<()> {
        for writer in &self.writers {
            let mut told = writer.told();
            (told.longest, told.errors) = (Duration::ZERO, BTreeMap::new());
        }
        act(&mut self.cluster).await.context(name)?;
        self.writers.iter().for_each(|writer| writer.told().well = 0);
        wait::until(&format!("all clients write after {name}"), async || {
            for writer in &self.writers {
                let told = writer.told();
                ensure!(
                    told.well >= WELL,
                    "{}: {} writes, errors: {}",
                    writer.name,
                    told.well,
                    told.errors()
                );
            }
            Ok(())
        })
        .await?;
        let outcome = |writer: &Writer| {
            let told = writer.told();
            (told.longest.as_secs_f64(), told.errors())
        };
        self.steps.push((name, self.writers.iter().map(outcome).collect()));
        Ok(())
    }

    /// Runs a leader transfer, during which no client may see an error.
    async fn handover(
        &mut self,
        name: &'static str,
        act: impl AsyncFnOnce(&mut Cluster) -> Result<()>,
    ) -> Result<()> {
        self.cluster.caught_up().await?;
        self.step(name, async |cluster: &mut Cluster| {
            act(cluster).await?;
            tokio::time::sleep(AFTERMATH).await;
            Ok(())
        })
        .await?;
        let (_, outcomes) = self.steps.last().expect("it was one");
        for (writer, (_, errors)) in self.writers.iter().zip(outcomes) {
            ensure!(errors.is_empty(), "{name}: {}: {errors}", writer.name);
        }
        Ok(())
    }

    /// Causes a fault of the leader, and ends it.
    async fn harm(&mut self, names: [&'static str; 2], fault: impl Fn(u16) -> Fault) -> Result<()> {
        self.cluster.ready().await?;
        let victim = self.cluster.server_of(&self.cluster.leader(0).await?);
        self.step(names[0], async |cluster: &mut Cluster| cluster.inflict(&fault(victim))).await?;
        self.step(names[1], async |cluster: &mut Cluster| {
            cluster.heal()?;
            cluster.caught_up().await?;
            cluster.ready().await
        })
        .await
    }

    /// A table with steps as rows and clients as columns, then the errors.
    fn table(&self) -> String {
        let row = |name: &str, cells: Vec<String>| format!("| {name} | {} |\n", cells.join(" | "));
        let names = self.writers.iter().map(|writer| writer.name.to_owned()).collect();
        let mut text = row(self.cluster.shape().mode, names);
        text.push_str(&format!("|{}\n", "---|".repeat(1 + self.writers.len())));
        for (name, outcomes) in &self.steps {
            text.push_str(&row(name, outcomes.iter().map(|(gap, _)| format!("{gap:.2}")).collect()));
        }
        let count = |writer: &Writer| writer.told().acknowledged.len().to_string();
        text.push_str(&row("acknowledged", self.writers.iter().map(count).collect()));
        for (n, writer) in self.writers.iter().enumerate() {
            let errors = self.steps.iter().map(|(name, outcomes)| (name, &outcomes[n].1));
            let errors = errors.filter(|(_, errors)| !errors.is_empty());
            let errors: Vec<String> = errors.map(|(name, errors)| format!("{name}: {errors}")).collect();
            text.push_str(&format!("errors of {}: {}\n", writer.name, errors.join("; ")));
        }
        text
    }

    /// Stops the writers and checks that all acknowledged writes are there.
    async fn nothing_is_lost(&mut self) -> Result<()> {
        self.cluster.ready().await?;
        let leader = self.cluster.leader(0).await?;
        let mut connection = Connection::open(&leader).await?;
        for writer in self.writers.drain(..) {
            let acknowledged = std::mem::take(&mut writer.told().acknowledged);
            let (name, key) = (writer.name, writer.key.clone());
            drop(writer);
            let reply = connection.call(&["GET", &key]).await?;
            let Value::Bulk(marks) = &reply else { bail!("{name}: GET {key}: {reply}") };
            let is_there = |number: &&u64| marks.get(**number as usize) == Some(&b'x');
            let lost = acknowledged.iter().filter(|number| !is_there(number)).count();
            ensure!(lost == 0, "{name}: {lost} of {} acknowledged writes are lost", acknowledged.len());
        }
        Ok(())
    }
}

async fn trial(shape: Shape) -> Result<()> {
    // Disables automatic leader transfers, which would disturb the steps.
    let settings = vec!["leader-balance = false".to_owned()];
    let cluster = Cluster::start(Shape { network: Network::Namespaces, settings, ..shape }).await?;
    let is_cluster = cluster.shape().mode == "cluster";
    let slots = cluster.slots_of(0).await?;
    let (kind, addrs) = if is_cluster {
        ("cluster", cluster.numbers().map(|n| cluster.addr(n, 0)).collect::<Vec<_>>())
    } else {
        ("sentinel", cluster.numbers().map(|n| cluster.sentinel_addr(n)).collect())
    };
    let mut writers = programs(&cluster, kind, &addrs, &slots)?;
    writers.extend(if is_cluster {
        redis_rs_cluster(&addrs, &slots)?
    } else {
        redis_rs_sentinel(&addrs, &slots)?
    });
    writers.extend((!is_cluster).then(|| leader_ports(&cluster, &slots)));
    let mut trial = Trial { writers, cluster, steps: Vec::new() };
    let done = all_harms(&mut trial).await;
    eprintln!("Longest gaps between acknowledged writes, in seconds:\n{}", trial.table());
    if done.is_err() {
        trial.cluster.print_logs();
    }
    done?;
    trial.nothing_is_lost().await
}

async fn all_harms(trial: &mut Trial) -> Result<()> {
    trial.step("nothing", async |_: &mut Cluster| Ok(())).await?;
    trial.harm(["kill -9", "start"], Fault::Kill).await?;
    trial.harm(["SIGSTOP", "SIGCONT"], Fault::Freeze).await?;
    trial.harm(["cut off", "healed"], Fault::Unplug).await?;
    for _ in 0..repetitions(1, 3) {
        trial.handover("failover by a client", transfer_leadership).await?;
        trial.handover("kvorum cluster failover", async |cluster: &mut Cluster| cluster.handover(0)).await?;
    }
    trial.cluster.ready().await?;
    let victim = trial.cluster.server_of(&trial.cluster.leader(0).await?);
    trial.step("SIGTERM", async |cluster: &mut Cluster| cluster.stop(victim).await.map(drop)).await?;
    trial
        .step("start", async |cluster: &mut Cluster| {
            cluster.spawn(victim)?;
            cluster.ready().await
        })
        .await
}

/// Requests a leader transfer as clients do.
async fn transfer_leadership(cluster: &mut Cluster) -> Result<()> {
    let before = cluster.leader(0).await?;
    let other = cluster.numbers().find(|n| cluster.addr(*n, 0) != before).context("a follower")?;
    let reply = if cluster.shape().mode == "cluster" {
        cluster.connect(other, 0).await?.call(&["CLUSTER", "FAILOVER"]).await?
    } else {
        Connection::open(&cluster.sentinel_addr(other)).await?.call(&["SENTINEL", "FAILOVER", MASTER]).await?
    };
    ensure!(reply == Value::ok(), "{reply}");
    // The former leader knows of the transfer before the other servers do.
    cluster
        .wait("another server leads", async |cluster: &mut Cluster| {
            let leader = cluster.leader(0).await?;
            ensure!(leader != before, "{leader} does");
            Ok(())
        })
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_clients_recover_by_themselves() -> Result<()> {
    trial(Shape::default()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sentinel_clients_recover_by_themselves() -> Result<()> {
    trial(Shape { leader_ports: true, ..Shape::standalone(3, "quorum-fsync") }).await
}
