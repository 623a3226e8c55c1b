//! Disks that run full, with other files or with the server's own data, on one server or on all.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use kvorum_testkit::client::Timeouts;
use kvorum_testkit::{Disks, Outcome, Shape, Value};

use crate::stage::{ScenarioContext, TIMEOUT};
use crate::{Need, Scenario, promise};

const FULL: &str = "A disk is full: the data stops growing, nothing else.";
const NEEDS: &[Need] = &[Need::Root, Need::Mount];

pub(super) const ALL: &[Scenario] = &[
    Scenario {
        name: "foreign-files",
        fault: "other files fill the disks of all servers",
        promise: FULL,
        needs: NEEDS,
        run: |stage| Box::pin(foreign_files(stage)),
    },
    Scenario {
        name: "own-data",
        fault: "clients write until the disks of all servers are full",
        promise: FULL,
        needs: NEEDS,
        run: |stage| Box::pin(own_data(stage)),
    },
    Scenario {
        name: "full-leader",
        fault: "other files fill the disk of the leader only",
        promise: FULL,
        needs: NEEDS,
        run: |stage| Box::pin(one_full(stage, 1)),
    },
    Scenario {
        name: "full-follower",
        fault: "other files fill the disk of one follower only",
        promise: FULL,
        needs: NEEDS,
        run: |stage| Box::pin(one_full(stage, 2)),
    },
    Scenario {
        name: "full-during-snapshot",
        fault: "the disks fill up while snapshots are written",
        promise: FULL,
        needs: NEEDS,
        run: |stage| Box::pin(full_during_snapshot(stage)),
    },
    Scenario {
        name: "full-newcomer",
        fault: "a server joins whose disk is full",
        promise: promise::MEMBERS,
        needs: NEEDS,
        run: |stage| Box::pin(full_newcomer(stage)),
    },
];

/// The disk of a server: enough for the reserve, some segments of the log and a snapshot.
const DISK: u64 = 700 << 20;

fn small_disks() -> Shape {
    Shape { shards: 1, disks: Disks::Own(DISK), ..Shape::default() }
}

/// Writes values of 100 kB until `enough` were sent or ten in a row failed. Returns how often each reply came, by its first word.
async fn pour(stage: &mut ScenarioContext, enough: usize) -> Result<BTreeMap<String, usize>> {
    // Long enough to follow a leader transfer; an error that lasts longer counts.
    let timeout = Timeouts { reply: Duration::from_secs(10), command: Duration::from_secs(2) };
    let mut client = stage.cluster().client().with_timeouts(timeout);
    let (value, mut answers, mut in_a_row) = ("x".repeat(100_000), BTreeMap::new(), 0);
    for n in 0..enough {
        let outcome = client.call(&["SET", &format!("large:{n}"), &value]).await;
        let answer = match &outcome {
            Outcome::Ok(Value::Error(text)) | Outcome::Refused(text) | Outcome::Unknown(text) => text.clone(),
            Outcome::Ok(reply) => reply.to_string(),
        };
        let code = answer.split(' ').next().unwrap_or_default();
        in_a_row = if code == "OK" { 0 } else { in_a_row + 1 };
        let code = if code.chars().all(|c| c.is_ascii_uppercase()) { code } else { "no connection" };
        *answers.entry(code.to_owned()).or_default() += 1;
        if in_a_row == 10 {
            break;
        }
    }
    stage.say(format_args!("A client writes values of 100 kB. The answers: {answers:?}."));
    Ok(answers)
}

/// Checks that writes were refused only with definite errors.
fn check_refusals(stage: &mut ScenarioContext, answers: &BTreeMap<String, usize>) {
    let definite = ["OK", "MISCONF", "OOM"];
    let odd: Vec<&String> = answers.keys().filter(|answer| !definite.contains(&answer.as_str())).collect();
    stage.check("writes are refused definitely", odd.is_empty(), format!("{answers:?}"));
}

/// Checks that clients can read and delete on a full disk.
async fn works_when_full(stage: &mut ScenarioContext) -> Result<()> {
    stage.keeps_writes().await?;
    for (command, wanted) in
        [(&["DEL", "large:1"][..], Value::Integer(1)), (&["UNLINK", "large:2"], Value::Integer(1))]
    {
        let outcome = stage.client().call(command).await;
        stage.check(&format!("{} works", command[0]), outcome == Outcome::Ok(wanted), &outcome);
    }
    Ok(())
}

/// Stops all servers and starts them without freeing disk space.
async fn starts_when_full(stage: &mut ScenarioContext) -> Result<()> {
    let running = stage.cluster().running();
    for &server in &running {
        let _ = stage.cluster().kill(server);
    }
    stage.say("All servers are killed.");
    stage.run(&running)?;
    let why = stage.wait(Duration::from_secs(30), async |stage| stage.serves().await).await;
    let evidence = why.clone().unwrap_or_else(|| "every shard serves".to_owned());
    stage.check("all servers start on full disks", why.is_none(), evidence);
    stage.keeps_writes().await
}

