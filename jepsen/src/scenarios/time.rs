//! Clocks that run, stop or show a wrong time, and the expiry of keys.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kvorum_testkit::{Connection, Shape};

use crate::stage::{ScenarioContext, TIMEOUT};
use crate::{Scenario, promise};

const COUNTS: &str = "Time passes while nobody writes: a TTL never grows, and EXAT is right as soon as the clocks of a majority agree.";
const ONE_CLOCK: &str = "One wrong clock changes nothing.";

pub(super) const ALL: &[Scenario] = &[
    Scenario {
        name: "idle-clock",
        fault: "nobody writes for half a minute, then all servers start again",
        promise: COUNTS,
        needs: &[],
        run: |stage| Box::pin(idle_clock(stage)),
    },
    Scenario {
        name: "rolling-restart",
        fault: "nobody writes, and the servers start again one after the other",
        promise: COUNTS,
        needs: &[],
        run: |stage| Box::pin(rolling_restart(stage)),
    },
    Scenario {
        name: "night-off",
        fault: "the whole cluster is switched off for eight hours",
        promise: COUNTS,
        needs: &[],
        run: |stage| Box::pin(night_off(stage)),
    },
    Scenario {
        name: "clock-ahead",
        fault: "the clock of the leader's machine is five hours ahead",
        promise: ONE_CLOCK,
        needs: &[],
        run: |stage| Box::pin(wrong_clock(stage, 5 * HOUR)),
    },
    Scenario {
        name: "clock-behind",
        fault: "the clock of the leader's machine is five hours behind",
        promise: ONE_CLOCK,
        needs: &[],
        run: |stage| Box::pin(wrong_clock(stage, -5 * HOUR)),
    },
    Scenario {
        name: "clock-wrong-at-birth",
        fault: "the clock of the first leader's machine is five hours ahead when the cluster is made",
        promise: ONE_CLOCK,
        needs: &[],
        run: |stage| Box::pin(wrong_at_birth(stage)),
    },
    Scenario {
        name: "busy-expiry",
        fault: "clients write keys that live for half a second, as fast as they can",
        promise: "Expired keys take no memory: there are at most 10 % more keys than live ones, besides those that expired within the last 200 ms.",
        needs: &[],
        run: |stage| Box::pin(busy_expiry(stage)),
    },
    Scenario {
        name: "expiry-at-failover",
        fault: "the leader is killed just before 10,000 keys expire at the same moment",
        promise: promise::EXPIRY,
        needs: &[],
        run: |stage| Box::pin(expiry_at_failover(stage)),
    },
];

const HOUR: i64 = 3600 * 1000;
/// Accepted error of a TTL in seconds: replies are rounded, and the machine may be busy.
const SLACK: i64 = 2;

fn one_shard() -> Shape {
    Shape { shards: 1, ..Shape::default() }
}

fn now_ms() -> i64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_millis()
        .try_into()
        .unwrap_or(i64::MAX)
}

async fn ask(stage: &mut ScenarioContext, argv: &[&str]) -> Result<Option<i64>> {
    let reply = stage.client().call(argv).await;
    let kvorum_testkit::Outcome::Ok(value) = &reply else { anyhow::bail!("{}: {reply}", argv.join(" ")) };
    ensure!(value.error().is_none(), "{}: {value}", argv.join(" "));
    Ok(value.integer())
}

async fn ttl(stage: &mut ScenarioContext, key: &str) -> Result<i64> {
    ask(stage, &["TTL", key]).await?.context("TTL answers with a number")
}

/// Sets a key that expires after `seconds`; returns the time at which it was set.
async fn set_session(stage: &mut ScenarioContext, seconds: i64) -> Result<Instant> {
    ask(stage, &["SET", "session", "open", "EX", &seconds.to_string()]).await?;
    stage.say(format_args!("A key is written that lives for {seconds} s."));
    Ok(Instant::now())
}

/// Checks that the key's TTL is the rest of `seconds`.
async fn session_is_in_time(
    stage: &mut ScenarioContext,
    seconds: i64,
    since: Instant,
    skipped: i64,
) -> Result<()> {
    let left = ttl(stage, "session").await?;
    let passed = i64::try_from(since.elapsed().as_secs())? + skipped;
    let evidence = format!("TTL says {left} s after {passed} s of {seconds} s");
    stage.check(
        "a TTL counts all the time that passed",
        (left - (seconds - passed)).abs() <= SLACK,
        evidence,
    );
    Ok(())
}

