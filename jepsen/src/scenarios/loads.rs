//! Long commands and slow machines: a busy server must not be treated as dead.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::encode;
use kvorum_testkit::{Outcome, Shape, Value};

use crate::Scenario;
use crate::stage::ScenarioContext;

pub(super) const ALL: &[Scenario] = &[
    Scenario {
        name: "long-command",
        fault: "a client asks for KEYS over 1,500,000 keys, again and again, while others write",
        promise: "No command holds up heartbeats: the leader stays, and others' writes go on.",
        needs: &[],
        run: |stage| Box::pin(long_command(stage)),
    },
    Scenario {
        name: "busy-machine",
        fault: "twelve other programs compute without a pause for a minute",
        promise: "No leader is replaced because a machine is busy.",
        needs: &[],
        run: |stage| Box::pin(busy_machine(stage)),
    },
];

/// Number of keys written at a time.
const BATCH: usize = 10_000;

async fn long_command(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(Shape { shards: 1, ..Shape::default() }).await?;
    stage.lead(0, 1).await?;
    let mut loader = stage.connect(1, 0).await?;
    for batch in 0..150 {
        let keys = (0..BATCH).map(|n| encode(&["SET", &format!("session:{batch:06}:{n:06}"), "x"]));
        loader.send_raw(&keys.collect::<Vec<_>>().concat()).await?;
        for _ in 0..BATCH {
            ensure!(loader.receive().await? == Value::ok(), "a key could not be written");
        }
    }
    let term = term(stage).await?;
    stage.say("1,500,000 keys are there.");
    let mut asking = stage.connect(1, 0).await?;
    let asked = tokio::task::spawn_local(async move {
        let began = Instant::now();
        for _ in 0..5 {
            asking.call(&["KEYS", "*:*:*:none"]).await?;
        }
        anyhow::Ok(began.elapsed() / 5)
    });
    let slowest = slowest_write(stage, || !asked.is_finished()).await?;
    let took = asked.await.context("KEYS")??;
    let evidence = format!("KEYS took {} ms, the slowest write {} ms", took.as_millis(), slowest.as_millis());
    stage.check("writes go on", stage.is_in_time(slowest, Duration::from_millis(500)), evidence);
    stays(stage, term).await
}

async fn busy_machine(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(Shape { shards: 1, ..Shape::default() }).await?;
    stage.lead(0, 1).await?;
    let term = term(stage).await?;
    let busy = || Command::new("timeout").args(["60", "sh", "-c", "while :; do :; done"]).spawn();
    let mut others =
        (0..12).map(|_| busy()).collect::<std::io::Result<Vec<_>>>().context("starting a shell")?;
    stage.say("Twelve shells count nothing, as fast as they can.");
    let began = Instant::now();
    let slowest = slowest_write(stage, || began.elapsed() < Duration::from_secs(60)).await?;
    for other in &mut others {
        other.wait()?;
    }
    let evidence = format!("the slowest write took {} ms", slowest.as_millis());
    stage.check("writes go on", stage.is_in_time(slowest, Duration::from_secs(3)), evidence);
    stays(stage, term).await
}

/// Writes at intervals while `goes_on` returns true; returns the duration of the slowest write.
async fn slowest_write(stage: &mut ScenarioContext, goes_on: impl Fn() -> bool) -> Result<Duration> {
    let mut slowest = Duration::ZERO;
    while goes_on() {
        let began = Instant::now();
        let outcome = stage.client().call(&["SET", "probe", "1"]).await;
        ensure!(matches!(outcome, Outcome::Ok(_)), "SET: {outcome}");
        slowest = slowest.max(began.elapsed());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(slowest)
}

/// The term of the shard's leader.
async fn term(stage: &mut ScenarioContext) -> Result<String> {
    let Value::Bulk(info) = stage.call(1, 0, &["INFO", "raft"]).await? else { return Ok(String::new()) };
    let info = String::from_utf8_lossy(&info).into_owned();
    info.lines().find(|line| line.starts_with("raft_term:")).map(str::to_owned).context("INFO tells no term")
}

async fn stays(stage: &mut ScenarioContext, before: String) -> Result<()> {
    let (leader, now) = (stage.leader(0).await?, term(stage).await?);
    stage.check(
        "the leader stays",
        now == before,
        format!("{before} before, {now} after; server {leader} leads"),
    );
    stage.agree().await;
    Ok(())
}