async fn writes_again(stage: &mut ScenarioContext) {
    let why = stage
        .wait(TIMEOUT, async |stage| {
            let outcome = stage.client().call(&["SET", "again", "1"]).await;
            ensure!(outcome == Outcome::Ok(Value::ok()), "{outcome}");
            Ok(())
        })
        .await;
    let evidence = why.clone().unwrap_or_else(|| "SET is acknowledged".to_owned());
    stage.check("with room there are writes again", why.is_none(), evidence);
}

async fn foreign_files(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(small_disks()).await?;
    stage.write(50).await?;
    pour(stage, 50).await?;
    for server in [1, 2, 3] {
        stage.fill_disk(server, 10)?;
    }
    let answers = pour(stage, 2000).await?;
    check_refusals(stage, &answers);
    works_when_full(stage).await?;
    starts_when_full(stage).await?;
    for server in [1, 2, 3] {
        stage.clear_disk(server)?;
    }
    writes_again(stage).await;
    stage.heals().await;
    stage.agree().await;
    Ok(())
}

async fn own_data(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(small_disks()).await?;
    stage.write(50).await?;
    let answers = pour(stage, 20_000).await?;
    check_refusals(stage, &answers);
    works_when_full(stage).await?;
    starts_when_full(stage).await?;
    let leader = stage.leader(0).await?;
    let flushed = stage.call(leader, 0, &["FLUSHALL"]).await?;
    stage.say("All data are removed by FLUSHALL.");
    stage.check("FLUSHALL works", flushed == Value::ok(), &flushed);
    writes_again(stage).await;
    stage.heals().await;
    stage.agree().await;
    Ok(())
}

async fn one_full(stage: &mut ScenarioContext, full: u16) -> Result<()> {
    stage.start(small_disks()).await?;
    stage.lead(0, 1).await?;
    stage.write(50).await?;
    stage.fill_disk(full, 10)?;
    let mut written = 0;
    for _ in 0..4 {
        written += pour(stage, 500).await?.get("OK").copied().unwrap_or(0);
        // A leader with a full disk gets time to transfer its leadership.
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    stage.check("clients go on writing", written >= 1000, format!("{written} of 2000 values of 100 kB"));
    stage.keeps_writes().await?;
    stage.clear_disk(full)?;
    stage.heals().await;
    stage.agree().await;
    Ok(())
}

async fn full_during_snapshot(stage: &mut ScenarioContext) -> Result<()> {
    // Snapshots are written slowly, at 4 MB a second, so that the disk runs full meanwhile.
    let settings = vec!["snapshot-bytes-per-second = 4000000".to_owned()];
    stage.start(Shape { settings, ..small_disks() }).await?;
    stage.write(50).await?;
    pour(stage, 300).await?;
    for server in [1, 2, 3] {
        let began = stage.call(server, 0, &["BGSAVE"]).await?;
        stage.note(format_args!("Server {server} answers BGSAVE with {began}."));
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    for server in [1, 2, 3] {
        stage.fill_disk(server, 1)?;
    }
    tokio::time::sleep(Duration::from_secs(8)).await;
    works_when_full(stage).await?;
    starts_when_full(stage).await?;
    for server in [1, 2, 3] {
        stage.clear_disk(server)?;
    }
    writes_again(stage).await;
    stage.heals().await;
    stage.agree().await;
    Ok(())
}

async fn full_newcomer(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(Shape { spares: 1, ..small_disks() }).await?;
    stage.write(50).await?;
    pour(stage, 500).await?;
    stage.fill_disk(4, 1)?;
    stage.run(&[4])?;
    if let Err(error) = stage.cluster().listens(4).await {
        // A new server needs room for the first segment of its log.
        stage.say(format_args!("It does not start: {error}."));
    }
    let new = stage.cluster().peer_addr(4);
    let joined = stage.operate(1, &["cluster", "join", "--new", &new]).await;
    stage.notify(&joined);
    let removed = stage.operate(1, &["cluster", "leave", "--id", "3"]).await;
    stage.notify(&removed);
    tokio::time::sleep(Duration::from_secs(10)).await;
    stage.write(50).await?;
    stage.keeps_writes().await?;
    stage.clear_disk(4)?;
    // The server may have refused to start on the full disk.
    let _ = stage.cluster().kill(4);
    stage.run(&[4])?;
    stage.cluster().listens(4).await?;
    if joined.is_err() {
        stage.operate(1, &["cluster", "join", "--new", &new]).await?;
    }
    if removed.is_err() {
        // The command is rejected until server 4 has announced its free space.
        let leave = ["cluster", "leave", "--id", "3"];
        let why = stage.wait(TIMEOUT, async |stage| stage.operate(1, &leave).await.map(drop)).await;
        ensure!(why.is_none(), "server 3 cannot leave: {why:?}");
    }
    let why = stage
        .wait(TIMEOUT, async |stage| {
            let status = stage.status(1).await?;
            let (four, open) = (stage.cluster().addr(4, 0), status["to_do"].to_string());
            ensure!(status["shards"].to_string().contains(&four), "server 4 has no replica; to do: {open}");
            ensure!(open == "[]", "to do: {open}");
            Ok(())
        })
        .await;
    let evidence = why.clone().unwrap_or_else(|| "server 4 has a replica, server 3 has left".to_owned());
    stage.check("the newcomer takes part when it has room", why.is_none(), evidence);
    stage.keeps_writes().await
}
