//! Networks that drop some messages, IPv6 addresses, and leaders that change.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::{Fault, Network, Outcome, Shape, Value};

use crate::stage::{ScenarioContext, TIMEOUT};
use crate::{Need, Scenario, promise};

const NEEDS: &[Need] = &[Need::Root, Need::Iptables];

pub(super) const ALL: &[Scenario] = &[
    Scenario {
        name: "lost-appends",
        fault: "large packets of the leader are lost on the way (a wrong MTU), and its heartbeats are not",
        promise: "A leader that gets nothing done gives way, so that one fault does not stop a shard.",
        needs: NEEDS,
        run: |stage| Box::pin(lost_appends(stage)),
    },
    Scenario {
        name: "lost-appends-one-way",
        fault: "large packets of the leader are lost on the way to one follower, and its heartbeats are not",
        promise: "Nothing changes for clients of the leader, as long as a majority is left.",
        needs: NEEDS,
        run: |stage| Box::pin(lost_appends_one_way(stage)),
    },
    Scenario {
        name: "ipv6",
        fault: "servers have IPv6 addresses, and one was away until it needs a snapshot",
        promise: "IPv6 addresses work everywhere, between servers too.",
        needs: &[],
        run: |stage| Box::pin(ipv6(stage)),
    },
    Scenario {
        name: "never-sent",
        fault: "in standalone mode the leader dies while another server forwards commands to it",
        promise: promise::ERRORS,
        needs: &[],
        run: |stage| Box::pin(never_sent(stage)),
    },
    Scenario {
        name: "one-leads-all",
        fault: "the server that leads all shards dies",
        promise: "After a failure leaderships spread over the servers again, so that the next loss does not take all of them.",
        needs: &[],
        run: |stage| Box::pin(one_leads_all(stage)),
    },
    Scenario {
        name: "long-pause",
        fault: "the leader is suspended for 40 s, with a client's read in its socket, and goes on",
        promise: promise::READS,
        needs: &[],
        run: |stage| Box::pin(long_pause(stage)),
    },
];

fn far_apart() -> Shape {
    Shape { shards: 1, network: Network::Namespaces, ..Shape::default() }
}

/// The time until a client's write is acknowledged, or the reason why it was not.
async fn next_write(stage: &mut ScenarioContext, key: &str) -> Result<Duration, String> {
    let began = Instant::now();
    let why = stage
        .wait(Duration::from_secs(60), async |stage| {
            let outcome = stage.client().call(&["SET", key, "1"]).await;
            ensure!(outcome == Outcome::Ok(Value::ok()), "{outcome}");
            Ok(())
        })
        .await;
    why.map_or(Ok(began.elapsed()), Err)
}

/// Limit until a leader without working replication resigns: its write time-out, one election, and time for a
/// busy machine.
const GIVES_WAY: Duration = Duration::from_secs(12);

async fn lost_appends(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(far_apart()).await?;
    stage.lead(0, 1).await?;
    stage.write(20).await?;
    let fault = Fault::Swallow(vec![(1, 2), (1, 3)], 1400);
    stage.inflict("Packets of 1,400 bytes and more that server 1 sends do not arrive.", &fault)?;
    let mut large = stage.connect(1, 0).await?;
    large.send(&["SET", "large", &"x".repeat(5000)]).await?;
    stage.say("A client sends a value of 5,000 bytes to server 1.");
    let (took, leader) = (next_write(stage, "small").await, stage.leader(0).await?);
    let evidence = match &took {
        Ok(took) => {
            format!("a small value is acknowledged after {:.1} s; server {leader} leads", took.as_secs_f64())
        }
        Err(why) => format!("no write in a minute: {why}"),
    };
    stage.check("the leader gives way", took.is_ok_and(|took| stage.is_in_time(took, GIVES_WAY)), evidence);
    stage.heal()?;
    stage.heals().await;
    stage.keeps_writes().await?;
    stage.agree().await;
    Ok(())
}

