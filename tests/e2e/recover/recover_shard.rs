//! A shard that lost its majority is recovered in place, from a surviving replica or from a backup.

use anyhow::{Context, Result, ensure};
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::{Cluster, Shape, os::binary};

use crate::suite::recover::restore::pinned;

/// Runs a subcommand of `kvorum cluster`. Returns whether it succeeded, and all its output.
fn ask(cluster: &Cluster, arguments: &str) -> Result<(bool, String)> {
    let server = cluster.peer_addr(*cluster.running().first().context("no server runs")?);
    let mut command = cluster.kvorum(&["cluster"]);
    let output =
        command.args(arguments.split(' ')).args(["--server", &server]).current_dir(cluster.dir()).output()?;
    Ok((output.status.success(), String::from_utf8([output.stdout, output.stderr].concat())?))
}

/// Repeats a subcommand until it has this outcome and prints all these texts.
async fn expect(cluster: &mut Cluster, arguments: &str, succeeds: bool, texts: &[&str]) -> Result<()> {
    let check = async |cluster: &mut Cluster| {
        let (succeeded, said) = ask(cluster, arguments)?;
        let unwrapped = Vec::from_iter(said.split_whitespace()).join(" ");
        ensure!(succeeded == succeeds && texts.iter().all(|text| unwrapped.contains(text)), "{said}");
        Ok(())
    };
    cluster.wait(arguments, check).await
}

async fn five_servers(replicas: &str) -> Result<Cluster> {
    let shape = Shape { servers: 5, leader_ports: true, ..Shape::default() };
    let mut cluster = Cluster::prepare(binary::kvorum(), shape)?;
    cluster.spawn_founders().await?;
    let peers = Vec::from_iter(cluster.numbers().map(|number| cluster.peer_addr(number))).join(",");
    succeed(&mut cluster.kvorum(&["cluster", "create", "--servers", &peers, "--replicas", replicas]))?;
    Ok(cluster)
}

fn back_up(cluster: &Cluster) -> Result<String> {
    succeed(
        cluster
            .kvorum(&["backup", "--server", &cluster.peer_addr(1), "--to"])
            .arg(cluster.dir().join("backups")),
    )
}

