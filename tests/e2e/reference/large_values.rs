//! Values as large as Redis allows, 512 MB. Each is written with one command while other clients write small ones. The values must
//! survive the failure of a leader and a restart of all servers.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;
use kvorum_testkit::client::Outcome;
use kvorum_testkit::client::connection::{Connection, Value};
use kvorum_testkit::client::slots::key_in;
use kvorum_testkit::os::process::peak_resident_bytes;
use kvorum_testkit::random::Random;
use kvorum_testkit::wait;
use kvorum_testkit::workload::{Writers, read_back};
use kvorum_testkit::{Cluster, Shape};

/// `proto-max-bulk-len`.
const LARGEST: usize = 512 << 20;

/// The leader is killed while a value of this size is written.
const INTERRUPTED: usize = 192 << 20;

/// Number of attempts, because a busy machine may elect another leader meanwhile.
const TRIES: u32 = 5;

/// Time-out for safety only.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Bytes that differ from place to place, so that a chunk that is missing, duplicated or misplaced is noticed.
fn value(len: usize, seed: u64) -> Bytes {
    let mut state = seed;
    let mut bytes = Vec::with_capacity(len + 8);
    while bytes.len() < len {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        bytes.extend_from_slice(&state.to_le_bytes());
    }
    bytes.truncate(len);
    bytes.into()
}

/// The leader of the shard. Waits until all servers agree, because a busy machine may just elect another one.
async fn leader(cluster: &Cluster) -> Result<String> {
    wait::until("the shard has a leader", async || cluster.leader(0).await).await
}

/// Sets a key and retries as a client does. After a definite error it sends the command again, to the new leader. It also does so
/// after an indefinite one, because no other client writes this key. A busy machine can cause that when the leader changes just as
/// the last part is proposed.
async fn insist(cluster: &Cluster, key: &str, value: &Bytes) -> Result<()> {
    for _ in 0..TRIES {
        match set(leader(cluster).await?, key.to_owned(), value.clone()).await? {
            Value::Error(text) => {
                let refused = matches!(Outcome::of_reply(Value::Error(text.clone())), Outcome::Refused(_));
                assert!(refused || text.starts_with("UNKNOWN "), "{text}");
                eprintln!("large_values: {text}");
            }
            reply => {
                assert_eq!(reply, Value::ok());
                return Ok(());
            }
        }
    }
    panic!("{key} was not written in {TRIES} tries");
}

/// Sends `SET key value` and returns the reply.
async fn set(addr: String, key: String, value: Bytes) -> Result<Value> {
    let mut connection = Connection::open(&addr).await?;
    let head = format!("*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n${}\r\n", key.len(), value.len());
    let exchange = async {
        connection.send_raw(head.as_bytes()).await?;
        connection.send_raw(&value).await?;
        connection.send_raw(b"\r\n").await?;
        connection.receive().await
    };
    Ok(tokio::time::timeout(TIMEOUT, exchange).await??)
}

async fn assert_is(cluster: &Cluster, key: &str, value: &Bytes) -> Result<()> {
    let Value::Bulk(read) = ask(cluster, &["GET", key]).await? else { panic!("{key} is no string") };
    assert!(read == *value, "{key} has {} bytes, some of them wrong", read.len());
    Ok(())
}

/// Sends a command to the current leader and returns the reply.
async fn ask(cluster: &Cluster, command: &[&str]) -> Result<Value> {
    for _ in 0..TRIES {
        let mut connection = Connection::open(&leader(cluster).await?).await?;
        let reply = connection.call_within(TIMEOUT, command).await?;
        match Outcome::of_reply(reply) {
            Outcome::Ok(reply) => return Ok(reply),
            Outcome::Refused(text) | Outcome::Unknown(text) => eprintln!("large_values: {text}"),
        }
    }
    panic!("{command:?} was not answered in {TRIES} tries");
}

/// The largest resident memory that any of the servers has had, in MiB.
fn peak_mib(cluster: &Cluster) -> Result<u64> {
    let mut peak = 0;
    for number in cluster.running() {
        let pid = cluster.pid(number).context("it runs")?;
        peak = peak.max(peak_resident_bytes(pid)? >> 20);
    }
    Ok(peak)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_largest_values() -> Result<()> {
    let (mut random, _) = Random::for_run("large_values");
    let mut cluster = Cluster::start(Shape::default()).await?;
    let slots = cluster.slots_of(0).await?;
    let in_shard = move |slot: u16| slots.iter().any(|&(first, last)| (first..=last).contains(&slot));
    let (largest, interrupted) = (key_in("large", 1, &in_shard), key_in("large", 2, &in_shard));

    // Other clients continue to write to the same shard.
    let writers = Writers::start_in("small", 4, || cluster.client(), &mut random, in_shard);
    writers.progress(200).await;
    let content = value(LARGEST, 1);
    let began = Instant::now();
    let before = writers.acknowledged();
    insist(&cluster, &largest, &content).await?;
    let beside = writers.acknowledged() - before;
    let took = began.elapsed();
    eprintln!(
        "large_values: 512 MiB in {took:.1?}, {beside} small writes beside it; the largest server took {} MiB",
        peak_mib(&cluster)?
    );
    assert!(beside >= 500, "the shard stood still for others");
    assert_is(&cluster, &largest, &content).await?;

    // The leader is killed during the write: the write must have run completely or not at all.
    let other = value(INTERRUPTED, 2);
    let first = leader(&cluster).await?;
    let victim = cluster.server_of(&first);
    let upload = tokio::spawn(set(first, interrupted.clone(), other.clone()));
    tokio::time::sleep(Duration::from_millis(200 + random.below(400))).await;
    cluster.kill(victim)?;
    let ending = upload.await?.map_err(|error| error.to_string());
    writers.progress(100).await;
    let there = ask(&cluster, &["STRLEN", &interrupted]).await?.integer();
    eprintln!("large_values: the interrupted write ended with {ending:?}, {there:?} bytes are there");
    let all = Some(i64::try_from(INTERRUPTED)?);
    match ending {
        Ok(reply) if reply == Value::ok() => assert_eq!(there, all),
        _ => assert!(there == Some(0) || there == all, "a part of a write: {there:?}"),
    }
    // Sends the same value to the new leader.
    insist(&cluster, &interrupted, &other).await?;
    cluster.spawn(victim)?;
    cluster.ready().await?;
    let written = writers.stop().await;
    cluster.caught_up().await?;

    let all: Vec<u16> = cluster.numbers().collect();
    cluster.kill_together(&all)?;
    for number in all {
        cluster.spawn(number)?;
    }
    cluster.ready().await?;
    assert_is(&cluster, &largest, &content).await?;
    assert_is(&cluster, &interrupted, &other).await?;
    let audit = written.ledger.audit(&read_back(&mut cluster.client(), &written.ledger).await);
    assert!(audit.is_clean(), "small writes beside the large ones: {audit}");
    Ok(())
}
