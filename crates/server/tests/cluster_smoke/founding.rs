//! A cluster that has grown from a server with `standalone`, which then loses its disk.

use anyhow::{Result, ensure};
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::{Cluster, Shape, wait};

use crate::support::{admin, call, prepare};

/// Lets server 2 join, and then gives server 1 `standalone`, as in a cluster that grew under 0.4.
async fn grown_cluster() -> Result<Cluster> {
    let mut cluster = prepare(Shape { spares: 1, ..Shape::standalone(1, "quorum-fsync") })?;
    cluster.bring_up().await?;
    cluster.spawn(2)?;
    cluster.listens(2).await?;
    admin(&cluster, &format!("cluster join --new {}", cluster.peer_addr(2)))?;
    wait::until("server 2 has the topology", async || cluster.status_of(2).map(drop)).await?;
    cluster.stop(1).await?;
    cluster.configure(1, &["standalone = true"])?;
    cluster.spawn(1)?;
    await_problem(&cluster, 2, "Server 1 still has standalone enabled").await?;
    Ok(cluster)
}

async fn await_problem(cluster: &Cluster, server: u16, title: &str) -> Result<()> {
    wait::until(title, async || {
        let problems = cluster.status_of(server)?["problems"].to_string();
        ensure!(problems.contains(title), "{problems}");
        Ok(())
    })
    .await
}

/// Restarts a server with an empty directory, and returns its reply to a write.
async fn write_after_wipe(cluster: &mut Cluster, server: u16) -> Result<String> {
    cluster.kill(server)?;
    cluster.wipe(server)?;
    cluster.spawn(server)?;
    let write = async || call(&mut cluster.connect(server, 0).await?, "SET lock mine").await;
    wait::until("the server answers", write).await
}

#[tokio::test]
async fn only_an_unreachable_founder_creates_a_second_cluster_and_both_report_it() -> Result<()> {
    let mut cluster = grown_cluster().await?;
    let reply = write_after_wipe(&mut cluster, 1).await?;
    assert!(reply.contains("CLUSTERDOWN"), "{reply}");
    let rejection = format!("{:#}", succeed(&mut cluster.create()).unwrap_err());
    assert!(rejection.contains("has a member at"), "{rejection}");

    cluster.freeze(2)?;
    assert_eq!(write_after_wipe(&mut cluster, 1).await?, "OK");
    cluster.thaw(2)?;
    await_problem(&cluster, 1, "Another cluster has a member at the address of server 1").await?;
    await_problem(&cluster, 2, "Another cluster answers at the address of server 1").await?;
    assert_eq!(cluster.status_of(2)?["shards"][0]["replicas"][0]["role"], "unreachable");
    Ok(())
}

#[tokio::test]
async fn the_address_of_a_server_that_left_is_free_for_a_new_cluster() -> Result<()> {
    let mut cluster = grown_cluster().await?;
    wait::until("server 2 is up", async || {
        ensure!(cluster.status()?["servers"][1]["up"] == true);
        Ok(())
    })
    .await?;
    admin(&cluster, "cluster leave --id 2 --fewer-replicas")?;
    wait::until("server 1 closes its link", async || {
        cluster.log(1).contains("closing the link to a former member")
    })
    .await?;
    cluster.configure(2, &["standalone = true"])?;
    assert_eq!(write_after_wipe(&mut cluster, 2).await?, "OK");
    Ok(())
}
