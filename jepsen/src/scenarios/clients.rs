//! Clients that behave as many client libraries do.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::encode;
use kvorum_testkit::{Outcome, Shape, Value};

use crate::stage::{ScenarioContext, TIMEOUT};
use crate::{Scenario, promise};

pub(super) const ALL: &[Scenario] = &[
    Scenario {
        name: "send-all-first",
        fault: "a client sends its whole pipeline, 40 MB with as much to answer, before it reads",
        promise: promise::REPLIES,
        needs: &[],
        run: |stage| Box::pin(send_all_first(stage)),
    },
    Scenario {
        name: "send-and-close",
        fault: "a client sends 1,000 commands and closes the connection without reading",
        promise: "What a client sent before it closed the connection runs.",
        needs: &[],
        run: |stage| Box::pin(send_and_close(stage)),
    },
    Scenario {
        name: "half-close",
        fault: "a client closes its sending half, as `printf … | nc` does, and reads on",
        promise: promise::REPLIES,
        needs: &[],
        run: |stage| Box::pin(half_close(stage)),
    },
    Scenario {
        name: "multi",
        fault: "a client sends a whole transaction in one write",
        promise: promise::ERRORS,
        needs: &[],
        run: |stage| Box::pin(multi(stage)),
    },
    Scenario {
        name: "scan-as-double",
        fault: "a client keeps SCAN's cursor in a double, as JavaScript and Lua do",
        promise: promise::SCAN,
        needs: &[],
        run: |stage| Box::pin(scan_as_double(stage)),
    },
    Scenario {
        name: "dead-master",
        fault: "a leader is killed under clients that look for it in CLUSTER NODES",
        promise: "A leader dies: the others of its shard notice after the lease and elect. Other shards are unaffected.",
        needs: &[],
        run: |stage| Box::pin(dead_master(stage)),
    },
];

async fn send_all_first(stage: &mut ScenarioContext) -> Result<()> {
    const ROUNDS: usize = 40;
    stage.start(Shape { shards: 1, ..Shape::default() }).await?;
    stage.lead(0, 1).await?;
    let value = "x".repeat(1_000_000);
    let mut connection = stage.connect(1, 0).await?;
    ensure!(connection.call(&["SET", "k", &value]).await? == Value::ok(), "SET failed");
    let round = [encode(&["GET", "k"]), encode(&["SET", "k", &value])].concat();
    let sent = tokio::time::timeout(TIMEOUT, async {
        for _ in 0..ROUNDS {
            connection.send_raw(&round).await?;
        }
        Ok::<_, std::io::Error>(())
    });
    let sent = sent.await;
    stage.say(format_args!("A client sends {ROUNDS} × GET and SET of 1 MB, and reads nothing meanwhile."));
    if !matches!(sent, Ok(Ok(()))) {
        stage.check("the client can send", false, format!("in {} s not all of it left", TIMEOUT.as_secs()));
        return Ok(());
    }
    let (mut values, mut done) = (0, 0);
    for _ in 0..2 * ROUNDS {
        match tokio::time::timeout(TIMEOUT, connection.receive()).await {
            Ok(Ok(Value::Bulk(bytes))) if bytes.len() == value.len() => values += 1,
            Ok(Ok(reply)) if reply == Value::ok() => done += 1,
            _ => break,
        }
    }
    let evidence = format!("{values} values and {done} times OK came, of {ROUNDS} each");
    stage.check("all replies come", values == ROUNDS && done == ROUNDS, evidence);
    Ok(())
}

async fn send_and_close(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(Shape { shards: 1, ..Shape::default() }).await?;
    stage.lead(0, 1).await?;
    for round in 0..5 {
        let counter = format!("n{round}");
        let mut connection = stage.connect(1, 0).await?;
        connection.send_raw(&encode(&["INCR", &counter]).repeat(1000)).await?;
        drop(connection);
    }
    stage.say("Five clients send 1,000 × INCR each, and close their connections.");
    for round in 0..5 {
        let counter = format!("n{round}");
        let why = stage
            .wait(TIMEOUT, async |stage| {
                let value = stage.client().call(&["GET", &counter]).await;
                ensure!(value == Outcome::Ok(Value::bulk("1000")), "the counter says {value}");
                Ok(())
            })
            .await;
        let evidence = why.clone().unwrap_or_else(|| "the counter says 1000".to_owned());
        stage.check(&format!("client {} is served", round + 1), why.is_none(), evidence);
    }
    Ok(())
}