async fn lost_appends_one_way(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(far_apart()).await?;
    stage.lead(0, 1).await?;
    stage.inflict(
        "Large packets from server 1 to server 2 do not arrive.",
        &Fault::Swallow(vec![(1, 2)], 1400),
    )?;
    let writers = stage.writers(4);
    let large = "x".repeat(5000);
    let (began, mut slowest) = (Instant::now(), Duration::ZERO);
    while began.elapsed() < Duration::from_secs(15) {
        let one = Instant::now();
        let outcome = stage.client().call(&["SET", "large", &large]).await;
        ensure!(matches!(outcome, Outcome::Ok(_)), "SET large: {outcome}");
        slowest = slowest.max(one.elapsed());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    stage.settle(writers).await;
    let evidence = format!("the slowest of the large writes took {} ms", slowest.as_millis());
    stage.check("the shard goes on", stage.is_in_time(slowest, Duration::from_secs(3)), evidence);
    stage.heal()?;
    stage.heals().await;
    stage.keeps_writes().await?;
    stage.agree().await;
    Ok(())
}

async fn ipv6(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(Shape { host: "::1", ..Shape::default() }).await?;
    stage.write(20).await?;
    stage.stop(3).await?;
    for _ in 0..2 {
        stage.fill(60).await?;
        for (server, shard) in [(1, 0), (1, 1), (1, 2), (2, 0), (2, 1), (2, 2)] {
            stage.call(server, shard, &["SAVE"]).await?;
        }
    }
    stage.say("Servers 1 and 2 have written snapshots, and dropped the log before that.");
    stage.run(&[3])?;
    stage.heals().await;
    stage.agree().await;
    let moved = stage.lead(0, 3).await;
    let evidence = moved.as_ref().map_or_else(|why| format!("{why:#}"), |()| "server 3 leads".to_owned());
    stage.check("a leadership can be handed to an IPv6 address", moved.is_ok(), evidence);
    stage.keeps_writes().await
}

async fn never_sent(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(Shape::standalone(3, "quorum-fsync")).await?;
    stage.lead(0, 1).await?;
    let mut connection = stage.connect(1, 0).await?;
    let client = tokio::spawn(async move {
        let (began, mut ok, mut unknown, mut refused) = (Instant::now(), 0_i64, 0_i64, 0_i64);
        while began.elapsed() < Duration::from_secs(6) {
            match connection.call_within(Duration::from_secs(20), &["INCR", "n"]).await {
                Ok(Value::Integer(_)) => ok += 1,
                Ok(Value::Error(text)) if text.starts_with("UNKNOWN") => unknown += 1,
                Ok(_) => refused += 1,
                // This command was in transit when the connection closed.
                Err(_) => break,
            }
        }
        (ok, unknown, refused)
    });
    stage.say("A client increments a counter at server 1, one command after the other.");
    tokio::time::sleep(Duration::from_secs(1)).await;
    stage.lead(0, 2).await?;
    stage.say("Server 2 leads now; server 1 forwards what the client sends.");
    stage.kill(&[2])?;
    let (ok, unknown, refused) = client.await?;
    let counter = stage.client().call(&["GET", "n"]).await;
    stage.note(format_args!(
        "{ok} increments done, {refused} refused, {unknown} UNKNOWN; the counter says {counter}"
    ));
    // One command was in transit when server 2 was killed, and another one when the client's connection was
    // passed on.
    stage.check("UNKNOWN only for what was sent", unknown <= 2, format!("{unknown} times UNKNOWN"));
    Ok(())
}

async fn one_leads_all(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(Shape::default()).await?;
    stage.write(30).await?;
    // The elected leaders are random: after about one failure in four, one server leads all shards.
    for _ in 0..4 {
        for shard in 0..3 {
            stage.lead(shard, 2).await?;
        }
        stage.say("Server 2 leads all three shards.");
        stage.kill(&[2])?;
        spread(stage).await;
        stage.run(&[2])?;
        stage.heals().await;
    }
    stage.keeps_writes().await
}

/// Checks that both remaining servers soon lead shards.
async fn spread(stage: &mut ScenarioContext) {
    let killed = Instant::now();
    let why = stage
        .wait(Duration::from_secs(60), async |stage| {
            let mut leaders = Vec::new();
            for shard in 0..3 {
                let leader = stage.cluster().leader(shard).await?;
                leaders.push(stage.cluster().map().server_of(&leader));
            }
            ensure!(leaders.contains(&1) && leaders.contains(&3), "servers {leaders:?} lead the shards");
            Ok(())
        })
        .await;
    let took = killed.elapsed().as_secs_f64();
    let evidence = why.clone().unwrap_or_else(|| format!("servers 1 and 3 both lead after {took:.1} s"));
    // The promised 5 s begin after the elections, which get 2 s here.
    stage.check("leaderships spread", why.is_none() && stage.is_in_time(took, 7.0), evidence);
}

async fn long_pause(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(Shape { shards: 1, ..Shape::default() }).await?;
    stage.lead(0, 1).await?;
    let mut old = stage.connect(1, 0).await?;
    ensure!(old.call(&["SET", "k", "old"]).await? == Value::ok(), "SET failed");
    stage.freeze(1)?;
    let leader = stage.elects(&[2, 3]).await.context("nobody took over")?;
    let newer = stage.call(leader, 0, &["SET", "k", "new"]).await?;
    ensure!(newer == Value::ok(), "SET at server {leader}: {newer}");
    stage.say("A newer value is acknowledged by the others.");
    old.send(&["GET", "k"]).await?;
    stage.say("After that, a client sends GET to server 1, which does not answer yet.");
    tokio::time::sleep(Duration::from_secs(40)).await;
    stage.thaw(1)?;
    let answer = match tokio::time::timeout(TIMEOUT, old.receive()).await? {
        Ok(value) => value.to_string(),
        Err(error) => error.to_string(),
    };
    let stale = answer.contains("old");
    stage.check("no read from the past", !stale, format!("the GET is answered with {answer}"));
    stage.heals().await;
    stage.agree().await;
    Ok(())
}
