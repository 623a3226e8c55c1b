//! Three servers with small disks that run full, with other files and with their own data. Needs root, because the disks are file
//! systems in memory.

use anyhow::{Result, ensure};
use kvorum_testkit::{Cluster, Disks, Shape};

const MIB: u64 = 1 << 20;

/// Three servers. Each disk has this much room beside the log (64 MiB) and the reserve (128 MiB).
async fn cluster(free_bytes: u64) -> Result<Cluster> {
    let settings = vec!["snapshot-log-bytes = 16777216".to_owned()];
    let disks = Disks::Own(192 * MIB + free_bytes);
    Cluster::start(Shape { settings, disks, ..Shape::standalone(3, "quorum-fsync") }).await
}

/// The reply to a command. An indefinite error fails the test.
async fn run(cluster: &Cluster, command: &[&str]) -> String {
    let reply = cluster.client().call(command).await.expect_ok().to_string();
    reply.trim_start_matches("(integer) ").trim_matches('"').to_owned()
}

async fn until(cluster: &mut Cluster, command: &[&str], wanted: &str) -> Result<()> {
    let what = format!("{:.40} is answered {wanted}", command.join(" "));
    cluster
        .wait(&what, async |cluster: &mut Cluster| {
            let reply = run(cluster, command).await;
            ensure!(reply.split(' ').any(|word| word == wanted), "{reply}");
            Ok(())
        })
        .await
}

/// Replaces each server's snapshot, and waits until the disks have room. No write may then fail early.
async fn free_space_now(cluster: &mut Cluster) -> Result<()> {
    cluster.caught_up().await?;
    cluster
        .wait("the space of deleted keys is free", async |cluster: &mut Cluster| {
            for number in cluster.numbers() {
                let reply = cluster.connect(number, 0).await?.call(&["SAVE"]).await?;
                ensure!(reply.error().is_none(), "{reply}");
            }
            ensure!(!cluster.status()?.to_string().contains("\"disk_full\":true"));
            Ok(())
        })
        .await
}

async fn restart(cluster: &mut Cluster) -> Result<()> {
    cluster.kill_together(&[1, 2, 3])?;
    for number in 1..=3 {
        cluster.spawn(number)?;
    }
    cluster.ready().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn filled_by_another_program() -> Result<()> {
    let mut cluster = cluster(90 * MIB).await?;
    for key in ["a", "b"] {
        assert_eq!(run(&cluster, &["SET", key, "1"]).await, "OK");
    }
    for server in cluster.numbers() {
        cluster.disk(server)?.leave(0)?;
    }
    until(&mut cluster, &["SET", "c", "1"], "MISCONF").await?;
    for round in 0..2 {
        assert_eq!(run(&cluster, &["GET", "a"]).await, "1", "round {round}");
        assert!(run(&cluster, &["INCR", "a"]).await.contains("MISCONF"), "round {round}");
        assert_eq!(run(&cluster, &["DEL", "b"]).await, if round == 0 { "1" } else { "0" });
        assert!(cluster.status()?.to_string().contains("\"disk_full\":true"));
        restart(&mut cluster).await?;
    }
    assert_eq!(run(&cluster, &["FLUSHALL"]).await, "OK");
    // The client may ask a follower, which applies FLUSHALL a moment later.
    until(&mut cluster, &["DBSIZE"], "0").await?;
    for server in cluster.numbers() {
        cluster.disk(server)?.clear()?;
    }
    until(&mut cluster, &["SET", "c", "1"], "OK").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn filled_by_their_own_data() -> Result<()> {
    let mut cluster = cluster(160 * MIB).await?;
    let value = "x".repeat(200_000);
    for round in 0..3 {
        let mut keys = 0;
        // The probe can succeed before the snapshot that frees the space of the deleted keys is finished.
        while round == 1 && keys <= 100 {
            until(&mut cluster, &["SET", &format!("key:{keys}"), &value], "OK").await?;
            keys += 1;
        }
        if round == 2 {
            free_space_now(&mut cluster).await?;
        }
        let refused = loop {
            let reply = run(&cluster, &["SET", &format!("key:{keys}"), &value]).await;
            if reply != "OK" {
                break reply;
            }
            keys += 1;
            assert!(keys < 2000, "160 MiB never fill up");
        };
        eprintln!("round {round}: full after {keys} keys of 200 kB: {refused}");
        assert!(keys > 100);
        if round == 0 {
            restart(&mut cluster).await?;
            until(&mut cluster, &["DBSIZE"], &keys.to_string()).await?;
            for key in 0..keys {
                assert_eq!(run(&cluster, &["DEL", &format!("key:{key}")]).await, "1");
            }
        } else {
            assert_eq!(run(&cluster, &["FLUSHALL"]).await, "OK");
        }
        until(&mut cluster, &["SET", "probe", "1"], "OK").await?;
    }
    Ok(())
}