async fn half_close(stage: &mut ScenarioContext) -> Result<()> {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    stage.start(Shape { shards: 1, ..Shape::default() }).await?;
    stage.lead(0, 1).await?;
    let mut stream = tokio::net::TcpStream::connect(stage.cluster().addr(1, 0)).await?;
    stream.write_all(&encode(&["INCR", "n"]).repeat(100)).await?;
    stream.shutdown().await?;
    stage.say("A client sends 100 × INCR, closes its sending half, and reads until the server closes.");
    let mut received = Vec::new();
    let read = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut received)).await;
    let replies = received.iter().filter(|byte| **byte == b':').count();
    let ended = matches!(read, Ok(Ok(_)));
    let how = if ended { "in order" } else { "by an error, or not at all" };
    let evidence = format!("{replies} of 100 replies came; the connection ended {how}");
    stage.check("all replies come", replies == 100 && ended, evidence);
    Ok(())
}

async fn multi(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(Shape { shards: 1, ..Shape::default() }).await?;
    stage.lead(0, 1).await?;
    let mut connection = stage.connect(1, 0).await?;
    let transaction = [&["MULTI"][..], &["SET", "{t}1", "1"], &["SET", "{t}2", "2"], &["EXEC"]];
    let bytes: Vec<u8> = transaction.iter().flat_map(|argv| encode(argv)).collect();
    connection.send_raw(&bytes).await?;
    let mut replies = Vec::new();
    for _ in transaction {
        replies.push(tokio::time::timeout(TIMEOUT, connection.receive()).await??);
    }
    stage.say("A client sends MULTI, two times SET, and EXEC, in one write.");
    let there = connection.call(&["EXISTS", "{t}1", "{t}2"]).await?;
    let executed = matches!(&replies[3], Value::Array(results) if results.len() == 2);
    let (held, told) = if executed {
        (there == Value::Integer(2), "executed")
    } else {
        let aborted = replies[3].error().is_some_and(|text| text.starts_with("EXECABORT"));
        (there == Value::Integer(0) && aborted, "refused")
    };
    let evidence = format!("{told}; EXEC says {}, and of its two keys there are {there}", replies[3]);
    stage.check("all of it or nothing, as EXEC says", held, evidence);
    Ok(())
}

async fn scan_as_double(stage: &mut ScenarioContext) -> Result<()> {
    const KEYS: usize = 20_000;
    stage.start(Shape { shards: 1, ..Shape::default() }).await?;
    stage.lead(0, 1).await?;
    let mut connection = stage.connect(1, 0).await?;
    let request = |n| ["SET", &format!("js:{n}"), "1"].map(|word| word.to_owned().into()).to_vec();
    let requests: Vec<Vec<_>> = (0..KEYS).map(request).collect();
    connection.pipeline(&requests).await?;
    stage.say(format_args!("{KEYS} keys are written."));
    let (mut seen, mut cursor, mut largest) = (std::collections::BTreeSet::new(), 0.0_f64, 0.0_f64);
    loop {
        let reply = connection.call(&["SCAN", &format!("{cursor:.0}"), "COUNT", "100"]).await?;
        let parts = reply.items().context("SCAN answers with two things")?;
        cursor = parts[0].text().context("a cursor")?.parse()?;
        largest = largest.max(cursor);
        seen.extend(parts[1].items().context("keys")?.iter().filter_map(Value::text));
        if cursor == 0.0 {
            break;
        }
    }
    stage.say("A client scans all of them, with the cursor as a double.");
    let evidence = format!("{} of {KEYS} keys found; the largest cursor was {largest}", seen.len());
    stage.check("every key is found", seen.len() == KEYS && largest < 2_f64.powi(53), evidence);
    Ok(())
}

async fn dead_master(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(Shape::default()).await?;
    stage.write(30).await?;
    let leader = stage.leader(0).await?;
    let (dead, other) = (stage.cluster().addr(leader, 0), leader % 3 + 1);
    let writers = stage.writers(6);
    stage.progress(&writers, 100).await?;
    stage.kill(&[leader])?;
    let killed = Instant::now();
    let why = stage
        .wait(Duration::from_secs(30), async |stage| {
            let nodes = stage.call(other, 0, &["CLUSTER", "NODES"]).await?.text().unwrap_or_default();
            let line =
                nodes.lines().find(|line| line.contains(&dead)).context("the dead node is not listed")?;
            let flags = line.split(' ').nth(2).unwrap_or_default();
            ensure!(flags.split(',').any(|flag| flag == "fail"), "the dead node has the flags {flags}");
            Ok(())
        })
        .await;
    let took = killed.elapsed().as_secs_f64();
    stage.progress(&writers, 100).await?;
    let written = stage.settle(writers).await;
    let pause = written.resumed_after(killed).map_or(f64::INFINITY, |pause| pause.as_secs_f64());
    stage.check("clients write again", stage.is_in_time(pause, 5.0), format!("{pause:.1} s after the kill"));
    let evidence = why.clone().unwrap_or_else(|| format!("it is flagged `fail` after {took:.1} s"));
    stage.check("the dead node is flagged", why.is_none() && stage.is_in_time(took, 5.0), evidence);
    stage.keeps_writes().await
}
