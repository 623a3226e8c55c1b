//! Sends commands that need much temporary memory through a proxy. They may fail, but must kill no process.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::join_all;
use kvorum_testkit::random::Random;
use kvorum_testkit::wait::TIMEOUT;
use kvorum_testkit::{Cluster, Connection, Proxy};
use tokio::task::JoinSet;

use super::Violation;

/// Hash tags in different shards. In a command, `@` stands for one of them.
const TAGS: [&str; 2] = ["{a}", "{b}"];
const CLIENTS: usize = 6;
const PACE: Duration = Duration::from_secs(2);

/// Adds many elements per command, because a small server limits the size of a script's writes.
const FILL: &str = "for first = 0, 149000, 1000 do local page = {} for i = 1, 1000 do page[i] = first + i end \
    redis.call('RPUSH', KEYS[1], unpack(page)) if first < 60000 then redis.call('SADD', KEYS[2], unpack(page)) end end";
const REPLACE_FILTER: &str = "redis.call('DEL', KEYS[1]) redis.call('BF.RESERVE', KEYS[1], 0.01, 4000000) \
    for i = 1, 5000 do redis.call('BF.ADD', KEYS[1], i) end";

pub(super) struct LargeCommands {
    proxy: Proxy,
    sender: JoinSet<()>,
    counts: Arc<Counts>,
}

#[derive(Default)]
struct Counts {
    succeeded: AtomicU64,
    out_of_memory: AtomicU64,
    failed: AtomicU64,
}

type Pipeline = Vec<Vec<String>>;

fn command(line: &str, tag: &str) -> Vec<String> {
    line.replace('@', tag).split(' ').map(str::to_owned).collect()
}

fn script(source: &str, keys: &str, tag: &str) -> Vec<String> {
    [vec!["EVAL".to_owned(), source.to_owned()], command(keys, tag)].concat()
}

impl LargeCommands {
    /// Starts the proxy, and stores the large values.
    pub(super) async fn prepare(cluster: &Cluster) -> Result<LargeCommands> {
        let proxy = Proxy::start(cluster, &["--failover-hold-ms=30000"]).await?;
        let mut client = proxy.connect().await?;
        for tag in TAGS {
            for argv in [
                script(FILL, "2 @list @set", tag),
                script(REPLACE_FILTER, "1 @filter", tag),
                command("SETRANGE @string 1000000 x", tag),
            ] {
                let reply = client.call_within(TIMEOUT, &argv).await?;
                ensure!(reply.error().is_none(), "{argv:?}: {reply}");
            }
        }
        Ok(LargeCommands { proxy, sender: JoinSet::new(), counts: Arc::default() })
    }

    /// From now on, several clients regularly send the same kind of command at once.
    pub(super) fn start(&mut self, mut random: Random) {
        let addr = self.proxy.addr();
        let counts = Arc::clone(&self.counts);
        self.sender.spawn(async move {
            loop {
                let kind = random.next();
                let pipelines = TAGS.iter().cycle().take(CLIENTS).map(|tag| pipeline(kind, tag, &mut random));
                let pipelines: Vec<Pipeline> = pipelines.collect();
                for outcome in join_all(pipelines.iter().map(|pipeline| send(&addr, pipeline))).await {
                    let count = match outcome {
                        Ok(()) => &counts.succeeded,
                        Err(error) if error.to_string().contains("OOM") => &counts.out_of_memory,
                        Err(_) => &counts.failed,
                    };
                    count.fetch_add(1, Relaxed);
                }
                tokio::time::sleep(PACE).await;
            }
        });
    }

    /// Fails if the proxy has exited.
    pub(super) fn check(&mut self) -> Result<()> {
        let Some(status) = self.proxy.exit_status() else { return Ok(()) };
        Err(Violation { invariant: "no proxy exits or is OOM-killed", evidence: status.to_string() }.into())
    }

    pub(super) fn finish(mut self) -> Result<()> {
        self.check()?;
        let Counts { succeeded, out_of_memory, failed } = &*self.counts;
        println!(
            "\nlarge commands: {succeeded:?} succeeded, {out_of_memory:?} got OOM, {failed:?} failed otherwise"
        );
        ensure!(
            succeeded.load(Relaxed) + out_of_memory.load(Relaxed) > 0,
            "no large command reached a server"
        );
        Ok(())
    }
}

/// None of these leaves the data larger for long, because the sessions must still fit.
fn pipeline(kind: u64, tag: &str, random: &mut Random) -> Pipeline {
    match kind % 7 {
        0 => vec![command("SORT_RO @list LIMIT 5 1", tag)],
        1 => vec![script("return redis.call('SORT_RO', KEYS[1], 'LIMIT', 5, 1)", "1 @list", tag)],
        2 => ["MULTI", "ZUNIONSTORE @union 2 @set @none", "DEL @union", "EXEC"]
            .map(|line| command(line, tag))
            .into(),
        3 => vec![command(
            &format!("MGET{}", " {a}string {b}string".repeat(1 + random.below(40) as usize)),
            tag,
        )],
        4 => vec![script(REPLACE_FILTER, "1 @filter", tag)],
        5 => vec![command("KEYS *", tag)],
        _ => {
            let source = |n: u64| format!("local a = {n} {}", "a = a + 1 ".repeat(200));
            (0..20).map(|_| script(&source(random.next()), "1 @list", tag)).collect()
        }
    }
}

async fn send(addr: &str, pipeline: &Pipeline) -> Result<()> {
    let mut client = Connection::open(addr).await?;
    for argv in pipeline {
        let reply = client.call_within(TIMEOUT, argv).await?;
        let first = reply.items().and_then(<[_]>::first).unwrap_or(&reply);
        ensure!(first.error().is_none(), "{first}");
    }
    Ok(())
}
