//! The measured systems, and the requests to them.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvorum_platform::cpu::children_usage;
use kvorum_testkit::client::cluster_slots;
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::info_fields;
use kvorum_testkit::loadgen::template::Template;
use kvorum_testkit::loadgen::{self, Measured, Pace, Plan, Target, single, spread};
use kvorum_testkit::os::process::cpu_time;
use kvorum_testkit::redis::oracle::Redis;
use kvorum_testkit::{Cluster, Connection, Shape, os::binary};

use super::redis_benchmark::RedisBenchmark;

/// Number of keys of each size that are loaded before the measurement.
pub(crate) const KEYS: u32 = 100_000;
pub(crate) const CONNECTIONS: usize = 50;
/// Numbers of requests that a connection sends at once.
pub(crate) const DEPTHS: [usize; 2] = [1, 16];
const WARM_UP: Duration = Duration::from_millis(300);
/// Pause for work that the previous measurement left, such as a snapshot.
const REST: Duration = Duration::from_millis(100);
/// Number of requests that a connection sends at once while data are loaded.
const LOADING_DEPTH: usize = 64;

/// Keys with values of one size.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Values {
    pub(crate) name: &'static str,
    /// The prefix of the keys; with the number a key has 16 bytes.
    pub(crate) prefix: &'static str,
    pub(crate) bytes: usize,
}

/// The value sizes for measurements of throughput.
pub(crate) const VALUES: [Values; 2] =
    [Values { name: "3 B", prefix: "key:", bytes: 3 }, Values { name: "1 KiB", prefix: "big:", bytes: 1024 }];

/// A measured system.
#[derive(Clone, Debug)]
pub(crate) struct Subject {
    pub(crate) name: String,
    /// The address of one of its servers.
    pub(crate) addr: SocketAddr,
    /// Whether it is a cluster with slots.
    cluster: bool,
    /// The database that the load uses.
    database: u16,
    /// The process ids of its servers.
    pids: Vec<u32>,
}

/// The way in which requests are sent.
#[derive(Clone, Debug)]
pub(crate) struct Load {
    /// Number of requests that a connection sends at once.
    pub(crate) depth: usize,
    pub(crate) connections: usize,
    /// Number of threads of the generator.
    pub(crate) threads: usize,
    pub(crate) pace: Pace,
    /// Keys have numbers below this.
    pub(crate) keys: u32,
}

impl Load {
    /// A load with the usual number of connections and one thread.
    pub(crate) fn new(depth: usize, pace: Pace) -> Load {
        Load { depth, connections: CONNECTIONS, threads: 1, pace, keys: KEYS }
    }
}

/// The result of a measurement.
pub(crate) struct Outcome {
    pub(crate) load: Measured,
    /// Processor time of all servers per request, in microseconds.
    pub(crate) server_us: f64,
}

impl Subject {
    /// A single redis-server.
    pub(crate) fn redis(name: &str, redis: &Redis) -> Result<Subject> {
        let pids = vec![redis.pid()];
        Ok(Subject { name: name.to_owned(), addr: redis.addr().parse()?, cluster: false, database: 0, pids })
    }

    /// A Redis Cluster.
    pub(crate) fn redis_cluster(name: &str, nodes: &[Redis]) -> Result<Subject> {
        let first = nodes.first().context("a cluster has nodes")?;
        let pids = nodes.iter().map(Redis::pid).collect();
        Ok(Subject { cluster: true, pids, ..Subject::redis(name, first)? })
    }

    /// A Kvorum cluster, in either mode.
    pub(crate) fn ours(name: &str, cluster: &Cluster) -> Result<Subject> {
        let standalone = cluster.shape().mode == "standalone";
        let pids = cluster.numbers().filter_map(|number| cluster.pid(number)).collect();
        Ok(Subject {
            name: name.to_owned(),
            addr: cluster.addr(1, 0).parse()?,
            cluster: !standalone,
            database: 0,
            pids,
        })
    }