async fn increment(cluster: &Cluster, key: &str) -> Option<i64> {
    cluster.client().call(&["INCR", key]).await.expect_ok().integer()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_the_surviving_replica_while_the_other_shards_serve() -> Result<()> {
    let mut cluster = five_servers("3").await?;
    // Shard 0 is on servers 1, 2 and 3, and shard 1 on servers 4, 5 and 1.
    let healthy = cluster.key_on(0, "healthy").await?;
    let key = cluster.key_on(1, "counter").await?;
    increment(&cluster, &key).await;
    cluster.caught_up().await?;
    expect(&mut cluster, "recover-shard --shard 1 --accept-data-loss", false, &["has a quorum"]).await?;
    let mut endpoint = cluster.connect_endpoint(2).await?;
    endpoint.call(&["GET", &key]).await?;

    cluster.kill_together(&[4, 5])?;
    cluster.wipe(5)?;
    cluster.spawn(5)?;
    let truth = ["Start server 4 again", "Server 5 has lost its data", "kvorum cluster recover-shard"];
    expect(&mut cluster, "status", false, &truth).await?;
    let plan =
        ["the replica on server 1, with 1 keys", "May be lost", "--confirm-stopped 4 --accept-data-loss"];
    expect(&mut cluster, "recover-shard --shard 1", true, &plan).await?;
    expect(&mut cluster, "recover-shard --shard 1 --accept-data-loss", false, &["server 4 does not respond"])
        .await?;
    assert_eq!(increment(&cluster, &healthy).await, Some(1));

    let (recovered, said) = ask(&cluster, "recover-shard --shard 1 --confirm-stopped 4 --accept-data-loss")?;
    ensure!(recovered, "{said}");
    assert_eq!(endpoint.call(&["INCR", &key]).await?.integer(), Some(2));
    cluster.spawn(4)?;
    expect(&mut cluster, "status", true, &[]).await?;
    assert_eq!(increment(&cluster, &key).await, Some(3));
    let fenced = cluster.server_dir(4).join("fenced/group-2");
    let said = succeed(cluster.kvorum(&["cluster", "recover", "--data"]).arg(fenced))?;
    ensure!(said.lines().any(|line| line.contains("0-16383") && line.contains("group-2")), "{said}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_a_backup_with_another_slot_map_when_no_replica_survives() -> Result<()> {
    let mut cluster = Cluster::start(Shape { leader_ports: true, ..Shape::default() }).await?;
    let stays = cluster.key_on(1, "stays").await?;
    let leaves = cluster.key_on(1, "leaves").await?;
    let arrives = cluster.key_on(0, "arrives").await?;
    let large = cluster.key_on(1, "large").await?;
    cluster.client().call(&["SETRANGE", &large, "2999999", "x"]).await.expect_ok();
    for key in [&stays, &leaves, &arrives] {
        increment(&cluster, key).await;
    }
    // Databases 1 and 3 are on shards 1 and 0, whatever the slots of their keys.
    for db in [1, 3] {
        pinned::connect(&cluster, 1, db).await?.call(&["MSET", "a", "1", "b", "1"]).await?;
    }
    back_up(&cluster)?;
    expect(&mut cluster, "move-slots --slots 1638 --to 1", true, &[]).await?;
    cluster.migrate_key(&leaves, 0).await?;
    cluster.migrate_key(&arrives, 1).await?;
    for key in [&stays, &leaves, &arrives] {
        increment(&cluster, key).await;
    }
    expect(&mut cluster, "replicas --count 1", true, &[]).await?;
    let is_shrunk = async |cluster: &mut Cluster| {
        let status = cluster.status()?;
        ensure!((0..3).all(|shard| status["shards"][shard]["replicas"][1].is_null()), "{status}");
        Ok(())
    };
    cluster.wait("one replica per shard", is_shrunk).await?;
    cluster.kill(2)?;

    expect(&mut cluster, "recover-shard --shard 1", false, &["no usable replica", "trust-log"]).await?;
    let (recovered, said) =
        ask(&cluster, "recover-shard --shard 1 --from backups --confirm-stopped 2 --accept-data-loss")?;
    ensure!(recovered && said.contains("with 7 keys") && said.contains("Lost: all writes"), "{said}");
    ensure!(said.contains("and databases 1,3,4,5,8,12)"), "{said}");
    for db in [1, 3] {
        let mut client = pinned::connect(&cluster, 1, db).await?;
        assert_eq!(client.call(&["EXISTS", "a", "b"]).await?.integer(), Some(2), "database {db}");
    }
    let mut endpoint = cluster.connect_endpoint(1).await?;
    for (key, expected) in [(&stays, 2), (&arrives, 2), (&leaves, 3)] {
        assert_eq!(endpoint.call(&["INCR", key]).await?.integer(), Some(expected), "{key}");
    }
    assert_eq!(endpoint.call(&["STRLEN", &large]).await?.integer(), Some(3_000_000));
    assert_eq!(endpoint.call(&["DBSIZE"]).await?.integer(), Some(4));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefer_replica_empties_only_the_shard_without_a_survivor() -> Result<()> {
    // Shard 0 is on servers 1 and 2, and shard 2 on servers 5 and 1.
    let mut cluster = five_servers("2").await?;
    let lost = cluster.key_on(0, "lost").await?;
    let kept = cluster.key_on(2, "kept").await?;
    for key in [&lost, &kept] {
        increment(&cluster, key).await;
    }
    back_up(&cluster)?;
    cluster.caught_up().await?;
    cluster.kill_together(&[1, 2])?;

    let survivor = "Source: the replica on server 5, with 1 keys";
    for (flags, texts) in [
        ("--empty", ["Lost: all its keys", "Not used: the replica on server 5"]),
        ("--from backups --prefer-replica", ["Source: the backup, with 1 keys", survivor]),
    ] {
        expect(&mut cluster, &format!("recover-shard --shard 0,2 {flags}"), true, &texts).await?;
    }
    let (recovered, said) = ask(
        &cluster,
        "recover-shard --shard 0,2 --empty --prefer-replica --confirm-stopped 1,2 --accept-data-loss",
    )?;
    ensure!(recovered && said.contains("Lost: all its keys") && said.contains(survivor), "{said}");
    let mut endpoint = cluster.connect_endpoint(3).await?;
    assert_eq!(endpoint.call(&["INCR", &lost]).await?.integer(), Some(1));
    assert_eq!(endpoint.call(&["INCR", &kept]).await?.integer(), Some(2));
    Ok(())
}
