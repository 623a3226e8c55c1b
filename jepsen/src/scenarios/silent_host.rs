//! The host of blocked workers goes silent: its connections stay open, and nothing arrives from it.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::{Connection, Fault, Network, Shape, Via};
use tokio::time::sleep;

use crate::Scenario;
use crate::entrance::Entrance;
use crate::stage::{ScenarioContext, TIMEOUT};

const PROMISE: &str = "Nothing is delivered to a client that is known to be gone.";

pub(super) const ALL: &[Scenario] = &[
    Scenario {
        name: "silent-proxy",
        fault: "the host of a proxy goes silent while its clients wait for jobs",
        promise: PROMISE,
        needs: &[],
        run: |stage| Box::pin(silent_host(stage, Via::Proxy)),
    },
    Scenario {
        name: "silent-endpoint",
        fault: "the host of a follower goes silent while clients of its endpoint wait for jobs",
        promise: PROMISE,
        needs: &[],
        run: |stage| Box::pin(silent_host(stage, Via::Endpoint)),
    },
];

const LEADER: u16 = 2;
const WORKERS: usize = 3;
const JOBS: usize = 10;
const HOLD_MS: u64 = 60_000;

/// Four times what a leader needs to notice a silent link.
const NOTICED: Duration = Duration::from_secs(8);

/// The commands of a queue. `#` is the number of a job.
struct Queue {
    take: &'static str,
    add: &'static str,
    length: &'static str,
}

/// Gets its jobs before the leader can know.
const EARLY: Queue = Queue { take: "BRPOP early 0", add: "LPUSH early #", length: "LLEN early" };

const LATE: [Queue; 3] = [
    Queue { take: "BRPOP list 0", add: "LPUSH list #", length: "LLEN list" },
    Queue { take: "BLMPOP 600 1 timed RIGHT", add: "LPUSH timed #", length: "LLEN timed" },
    Queue { take: "BZPOPMIN sorted 0", add: "ZADD sorted # #", length: "ZCARD sorted" },
];

async fn integer(stage: &mut ScenarioContext, line: &str) -> Result<usize> {
    let mut producer = stage.cluster().connect_endpoint(LEADER).await?;
    let reply = producer.call_within(TIMEOUT, &Vec::from_iter(line.split(' '))).await?;
    Ok(reply.integer().with_context(|| format!("{line}: {reply}"))?.try_into()?)
}

impl Queue {
    /// Adds jobs while no worker can receive one, and counts those that are missing afterwards.
    async fn count_losses(&self, stage: &mut ScenarioContext) -> Result<usize> {
        for job in 0..JOBS {
            integer(stage, &self.add.replace('#', &job.to_string())).await?;
        }
        JOBS.checked_sub(integer(stage, self.length).await?).context("a job was added twice")
    }
}

async fn silent_host(stage: &mut ScenarioContext, via: Via) -> Result<()> {
    let settings = vec![format!("failover-hold-ms = {HOLD_MS}")];
    let shape = Shape { settings, network: Network::Proxied, ..Shape::standalone(3, "quorum-fsync") };
    stage.start(shape.with_leader_endpoints()).await?;
    stage.cluster().transfer(0, LEADER).await?;
    let entrance = Entrance::open(stage.cluster(), via, Some(HOLD_MS), &[]).await?;
    let mut workers = Vec::new();
    for queue in LATE.iter().chain([&EARLY]) {
        for _ in 0..WORKERS {
            let mut worker = Connection::open(&entrance.addr()).await?;
            // The reply to the write shows that the leader has the batch.
            worker.send_raw(format!("INCR workers\r\n{}\r\n", queue.take).as_bytes()).await?;
            ensure!(worker.receive().await?.integer().is_some(), "INCR failed");
            workers.push(worker);
        }
    }
    let host = entrance.party();
    let cuts = (1..=3).filter(|server| *server != host).flat_map(|server| [(host, server), (server, host)]);
    stage.inflict("The host of the blocked workers goes silent.", &Fault::Cut(cuts.collect()))?;

    let lost = EARLY.count_losses(stage).await?;
    stage.check(
        "at first, each worker takes at most one job",
        lost <= WORKERS,
        format!("{lost} of {JOBS} are gone"),
    );
    sleep(NOTICED).await;
    for queue in &LATE {
        let lost = queue.count_losses(stage).await?;
        stage.check("later, no job is lost", lost == 0, format!("{}: {lost} of {JOBS} are gone", queue.take));
    }

    stage.heal()?;
    let mut served = 0;
    for worker in &mut workers {
        served +=
            usize::from(worker.receive_within(TIMEOUT).await?.is_some_and(|reply| reply.items().is_some()));
    }
    let mut taken = 0;
    for queue in LATE.iter().chain([&EARLY]) {
        taken += JOBS - integer(stage, queue.length).await?;
    }
    let evidence = format!("{served} of {} workers have a job, and {taken} jobs were taken", workers.len());
    stage.check("workers that return get one job each", served == workers.len() && taken == served, evidence);
    Ok(())
}
