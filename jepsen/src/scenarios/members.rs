//! Clusters that are created or changed while a server fails.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::Shape;

use crate::stage::{ScenarioContext, TIMEOUT};
use crate::{Scenario, promise};

pub(super) const ALL: &[Scenario] = &[
    Scenario {
        name: "slow-founder",
        fault: "one server does not answer while the cluster is made, and all are started again",
        promise: "Nothing changes for clients when one server of three is lost.",
        needs: &[],
        run: |stage| Box::pin(slow_founder(stage)),
    },
    Scenario {
        name: "killed-at-creation",
        fault: "one server is killed while the cluster is made, and started later",
        promise: "Nothing changes for clients when one server of three is lost.",
        needs: &[],
        run: |stage| Box::pin(killed_at_creation(stage)),
    },
    Scenario {
        name: "killed-at-join",
        fault: "the leader is killed while a fourth server joins and the third one leaves",
        promise: promise::MEMBERS,
        needs: &[],
        run: |stage| Box::pin(killed_at_join(stage)),
    },
    Scenario {
        name: "killed-at-replacement",
        fault: "a server lost power with quorum-memory, and the leader is killed while its replicas are made anew",
        promise: promise::MEMBERS,
        needs: &[],
        run: |stage| Box::pin(killed_at_replacement(stage)),
    },
    Scenario {
        name: "lost-majority",
        fault: "two of three servers are gone for good, with their disks",
        promise: "A majority that is gone for good is not the end: a new cluster goes on with the data that are left.",
        needs: &[],
        run: |stage| Box::pin(lost_majority(stage)),
    },
];

/// Checks that all three servers have a replica with all data, and that the cluster continues without the
/// first one.
async fn all_three_count(stage: &mut ScenarioContext) -> Result<()> {
    stage.heals().await;
    stage.write(20).await?;
    stage.kill(&[1])?;
    let why = stage.wait(TIMEOUT, async |stage| stage.serves().await).await;
    let evidence = why.clone().unwrap_or_else(|| "servers 2 and 3 serve".to_owned());
    stage.check("the cluster tolerates the loss of a server", why.is_none(), evidence);
    stage.keeps_writes().await
}

async fn slow_founder(stage: &mut ScenarioContext) -> Result<()> {
    stage.lay_out(Shape::default())?;
    stage.say("Three servers start.");
    stage.cluster().spawn_founders().await?;
    stage.freeze(3)?;
    create_in_vain(stage).await;
    // Kills all servers, as `kvorum dev` does when it cannot continue.
    stage.kill(&[1, 2, 3])?;
    stage.run(&[1, 2, 3])?;
    for server in [1, 2, 3] {
        stage.cluster().listens(server).await?;
    }
    create_again(stage).await;
    all_three_count(stage).await
}

async fn killed_at_creation(stage: &mut ScenarioContext) -> Result<()> {
    stage.lay_out(Shape::default())?;
    stage.say("Three servers start.");
    stage.cluster().spawn_founders().await?;
    stage.kill(&[3])?;
    create_in_vain(stage).await;
    stage.run(&[3])?;
    stage.cluster().listens(3).await?;
    create_again(stage).await;
    all_three_count(stage).await
}

async fn create_in_vain(stage: &mut ScenarioContext) {
    stage.say("An operator makes them a cluster.");
    let created = stage.create(false).await;
    stage.notify(&created);
}

/// Creates the cluster again, as scripts do that do not know how far the first attempt got.
async fn create_again(stage: &mut ScenarioContext) {
    stage.say("The operator tries again, with --if-needed.");
    let created = stage.create(true).await;
    stage.notify(&created);
}

async fn killed_at_join(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(Shape { spares: 1, ..Shape::default() }).await?;
    stage.write(50).await?;
    stage.run(&[4])?;
    stage.cluster().listens(4).await?;
    let writers = stage.writers(4);
    let new = stage.cluster().peer_addr(4);
    stage.operate(1, &["cluster", "join", "--new", &new]).await?;
    stage.operate(1, &["cluster", "leave", "--id", "3"]).await?;
    for round in 0..3 {
        tokio::time::sleep(Duration::from_millis(300 * (round + 1))).await;
        let mut leader = None;
        // Server 1 is asked alone, because server 3 closes its ports as soon as it has left.
        let missing = stage
            .wait(TIMEOUT, async |stage| {
                let map = stage.cluster().map();
                let ranges = map.ranges(&[1]).await?;
                leader = Some(map.server_of(&ranges.first().context("slot 0 has no leader")?.leader));
                Ok(())
            })
            .await;
        let leader = leader.with_context(|| missing.unwrap_or_default())?;
        stage.kill(&[leader])?;
        tokio::time::sleep(Duration::from_secs(1)).await;
        stage.run(&[leader])?;
    }
    let why = stage
        .wait(TIMEOUT, async |stage| {
            let status = stage.status(1).await?;
            let three = stage.cluster().peer_addr(3);
            ensure!(
                !status["servers"].to_string().contains(&three),
                "server 3 is still there: {}",
                status["to_do"]
            );
            ensure!(status["to_do"].as_array().is_some_and(Vec::is_empty), "to do: {}", status["to_do"]);
            stage.cluster().map().level(&status)
        })
        .await;
    let evidence = why.clone().unwrap_or_else(|| "server 4 has joined, server 3 has left".to_owned());
    stage.settle(writers).await;
    stage.check("the change is finished", why.is_none(), evidence);
    stage.keeps_writes().await
}

async fn killed_at_replacement(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(Shape { durability: "quorum-memory", ..Shape::default() }).await?;
    let writers = stage.writers(4);
    stage.progress(&writers, 200).await?;
    stage.lose_power(2)?;
    stage.run(&[2])?;
    for _ in 0..3 {
        tokio::time::sleep(Duration::from_millis(700)).await;
        // Server 2 may not lead until it has a new replica.
        let leader = stage.leader(0).await?;
        if leader != 2 {
            stage.kill(&[leader])?;
            stage.run(&[leader])?;
        }
    }
    stage.settle(writers).await;
    stage.heals().await;
    stage.keeps_writes().await?;
    stage.agree().await;
    Ok(())
}

async fn lost_majority(stage: &mut ScenarioContext) -> Result<()> {
    stage.start(Shape::default()).await?;
    stage.write(100).await?;
    stage.heals().await;
    stage.kill(&[1, 2, 3])?;
    stage.say("The disks of servers 2 and 3 are lost.");
    stage.cluster().wipe(2)?;
    stage.cluster().wipe(3)?;
    let old = stage.cluster().server_dir(1);
    let config = old.join("kvorum.toml");
    let text = std::fs::read_to_string(&config)?;
    std::fs::write(&config, text.replace("dir = \".\"", "dir = \"new\""))?;
    let made = stage.recover(&config, &old).await;
    stage.notify(&made);
    let evidence = if made.is_ok() { "from the disk of server 1" } else { "`kvorum cluster recover` fails" };
    stage.check("a new cluster is made", made.is_ok(), evidence);
    stage.run(&[1])?;
    stage.keeps_writes().await?;
    for server in [2, 3] {
        stage.run(&[server])?;
        stage.cluster().listens(server).await?;
        let new = stage.cluster().peer_addr(server);
        stage.operate(1, &["cluster", "join", "--new", &new]).await?;
    }
    all_three_count(stage).await
}