/// Checks that a key with an absolute deadline expires at that time.
async fn deadline_is_in_time(stage: &mut ScenarioContext, offset_ms: i64) -> Result<()> {
    let deadline = now_ms() + offset_ms + 4_000;
    ask(stage, &["SET", "deadline", "v", "PXAT", &deadline.to_string()]).await?;
    stage.say("A key is written that ends at a wall time, in 4 s.");
    let left = stage
        .wait(TIMEOUT, async |stage| {
            let there = ask(stage, &["EXISTS", "deadline"]).await?;
            ensure!(there == Some(0), "it is still there");
            Ok(())
        })
        .await;
    let late = now_ms() + offset_ms - deadline;
    let held = left.is_none() && late >= -1_000 && stage.is_in_time(late, 1_500);
    stage.check("EXAT is right", held, left.unwrap_or_else(|| format!("gone {late} ms after its time")));
    Ok(())
}

async fn idle(stage: &mut ScenarioContext, seconds: u64) {
    stage.say(format_args!("Nobody writes for {seconds} s."));
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

async fn idle_clock(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(one_shard()).await?;
    let since = set_session(stage, 1000).await?;
    idle(stage, 30).await;
    for server in [1, 2, 3] {
        stage.stop(server).await?;
    }
    stage.run(&[1, 2, 3])?;
    session_is_in_time(stage, 1000, since, 0).await?;
    deadline_is_in_time(stage, 0).await
}

async fn rolling_restart(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(one_shard()).await?;
    let since = set_session(stage, 1000).await?;
    idle(stage, 15).await;
    for server in [1, 2, 3] {
        stage.stop(server).await?;
        stage.run(&[server])?;
        stage.heals().await;
    }
    session_is_in_time(stage, 1000, since, 0).await?;
    deadline_is_in_time(stage, 0).await
}

async fn night_off(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(one_shard()).await?;
    let since = set_session(stage, 100_000).await?;
    ask(stage, &["SET", "short", "v", "EX", "3600"]).await?;
    for server in [1, 2, 3] {
        stage.stop(server).await?;
        stage.cluster().set_clock(server, 8 * HOUR);
    }
    stage.say("Eight hours later …");
    stage.run(&[1, 2, 3])?;
    session_is_in_time(stage, 100_000, since, 8 * HOUR / 1000).await?;
    let short = ask(stage, &["EXISTS", "short"]).await?;
    stage.check(
        "what lived for an hour is gone",
        short == Some(0),
        format!("{} of 1 is there", short.unwrap_or(1)),
    );
    deadline_is_in_time(stage, 8 * HOUR).await
}

async fn wrong_clock(stage: &mut ScenarioContext, offset_ms: i64) -> Result<()> {
    stage.start(one_shard()).await?;
    let since = set_session(stage, 1000).await?;
    stage.stop(1).await?;
    stage.cluster().set_clock(1, offset_ms);
    stage.say(format_args!("The clock of server 1 is set wrong by {} h.", offset_ms / HOUR));
    stage.run(&[1])?;
    stage.heals().await;
    stage.lead(0, 1).await?;
    stage.say("Server 1 leads.");
    // Long enough to notice a clock that runs 10 % too fast or too slow.
    idle(stage, 25).await;
    session_is_in_time(stage, 1000, since, 0).await?;
    deadline_is_in_time(stage, 0).await
}

async fn wrong_at_birth(stage: &mut ScenarioContext) -> Result<()> {
    stage.lay_out(one_shard())?;
    stage.cluster().set_clock(1, 5 * HOUR);
    stage.say("Three servers start; the clock of server 1 is 5 h ahead.");
    stage.cluster().spawn_founders().await?;
    stage.create(false).await?;
    let first = stage.leader(0).await?;
    stage.say(format_args!("Server {first} is the first leader."));
    let since = set_session(stage, 1000).await?;
    deadline_is_in_time(stage, 0).await?;
    session_is_in_time(stage, 1000, since, 0).await
}

/// Time to live of the keys of busy clients, and accepted delay of their removal, in milliseconds.
const LIFE_MS: u64 = 500;
const GRACE_MS: u64 = 200;
const PIPELINE: usize = 500;
const CLIENTS: usize = 8;

async fn busy_expiry(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(Shape::standalone(1, "none")).await?;
    let addr = stage.cluster().addr(1, 0);
    let (tell, mut told) = tokio::sync::mpsc::unbounded_channel();
    let mut writers = tokio::task::JoinSet::new();
    for client in 0..CLIENTS {
        let (addr, tell) = (addr.clone(), tell.clone());
        writers.spawn(async move {
            let mut connection = Connection::open(&addr).await?;
            for round in 0.. {
                let request = |n| {
                    let key = format!("k:{client}:{round}:{n}");
                    ["SET", &key, "v", "PX", "500"]
                        .map(|word| Bytes::copy_from_slice(word.as_bytes()))
                        .to_vec()
                };
                let requests: Vec<Vec<Bytes>> = (0..PIPELINE).map(request).collect();
                connection.pipeline(&requests).await?;
                if tell.send(Instant::now()).is_err() {
                    break;
                }
            }
            Ok::<_, std::io::Error>(())
        });
    }
    stage.say(format_args!("{CLIENTS} clients write keys that live for {LIFE_MS} ms, for 15 s."));
    let mut watcher = stage.connect(1, 0).await?;
    let (began, mut done) = (Instant::now(), Vec::new());
    let (mut worst, mut most) = ((0.0, 0, 0), 0);
    while began.elapsed() < Duration::from_secs(15) {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let asked = Instant::now();
        let held = watcher.call(&["DBSIZE"]).await?.integer().context("DBSIZE answers with a number")?;
        while let Ok(at) = told.try_recv() {
            done.push(at);
        }
        // A key was written before its reply arrived, so no living key is missed here. The last pipeline of each client may also
        // have run.
        let since = asked - Duration::from_millis(LIFE_MS + GRACE_MS);
        let recent = done.iter().filter(|at| **at >= since).count() + CLIENTS;
        let alive = i64::try_from(recent * PIPELINE)?;
        most = most.max(done.len() * PIPELINE);
        let ratio = held as f64 / alive as f64;
        if ratio > worst.0 {
            worst = (ratio, held, alive);
        }
    }
    drop(told);
    writers.abort_all();
    let (ratio, held, alive) = worst;
    let evidence = format!("at most {held} keys were held when {alive} lived ({most} written in all)");
    stage.check("expiry keeps up", ratio <= 1.1, evidence);
    Ok(())
}

async fn expiry_at_failover(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(one_shard()).await?;
    stage.lead(0, 1).await?;
    let deadline = now_ms() + 8_000;
    let at = deadline.to_string();
    let request = |n| {
        let key = format!("k:{n}");
        ["SET", &key, "v", "PXAT", &at].map(|word| Bytes::copy_from_slice(word.as_bytes())).to_vec()
    };
    let requests: Vec<Vec<Bytes>> = (0..10_000).map(request).collect();
    let replies = stage.connect(1, 0).await?.pipeline(&requests).await?;
    let refused = replies.iter().find_map(|reply| reply.error());
    ensure!(refused.is_none(), "a write was refused: {}", refused.unwrap_or_default());
    ensure!(now_ms() < deadline - 500, "this machine is too busy: writing took too long");
    stage.say("10,000 keys are written that end at the same moment.");
    tokio::time::sleep(Duration::from_millis(u64::try_from(deadline - now_ms() - 200).unwrap_or(0))).await;
    stage.kill(&[1])?;
    let left = stage
        .wait(TIMEOUT, async |stage| {
            let seen = ask(stage, &["EXISTS", "k:1"]).await?;
            ensure!(seen == Some(0) || now_ms() >= deadline, "the time has not come");
            ensure!(seen == Some(0), "k:1 is still there {} ms after its time", now_ms() - deadline);
            Ok(())
        })
        .await;
    let late = now_ms() - deadline;
    let evidence = left.unwrap_or_else(|| format!("first seen as gone {late} ms after its time"));
    stage.check("what has expired is not read", (0..5_000).contains(&late), evidence);
    let held = stage
        .wait(Duration::from_secs(5), async |stage| {
            for server in [2, 3] {
                let size = stage.call(server, 0, &["DBSIZE"]).await?.integer();
                ensure!(size == Some(0), "server {server} holds {} keys", size.unwrap_or(-1));
            }
            Ok(())
        })
        .await;
    let evidence = held.clone().unwrap_or_else(|| "no replica holds a key".to_owned());
    stage.check("what has expired takes no memory", held.is_none(), evidence);
    stage.run(&[1])?;
    stage.heals().await;
    stage.agree().await;
    Ok(())
}
