//! Causes problems, and pastes the commands of their remedies into a shell.

use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::{succeed, tls};
use kvorum_testkit::{Cluster, Connection, Shape, os::binary, wait};
use serde_json::Value;

use super::prometheus::Replay;
use super::{healthy, named, overview, problem_in};

/// A shell that runs the first of the problem's commands that contains `word`, with `kvorum` on its PATH.
fn shell(cluster: &Cluster, problem: &Value, word: &str) -> Result<Command> {
    let remedies = problem["remedies"].as_array().into_iter().flatten();
    let line = remedies.filter_map(|remedy| remedy["command"].as_str()).find(|line| line.contains(word));
    let line = line.with_context(|| format!("no command with {word} in {problem}"))?;
    let link = cluster.dir().join("kvorum");
    if !link.exists() {
        std::os::unix::fs::symlink(binary::kvorum(), link)?;
    }
    let path = format!("{}:{}", cluster.dir().display(), std::env::var("PATH")?);
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("exec {line}")]).env_clear().env("PATH", path);
    Ok(shell)
}

fn paste(cluster: &Cluster, problem: &Value, word: &str) -> Result<String> {
    succeed(&mut shell(cluster, problem, word)?)
}

async fn in_status(cluster: &Cluster, kind: &str) -> Result<Value> {
    wait::until(kind, async || problem_in(&cluster.status_of(1)?, kind)).await
}

async fn run(client: &mut Connection, line: &str) -> Result<()> {
    let reply = client.call(&words(line)).await?;
    ensure!(reply.error().is_none(), "{line}: {reply}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_servers_are_restarted_or_removed() -> Result<()> {
    let mut cluster = Cluster::start(Shape::default()).await?;
    healthy(&cluster, &mut Replay::default()).await?;
    cluster.kill_together(&[2, 3])?;
    let restarts = wait::until("each server has its command", async || {
        let problem = problem_in(&cluster.status_of(1)?, "shard-leaderless")?;
        let restart = |server| shell(&cluster, &problem, &cluster.server_dir(server).to_string_lossy());
        anyhow::Ok([restart(2)?, restart(3)?])
    })
    .await?;
    let mut servers = Vec::new();
    for restart in restarts {
        servers
            .push(tokio::process::Command::from(restart).stderr(Stdio::null()).kill_on_drop(true).spawn()?);
    }
    let status = || succeed(&mut cluster.kvorum(&["cluster", "status", "--server", &cluster.peer_addr(1)]));
    wait::until("the servers are back", async || status()).await?;

    servers[1].kill().await?;
    wait::until("the server is removed", async || {
        paste(&cluster, &problem_in(&cluster.status_of(1)?, "server-down")?, "--id 3")
    })
    .await?;
    wait::until("two replicas are accepted", async || {
        paste(&cluster, &problem_in(&cluster.status_of(1)?, "replicas-missing")?, "--count 2")
    })
    .await?;
    wait::until("the cluster is healthy", async || status()).await?;
    Ok(servers[0].kill().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_without_a_cluster_gets_one() -> Result<()> {
    let mut cluster = Cluster::prepare(binary::kvorum(), Shape { servers: 1, ..Shape::default() })?;
    cluster.spawn_founders().await?;
    let alone = wait::until("the console responds", async || overview(&cluster, 1).await).await?;
    paste(&cluster, &problem_in(&alone, "no-cluster")?, "create")?;
    healthy(&cluster, &mut Replay::default()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whatever_rejects_clients_is_named_and_cleared() -> Result<()> {
    let cluster = Cluster::start(Shape::standalone(1, "none")).await?;
    let mut replay = Replay::default();
    let mut client = cluster.connect(1, 0).await?;

    run(&mut client, "CONFIG SET maxclients 1").await?;
    ensure!(cluster.connect(1, 0).await?.receive().await?.error().is_some());
    ensure!(named(&cluster, &["connections-refused"], &mut replay).await?["level"] == "bad");
    let full = named(&cluster, &["connection-limit"], &mut replay).await?;
    let status = cluster.kvorum(&["cluster", "status", "--server", &cluster.peer_addr(1)]).output()?;
    ensure!(status.status.code() == Some(3), "{status:?}");
    // So small a limit reserves no connection for operators.
    run(&mut client, "CONFIG SET maxclients 1000").await?;
    paste(&cluster, &full, "clients")?;

    run(&mut client, "SETRANGE large 3000000 x").await?;
    run(&mut client, "CONFIG SET maxmemory 2mb").await?;
    paste(&cluster, &named(&cluster, &["out-of-memory"], &mut replay).await?, "maxmemory ")?;
    run(&mut client, "SET small x").await?;

    run(&mut client, "CONFIG SET client-query-buffer-limit 1mb").await?;
    let oversized = cluster.connect(1, 0).await?.call(&["ECHO", &"x".repeat(2 << 20)]).await;
    ensure!(oversized.ok().is_none_or(|reply| reply.error().is_some()));
    let disconnected = named(&cluster, &["clients-disconnected"], &mut replay).await?;
    ensure!(paste(&cluster, &disconnected, "CLIENT LIST")?.contains("qbuf="));

    run(&mut client, "CONFIG SET busy-reply-threshold 10").await?;
    let mut scripter = cluster.connect(1, 0).await?;
    let script = ["EVAL", "redis.call('SET', 'k', 1) while true do end", "0"];
    let script = tokio::spawn(async move { scripter.call_within(wait::TIMEOUT, &script).await });
    wait::until("the shard is busy", async || run(&mut client, "SET k 2").await.is_err()).await?;
    let busy = named(&cluster, &["script-busy"], &mut replay).await?;
    assert_eq!(paste(&cluster, &busy, "SCRIPT KILL")?.trim(), "OK");
    script.await??;

    run(&mut client, "CONFIG SET import-mode yes").await?;
    paste(&cluster, &named(&cluster, &["import-orphaned"], &mut replay).await?, "--abandon")?;
    healthy(&cluster, &mut replay).await?;
    replay.check()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_work_with_tls_and_a_password() -> Result<()> {
    let own = ["tls = 'optional'", "tls-ca-cert-file = '../tls/ca.crt'", "tls-auth-clients = 'no'"];
    let settings = tls::SETTINGS.into_iter().chain(own).map(str::to_owned).collect();
    let mut cluster = Cluster::prepare(binary::kvorum(), Shape { settings, ..Shape::standalone(1, "none") })?;
    cluster.make_tls_files()?;
    cluster.bring_up().await?;
    let mut client = cluster.connect_tls(&cluster.addr(1, 0), None).await?;
    for line in ["SETRANGE large 3000000 x", "CONFIG SET tls required", "CONFIG SET requirepass hunter2"] {
        run(&mut client, line).await?;
    }
    for (setting, kind, word) in [
        ("maxmemory 2mb", "out-of-memory", "maxmemory "),
        ("import-mode yes", "import-orphaned", "--abandon"),
    ] {
        run(&mut client, &format!("CONFIG SET {setting}")).await?;
        let problem = in_status(&cluster, kind).await?;
        let text = problem.to_string();
        ensure!(text.contains("REDISCLI_AUTH") && !text.contains("hunter2"), "{text}");
        succeed(shell(&cluster, &problem, word)?.env("REDISCLI_AUTH", "hunter2"))?;
        let is_gone = async || cluster.status_of(1).is_ok_and(|status| problem_in(&status, kind).is_err());
        wait::until("the problem is gone", is_gone).await?;
    }
    Ok(())
}