    /// A Kvorum cluster whose requests all go to the current leader of shard 0.
    pub(crate) async fn leader(name: &str, cluster: &Cluster) -> Result<Subject> {
        Subject::ours(name, cluster)?.through(&cluster.leader(0).await?, None)
    }

    /// Sends all requests to the first address, whatever their keys are.
    pub(crate) fn first_shard(self) -> Subject {
        Subject { cluster: false, ..self }
    }

    /// Sends all requests to an endpoint, or to a proxy whose CPU time then counts, too.
    pub(crate) fn through(mut self, addr: &str, proxy_pid: Option<u32>) -> Result<Subject> {
        self.pids.extend(proxy_pid);
        Ok(Subject { addr: addr.parse()?, cluster: false, ..self })
    }

    /// Sends the load to this database.
    pub(crate) fn in_database(self, database: u16) -> Subject {
        Subject { database, ..self }
    }

    /// The current leaders, with the keys among `0..count` that belong to each.
    async fn targets(&self, prefix: &str, count: u32, connections: usize) -> Result<Vec<Target>> {
        if !self.cluster {
            let targets = single(self.addr, count, connections).into_iter();
            return Ok(targets.map(|target| Target { database: self.database, ..target }).collect());
        }
        let ranges = cluster_slots(&mut Connection::open(&self.addr.to_string()).await?).await?;
        let leaders = ranges.iter().map(|range| &range.leader).collect::<BTreeSet<_>>().len();
        spread(&ranges, prefix, count, connections.max(leaders))
    }

    /// Sends requests with keys of this prefix and measures them.
    pub(crate) async fn measure(&self, template: &Template, prefix: &str, load: Load) -> Result<Outcome> {
        tokio::time::sleep(REST).await;
        self.measure_at_once(template, prefix, load).await
    }

    /// Like [`measure`](Self::measure), without a pause before.
    pub(crate) async fn measure_at_once(
        &self,
        template: &Template,
        prefix: &str,
        load: Load,
    ) -> Result<Outcome> {
        let Load { depth, connections, threads, pace, keys } = load;
        let mut targets = self.targets(prefix, keys, connections).await?;
        // With fewer connections than leaders, the other leaders get no requests.
        targets.truncate(connections);
        let plan = Plan { template: template.clone(), depth, targets, threads, pace };
        let before = self.cpu_time()?;
        let load = generate(plan).await.with_context(|| self.name.clone())?;
        let took = self.cpu_time()?.saturating_sub(before);
        Ok(Outcome { server_us: took.as_secs_f64() * 1e6 / load.all_replies.max(1) as f64, load })
    }

    /// Processor time of all servers so far.
    pub(crate) fn cpu_time(&self) -> Result<Duration> {
        self.pids.iter().map(|pid| cpu_time(*pid)).sum()
    }

    /// Reads a numeric field of INFO.
    pub(crate) async fn info(&self, field: &str) -> Result<u64> {
        let reply = Connection::open(&self.addr.to_string()).await?.call(&["INFO", "everything"]).await?;
        Ok(info_fields(&reply).get(field).with_context(|| format!("INFO lacks {field}"))?.parse()?)
    }

    /// Sets keys `0..count`.
    pub(crate) async fn load(&self, values: Values, count: u32) -> Result<()> {
        self.fill(Template::set(values.prefix, values.bytes), values.prefix, count).await
    }

    /// Sends a request with one key for each number in `0..count`.
    pub(crate) async fn fill(&self, template: Template, prefix: &str, count: u32) -> Result<()> {
        self.fill_in_pipelines(template, prefix, count, LOADING_DEPTH).await
    }

