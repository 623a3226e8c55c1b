//! Programs that people run on Redis, unmodified, while leaders come and go: libraries for locks, limits and caches, job queues, and the
//! applications in `examples/`.
//!
//! They find three servers by Sentinel; those that can also use a cluster. The files in Python and Ruby are in `tests/compat/programs`. Every program
//! goes through a leader transfer, during which it may see no error, the `kill -9` of a leader, and its return.

mod frameworks;

use std::fs::File;
use std::io::{BufRead, BufReader, Write, pipe};
use std::path::PathBuf;
use std::process::{Child, ChildStdin, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use kvorum_testkit::os::binary::{self, workspace};
use kvorum_testkit::repetitions;
use kvorum_testkit::wait::{self, Fatal};
use kvorum_testkit::{Cluster, Connection, Proxy, Shape, Value};
use rustix::process::{Pid, Signal};

/// Number of lines that are shown of a program that failed.
const TAIL_LINES: usize = 30;

/// A program that runs beside the faults.
struct Program {
    name: &'static str,
    process: Child,
    input: Option<ChildStdin>,
    /// The lines that it printed, on both outputs.
    lines: Arc<Mutex<Vec<String>>>,
    /// Number of lines that the test has read.
    read: usize,
    /// Collects the lines, until the program closes its outputs.
    reader: JoinHandle<()>,
}

impl Program {
    fn start(name: &'static str, mut command: Command) -> Result<Program> {
        let (output, end) = pipe()?;
        command.stdin(Stdio::piped()).stdout(end.try_clone()?).stderr(end);
        let mut process = command.spawn().with_context(|| format!("starting {name}"))?;
        let (input, lines) = (process.stdin.take(), Arc::new(Mutex::new(Vec::new())));
        let heard = Arc::clone(&lines);
        let reader = std::thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                heard.lock().expect("no panic").push(line);
            }
        });
        Ok(Program { name, process, input, lines, read: 0, reader })
    }

    /// Starts a Python program of this suite, or an example.
    fn python(name: &'static str, arguments: &[&str], addresses: &[String]) -> Result<Program> {
        let mut python = Command::new(binary::python()?);
        python.args(arguments).args(addresses).current_dir(workspace());
        Program::start(name, python)
    }

    /// Sends it a line.
    fn notify(&mut self, line: &str) -> Result<()> {
        let input = self.input.as_mut().context("its input is open")?;
        writeln!(input, "{line}").with_context(|| format!("{} does not listen", self.name))
    }

    /// Waits for its next line that contains `text`.
    async fn says(&mut self, text: &str) -> Result<String> {
        wait::until(&format!("{} says {text:?}", self.name), async || {
            let has_ended = self.reader.is_finished();
            let heard = self.lines.lock().expect("no panic").get(self.read..).unwrap_or_default().to_vec();
            if let Some(at) = heard.iter().position(|line| line.contains(text)) {
                self.read += at + 1;
                return Ok(heard[at].clone());
            }
            let output = anyhow!("its output ends with:\n{}", self.tail());
            Err(if has_ended { output.context(Fatal) } else { output })
        })
        .await
    }

    /// Tells it of a step, and waits until it has worked since. A planned step may cause no error.
    async fn survives(&mut self, step: &str) -> Result<()> {
        self.notify(step)?;
        let said = self.says(&format!("{step}: ")).await?;
        eprintln!("applications: {}: {said}", self.name);
        ensure!(
            step != TRANSFER || said.ends_with("errors: none"),
            "a planned step disturbs a program: {said}"
        );
        Ok(())
    }

    /// Closes its input, waits until it has ended well, and returns its last line.
    async fn ends(mut self) -> Result<String> {
        self.input = None;
        let status = self.exit().await?;
        ensure!(status.success(), "{} ended with {status}:\n{}", self.name, self.tail());
        Ok(self.tail().lines().last().unwrap_or_default().to_owned())
    }

    /// Ends it as service managers do, and waits as [`Program::ends`] does.
    async fn interrupted(self) -> Result<String> {
        self.signal(Signal::TERM)?;
        self.ends().await
    }

    async fn exit(&mut self) -> Result<ExitStatus> {
        wait::until(&format!("{} ends", self.name), async || {
            self.process.try_wait()?.filter(|_| self.reader.is_finished()).with_context(|| self.tail())
        })
        .await
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let pid = self.process.id().try_into().ok().and_then(Pid::from_raw).context("a process id")?;
        rustix::process::kill_process(pid, signal).with_context(|| format!("signalling {}", self.name))
    }

    fn tail(&self) -> String {
        let lines = self.lines.lock().expect("no panic");
        lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Starts three servers. Only the test transfers leaderships.
async fn start(shape: Shape) -> Result<Cluster> {
    Cluster::start(Shape { settings: vec!["leader-balance = false".to_owned()], ..shape }).await
}

fn sentinels(cluster: &Cluster) -> Vec<String> {
    cluster.numbers().map(|number| cluster.sentinel_addr(number)).collect()
}

fn nodes(cluster: &Cluster) -> Vec<String> {
    cluster.numbers().map(|number| cluster.addr(number, 0)).collect()
}

const TRANSFER: &str = "leader transfer";

/// Transfers a leadership, kills the next leader, and starts it again. After each step, `works` waits until the programs work.
async fn lose_leaders(
    cluster: &mut Cluster,
    mut works: impl AsyncFnMut(&'static str) -> Result<()>,
) -> Result<()> {
    tokio::task::block_in_place(|| cluster.handover(0))?;
    works(TRANSFER).await?;
    cluster.ready().await?;
    let leader = cluster.server_of(&cluster.leader(0).await?);
    cluster.kill(leader)?;
    works("kill -9").await?;
    cluster.spawn(leader)?;
    cluster.ready().await?;
    works("return").await
}

async fn libraries(shape: Shape) -> Result<()> {
    let mut cluster = start(shape).await?;
    let (kind, addresses) = match cluster.shape().mode {
        "standalone" => ("sentinel", sentinels(&cluster)),
        _ => ("cluster", nodes(&cluster)),
    };
    let program = Program::python("libraries", &["tests/compat/programs/libraries.py", kind], &addresses)?;
    outlives_leaders(&mut cluster, program).await
}

/// Checks a program that says after each step which errors it saw, and at its end whether all was well.
async fn outlives_leaders(cluster: &mut Cluster, mut program: Program) -> Result<()> {
    program.says("start: ").await?;
    lose_leaders(cluster, async |step| program.survives(step).await).await?;
    let said = program.ends().await?;
    ensure!(said.ends_with(": ok"), "{said}");
    eprintln!("applications: {said}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_limits_and_caches_keep_their_promises() -> Result<()> {
    libraries(Shape::standalone(3, "quorum-fsync")).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_and_limits_keep_their_promises_on_a_cluster() -> Result<()> {
    libraries(Shape::default()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cache_of_rails_keeps_its_promises() -> Result<()> {
    let mut cluster = start(Shape::standalone(3, "quorum-fsync")).await?;
    let mut ruby = Command::new("ruby");
    ruby.arg("tests/compat/programs/rails_cache.rb").args(sentinels(&cluster)).current_dir(workspace());
    outlives_leaders(&mut cluster, Program::start("cache of Rails", ruby)?).await
}

/// The workers of a job queue: a program with several processes. As in production, it is started again when it ends, because some versions
/// of RQ and Celery give up when a connection breaks at a bad moment.
struct Workers {
    process: Child,
    log: PathBuf,
}

impl Workers {
    fn start(python: &Command, log: PathBuf) -> Result<Workers> {
        // `timeout` makes a process group, and ends it even if nothing else does.
        let mut command = Command::new("timeout");
        command.args(["--kill-after", "5", "3600", "sh", "-c", "while :; do \"$0\" \"$@\"; sleep 0.2; done"]);
        command.arg(python.get_program()).args(python.get_args());
        command.current_dir(python.get_current_dir().context("a directory")?);
        command.envs(python.get_envs().filter_map(|(name, value)| Some((name, value?))));
        let output = File::create(&log)?;
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        Ok(Workers { process: command.spawn().context("starting workers")?, log })
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        if let Some(group) = self.process.id().try_into().ok().and_then(Pid::from_raw) {
            let _ = rustix::process::kill_process_group(group, Signal::KILL);
        }
        let _ = self.process.wait();
    }
}

/// Python with these arguments, for a program of a job queue.
fn queue_python(cluster: &Cluster, arguments: &[&str]) -> Result<Command> {
    let (mut python, folder) = (Command::new(binary::python()?), workspace().join("tests/compat/programs"));
    python
        .args(arguments)
        .current_dir(&folder)
        .env("PYTHONPATH", &folder)
        .env("PYTHONDONTWRITEBYTECODE", "1");
    python.env("SENTINELS", sentinels(cluster).join(",")).env("RAN", cluster.dir().join("ran"));
    Ok(python)
}

/// Runs a producer and workers of a job queue, both with these arguments for Python.
async fn job_queue(name: &'static str, producer: &str, workers: &[&str]) -> Result<()> {
    let mut cluster = start(Shape::standalone(3, "quorum-fsync")).await?;
    let workers = Workers::start(&queue_python(&cluster, workers)?, cluster.dir().join("workers.log"))?;
    let mut producer = Program::start(name, queue_python(&cluster, &[producer])?)?;
    let done = match producer.survives("start").await {
        Ok(()) => lose_leaders(&mut cluster, async |step| producer.survives(step).await).await,
        failed => failed,
    };
    let done = match done {
        Ok(()) => producer.ends().await,
        Err(error) => Err(error),
    };
    if done.is_err() {
        let log = std::fs::read_to_string(&workers.log)?;
        let lines: Vec<&str> = log.lines().collect();
        eprintln!("--- workers:\n{}", lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n"));
    }
    eprintln!("applications: {name}: {}", done?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_job_of_rq_runs() -> Result<()> {
    job_queue("RQ", "rq_jobs.py", &["-m", "rq.cli", "worker-pool", "-n", "2", "-c", "rq_jobs", "jobs"]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_job_of_celery_runs() -> Result<()> {
    let options = ["--without-mingle", "--without-gossip", "--concurrency", "2", "--loglevel", "INFO"];
    let worker = [&["-m", "celery", "-A", "celery_jobs", "worker"], &options[..]].concat();
    job_queue("Celery", "celery_jobs.py", &worker).await
}

/// A port of the cluster's block that no server uses.
fn balancer_addr(cluster: &Cluster) -> String {
    format!("127.0.0.1:{}", cluster.base_port(1) + 910)
}

/// Starts HAProxy with the shipped configuration.
fn haproxy(cluster: &Cluster) -> Result<Program> {
    let mut haproxy = Command::new("/usr/sbin/haproxy");
    haproxy.args(["-db", "-f"]).arg(workspace().join("deploy/haproxy/haproxy.cfg"));
    haproxy.env("LISTEN", balancer_addr(cluster));
    haproxy.envs(cluster.numbers().map(|number| (format!("SERVER_{number}"), cluster.leader_port(number))));
    Program::start("HAProxy", haproxy)
}

/// Connects through the balancer to a particular server.
async fn balanced_to(cluster: &Cluster, server: u16) -> Result<Connection> {
    wait::until("the balancer chooses the server", async || {
        let mut client = Connection::open(&balancer_addr(cluster)).await?;
        let info = client.call(&["CLIENT", "INFO"]).await?.text().unwrap_or_default();
        ensure!(info.contains(&format!("laddr={} ", cluster.leader_port(server))), "{info}");
        Ok(client)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plain_url_behind_haproxy_leaves_a_hung_server_but_not_a_draining_one() -> Result<()> {
    /// Long enough for several checks to fail, and half of what a transaction may take.
    const PAUSE: Duration = Duration::from_millis(1500);
    let mut cluster = start(Shape { leader_ports: true, ..Shape::standalone(3, "quorum-fsync") }).await?;
    let _haproxy = haproxy(&cluster)?;
    let server = cluster.follower_of(0).await?;
    let mut client = balanced_to(&cluster, server).await?;
    cluster.freeze(server)?;
    ensure!(client.receive_within(wait::TIMEOUT).await.is_err(), "a client still waits for a hung server");
    cluster.thaw(server)?;

    let mut client = balanced_to(&cluster, server).await?;
    for command in [&["SET", "n", "0"][..], &["MULTI"], &["INCR", "n"]] {
        client.call(command).await?;
    }
    let endpoint = cluster.leader_port(server);
    let finish = async {
        wait::until("the listener closes", async || Connection::open(&endpoint).await.is_err()).await?;
        tokio::time::sleep(PAUSE).await;
        Ok(client.call(&["EXEC"]).await?)
    };
    let (_, reply) = tokio::try_join!(cluster.stop(server), finish)?;
    ensure!(reply == Value::Array(vec![Value::Integer(1)]), "{reply}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plain_url_behind_haproxy_outlives_leaders() -> Result<()> {
    let mut cluster = start(Shape { leader_ports: true, ..Shape::standalone(3, "quorum-fsync") }).await?;
    let _haproxy = haproxy(&cluster)?;
    let (mut program, _workers) = plain_url(&cluster, &balancer_addr(&cluster), &[]).await?;
    cluster.kill(cluster.server_of(&cluster.leader(0).await?))?;
    program.survives("kill -9").await?;
    let said = program.ends().await?;
    ensure!(said.ends_with(": ok"), "{said}");
    eprintln!("applications: plain URL: {said}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn celery_and_rq_notice_no_failover_through_the_proxy() -> Result<()> {
    let mut cluster = start(Shape::standalone(3, "quorum-fsync")).await?;
    let proxy = Proxy::start(&cluster, &["--failover-hold-ms=30000"]).await?;
    let (mut program, _workers) = plain_url(&cluster, &proxy.addr(), &["--exactly-once"]).await?;
    lose_leaders(&mut cluster, async |step| program.survives(step).await).await?;
    let said = program.ends().await?;
    ensure!(said.ends_with(": ok"), "{said}");
    eprintln!("applications: proxy: {said}");
    Ok(())
}

/// Starts Celery, RQ and django-redis with nothing but this address, and waits until they work.
async fn plain_url(cluster: &Cluster, addr: &str, flags: &[&str]) -> Result<(Program, [Workers; 2])> {
    let url = format!("redis://{addr}");
    let python = |arguments: &[&str]| {
        let mut python = queue_python(cluster, arguments)?;
        python.env("URL", &url);
        anyhow::Ok(python)
    };
    let celery =
        ["-m", "celery", "-A", "plain_url", "worker", "--without-mingle", "--without-gossip", "-c", "1"];
    let rq = ["-m", "rq.cli", "worker", "--url", &url, "--worker-class", "rq.SimpleWorker", "jobs"];
    let workers = [
        Workers::start(&python(&celery)?, cluster.dir().join("celery.log"))?,
        Workers::start(&python(&rq)?, cluster.dir().join("rq.log"))?,
    ];
    let mut program = Program::start("plain URL", python(&[&["plain_url.py"], flags].concat())?)?;
    program.survives("start").await?;
    Ok((program, workers))
}

/// Fills a queue with `KVORUM_BACKLOG` jobs, starts its workers, and kills the leader when they have run a part.
async fn backlog(name: &'static str, workers: &[&str]) -> Result<()> {
    let jobs: u64 = std::env::var("KVORUM_BACKLOG")
        .map_or(Ok(repetitions(300, 1_000)), |jobs| jobs.parse())
        .context("KVORUM_BACKLOG")?;
    let mut cluster = start(Shape::standalone(3, "quorum-fsync")).await?;
    let mut producer =
        Program::start(name, queue_python(&cluster, &["backlog.py", name, &jobs.to_string()])?)?;
    while !producer.says("progress: ").await?.ends_with("filled") {}
    // The last job waits for this file, so the workers cannot finish before the kill.
    let gate = cluster.dir().join("gate");
    let mut workers = queue_python(&cluster, workers)?;
    workers.env("GATE", &gate).env("GATED_JOB", (jobs - 1).to_string());
    let _workers = Workers::start(&workers, cluster.dir().join("workers.log"))?;
    let mut killed_at = None;
    loop {
        let said = producer.says("progress: ").await?;
        let Some(ran) =
            said.strip_suffix(" ran").and_then(|said| said.rsplit(' ').next()?.parse::<u64>().ok())
        else {
            break;
        };
        if killed_at.is_none() && ran >= jobs / 10 {
            cluster.kill(cluster.server_of(&cluster.leader(0).await?))?;
            killed_at = Some(ran);
            File::create(&gate)?;
        }
    }
    let said = producer.ends().await?;
    ensure!(
        said.ends_with(": ok") && killed_at.is_some_and(|ran| ran < jobs),
        "{said}; killed at {killed_at:?}"
    );
    eprintln!("applications: {name}: {jobs} jobs: {said}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backlog_of_rq_is_worked_off() -> Result<()> {
    let options = [
        "-n",
        "4",
        "--worker-class",
        "rq.SimpleWorker",
        "--logging-level",
        "WARNING",
        "-c",
        "rq_jobs",
        "jobs",
    ];
    backlog("rq", &[&["-m", "rq.cli", "worker-pool"], &options[..]].concat()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backlog_of_celery_is_worked_off() -> Result<()> {
    backlog(
        "celery",
        &[
            "-m",
            "celery",
            "-A",
            "celery_jobs",
            "worker",
            "--without-mingle",
            "--without-gossip",
            "--concurrency",
            "2",
        ],
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backlog_of_bullmq_is_worked_off() -> Result<()> {
    backlog("bullmq", &["backlog.py", "bullmq-worker"]).await
}

/// Waits until an example, which reports every second, has worked for two seconds.
async fn reports(example: &mut Program, step: &str) -> Result<()> {
    let mut last = String::new();
    for _ in 0..2 {
        last = loop {
            let line = example.says(" s: ").await?;
            // It says this, or names an error, while it finds no leader.
            if !line.contains(": 0 requests") && !line.contains("Error") {
                break line;
            }
        };
    }
    eprintln!("applications: {}: {step}: {}", example.name, last.trim_start());
    Ok(())
}

const SESSION_STORE: &str = "examples/session-store/session_store.py";
const USAGE_COUNTERS: &str = "examples/usage-counters/usage_counters.py";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_are_locked_and_saved() -> Result<()> {
    let mut cluster = start(Shape::standalone(3, "quorum-fsync")).await?;
    let mut store = Program::python(
        "session store",
        &[SESSION_STORE, "--misroute", "--sentinels"],
        &[sentinels(&cluster).join(",")],
    )?;
    reports(&mut store, "start").await?;
    lose_leaders(&mut cluster, async |step| reports(&mut store, step).await).await?;
    let leader = cluster.server_of(&cluster.leader(0).await?);
    cluster.freeze(leader)?;
    // A shorter pause can end just after the example's timeout, where a late write remains possible.
    tokio::time::sleep(Duration::from_secs(3)).await;
    reports(&mut store, "pause").await?;
    cluster.thaw(leader)?;
    reports(&mut store, "end of the pause").await?;
    eprintln!("applications: session store: {}", store.interrupted().await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_and_usage_counters_are_right_on_a_cluster() -> Result<()> {
    let mut cluster = start(Shape::default()).await?;
    let nodes = [nodes(&cluster).join(",")];
    let mut store = Program::python("session store", &[SESSION_STORE, "--cluster"], &nodes)?;
    let mut counters = Program::python("usage counters", &[USAGE_COUNTERS], &nodes)?;
    let mut works = async |step| {
        reports(&mut store, step).await?;
        reports(&mut counters, step).await
    };
    works("start").await?;
    lose_leaders(&mut cluster, works).await?;
    eprintln!("applications: session store: {}", store.interrupted().await?);
    eprintln!("applications: usage counters: {}", counters.interrupted().await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_shared_cluster_example_keeps_its_sessions_and_counters() -> Result<()> {
    let cluster =
        Cluster::start(Shape { servers: 1, durability: "none", leader_ports: true, ..Shape::default() })
            .await?;
    let url = format!("redis://{}", cluster.leader_port(1));
    let mut example =
        Program::python("shared cluster", &["examples/shared-cluster/shared_cluster.py", "--url"], &[url])?;
    let entries = example.says("cache entries: ").await?;
    ensure!(!entries.contains("10000 of"), "{entries}");
    assert_eq!(example.ends().await?, "sessions: 300 of 300, counters: 300 of 300");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cached_entities_are_current_while_others_are_evicted() -> Result<()> {
    let settings = ["maxmemory = \"150kb\"", "maxmemory-policy = \"allkeys-lfu\""].map(str::to_owned).into();
    let mut cluster =
        Cluster::start(Shape { settings, leader_ports: true, ..Shape::standalone(3, "quorum-fsync") })
            .await?;
    let leader = cluster.server_of(&cluster.leader(0).await?);
    let url = format!("redis://{}", cluster.leader_port(leader % 3 + 1));
    let mut cache =
        Program::python("entity cache", &["examples/entity-cache/entity_cache.py", "--url"], &[url])?;
    cache.says(" hits").await?;
    cluster.kill(leader)?;
    reports(&mut cache, "kill -9").await?;
    cache.says(" hits").await?;
    eprintln!("applications: entity cache: {}", cache.interrupted().await?);
    Ok(())
}