    /// Like [`fill`](Self::fill), with this many requests in each pipeline.
    pub(crate) async fn fill_in_pipelines(
        &self,
        template: Template,
        prefix: &str,
        count: u32,
        depth: usize,
    ) -> Result<()> {
        let plan = Plan {
            template,
            depth,
            targets: self.targets(prefix, count, 6).await?,
            threads: 1,
            pace: Pace::Once,
        };
        let measured = generate(plan).await.with_context(|| format!("loading {}", self.name))?;
        ensure!(measured.all_replies == u64::from(count), "{} of {count} keys", measured.all_replies);
        Ok(())
    }
}

/// One redis-server without persistence, and one server of ours without durability.
pub(crate) struct Pair {
    pub(crate) subjects: [Subject; 2],
    /// They stop when this is dropped.
    pub(crate) servers: (Redis, Cluster),
}

impl Pair {
    pub(crate) async fn start(program: &Path, shape: Shape) -> Result<Pair> {
        let redis = Redis::start(&[])?;
        let ours = Cluster::start_program(program, shape).await?;
        let subjects = [Subject::redis("Redis", &redis)?, Subject::ours("Kvorum", &ours)?.first_shard()];
        Ok(Pair { subjects, servers: (redis, ours) })
    }

    /// Sends the request in a [line](Template::parse) to both servers, for each number in `0..count`.
    pub(crate) async fn fill(&self, line: &'static str, count: u32) -> Result<()> {
        for subject in &self.subjects {
            subject.fill(Template::parse(line), "", count).await?;
        }
        Ok(())
    }

    /// Sends one command to both servers.
    pub(crate) async fn call(&self, line: &str) -> Result<()> {
        for subject in &self.subjects {
            let reply = Connection::open(&subject.addr.to_string()).await?.call(&words(line)).await?;
            ensure!(reply.error().is_none(), "{line}: {} answered {reply:?}", subject.name);
        }
        Ok(())
    }
}

/// One server without durability that takes no snapshots. A snapshot would add its time and memory to whatever is measured at that moment.
pub(crate) fn without_snapshots() -> Shape {
    Shape { settings: vec![format!("snapshot-log-bytes = {}", 1u64 << 40)], ..Shape::standalone(1, "none") }
}

/// Runs the generator on a blocking thread, so that the task still notices an interrupt.
pub(crate) async fn generate(plan: Plan) -> Result<Measured> {
    tokio::task::spawn_blocking(move || loadgen::run(&plan)).await.context("the generator panicked")?
}

/// Sends as fast as replies come, for this many seconds.
pub(crate) fn closed(seconds: f64) -> Pace {
    Pace::Closed { warm_up: WARM_UP, length: Duration::from_secs_f64(seconds) }
}

/// The directory for the data of Kvorum's servers.
pub(crate) fn disk() -> Result<PathBuf> {
    let place = binary::target_dir().join("clusters");
    std::fs::create_dir_all(&place).with_context(|| format!("{}", place.display()))?;
    Ok(place)
}

/// Compares the generator with redis-benchmark on the same server, which only answers PING. Returns a sentence.
pub(crate) async fn calibrate(redis: &Redis) -> Result<String> {
    let subject = Subject::redis("Redis", redis)?;
    let ping = Template::raw(b"*1\r\n$4\r\nPING\r\n");
    let ours = subject.measure(&ping, "", Load::new(16, closed(1.5))).await?.load;
    // Enough requests to keep redis-benchmark busy for about the same time.
    let requests = ((ours.rate() * 1.5) as u64).max(16_000);
    let before = children_usage().total();
    let load = RedisBenchmark { connections: CONNECTIONS, depth: 16, arguments: &["-t", "ping_mbulk"] };
    let theirs = requests as f64 / load.send(&subject, requests).await?;
    let cpu = (children_usage().total() - before).as_nanos() as f64 / requests as f64;
    Ok(format!(
        "The generator on the same Redis, PING P16: {:.0} k/s and {:.0} ns of processor time for a request; redis-benchmark: \
         {:.0} k/s and {cpu:.0} ns.",
        ours.rate() / 1e3,
        ours.cpu_ns(),
        theirs / 1e3
    ))
}
