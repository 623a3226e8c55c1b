//! Two sites that share a log archive: losses of the primary, switchovers, and what an operator can get wrong.

mod clients;
mod following;
mod load;
mod promotion;

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::proxy::Proxy;
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::random::Random;
use kvorum_testkit::{Cluster, Shape, by_stage, wait};
use serde_json::Value;
use tokio::task::block_in_place;

use crate::suite::operate::backup::prepare;
use crate::suite::operate::reshard::operate;
use crate::suite::recover::point_in_time::{now_ms, time_after};
use load::Load;

/// The most writes that a standby may lack.
const LOSS_MS: u64 = 10_000;

fn shape(archive: &Path, servers: u16) -> Shape {
    let settings = vec![format!("backup-to = {archive:?}"), "backup-log = true".to_owned()];
    Shape { servers, settings, leader_ports: true, durability: "quorum-memory", ..Shape::default() }
}

/// Gives the servers the settings of a standby, unless they have them.
fn configure(site: &Cluster, archive: &Path) -> Result<()> {
    if std::fs::read_to_string(site.server_dir(1).join("kvorum.toml"))?.contains("standby = true") {
        return Ok(());
    }
    let seeds = Vec::from_iter(site.numbers().map(|number| site.peer_addr(number))).join(",");
    let lines = format!("seeds = {seeds:?}\nrestore-from = {archive:?}\nstandby = true");
    site.numbers().try_for_each(|number| site.configure(number, &[&lines]))
}

/// Stops the servers, empties them, and starts them as a standby.
async fn make_standby(site: &mut Cluster, archive: &Path) -> Result<()> {
    site.kill_together(&site.running())?;
    site.numbers().try_for_each(|number| site.wipe(number))?;
    configure(site, archive)?;
    site.spawn_founders().await
}

/// A primary with three shards, and its standby.
pub(super) async fn start_sites(archive: &Path, servers: [u16; 2]) -> Result<[Cluster; 2]> {
    let primary = Cluster::start(shape(archive, servers[0])).await?;
    let mut standby = prepare(shape(archive, servers[1]))?;
    make_standby(&mut standby, archive).await?;
    Ok([primary, standby])
}

/// Runs `kvorum standby` with these words.
fn ask(site: &Cluster, line: &str) -> Result<String> {
    let mut command = site.kvorum(&["standby"]);
    let settings = std::fs::read_to_string(site.server_dir(1).join("kvorum.toml"))?;
    if let Some(password) = settings.lines().find_map(|line| line.strip_prefix("requirepass = ")) {
        command.env("KVORUM_REQUIREPASS", password.trim_matches('"'));
    }
    block_in_place(|| succeed(command.args(line.split(' ')).args(["--server", &site.peer_addr(1)])))
}

/// Waits until the status of each running server meets a condition. Returns that of the first.
async fn await_status(site: &mut Cluster, what: &str, holds: impl Fn(&Value) -> bool) -> Result<Value> {
    let look = async |site: &mut Cluster| {
        let status: Value = serde_json::from_str(&ask(site, "status --json")?)?;
        let row = |number: &u16| &status["standby"][usize::from(*number) - 1];
        ensure!(site.running().iter().map(row).all(&holds), "{status}");
        Ok(row(&1).clone())
    };
    let mut found = Value::Null;
    site.wait(what, async |site| look(site).await.map(|row| found = row)).await?;
    Ok(found)
}

/// Waits until the standby has all writes up to now. Writes keep the archive from slowing down to its idle pace.
async fn catch_up(primary: &Cluster, standby: &mut Cluster) -> Result<Value> {
    let wanted_ms = now_ms();
    let mut client = primary.connect_endpoint(1).await?;
    let activity = tokio::spawn(async move {
        while client.call(&words("SET activity 1")).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    });
    let has_all =
        |row: &Value| row["state"] == "following" && row["mark"]["at_ms"].as_u64() > Some(wanted_ms);
    let status = await_status(standby, "the standby has caught up", has_all).await;
    activity.abort();
    status
}

/// Sends commands to the endpoint of server 1, and returns the last reply.
async fn say(site: &Cluster, lines: &str) -> Result<String> {
    let requests = Vec::from_iter(lines.split("; ").map(words));
    let replies = site.connect_endpoint(1).await?.pipeline_within(wait::TIMEOUT, &requests).await?;
    Ok(replies.last().context("no reply")?.to_string())
}

#[track_caller]
fn assert_fails(outcome: Result<String>, cause: &str) {
    let error = format!("{:#}", outcome.expect_err(cause));
    assert!(error.contains(cause), "{error}");
}

/// Kills and restarts the leader of a shard. Returns the command that changes the number of shards next.
async fn disturb(site: &mut Cluster, random: &mut Random) -> Result<String> {
    let status = site.status()?;
    let shards = status["shards"].as_array().context("no shards")?;
    let leader = site.leader_of(random.below(3) as u16).await?;
    site.kill(leader)?;
    tokio::time::sleep(Duration::from_millis(random.below(1000))).await;
    site.spawn(leader)?;
    wait::until("the server is back", async || {
        ensure!(kvorum_testkit::client::http::get(&site.http_addr(leader), "/readyz").await?.status == 200);
        Ok(())
    })
    .await?;
    Ok(shards.get(3).map_or("add-shard".to_owned(), |extra| format!("remove-shard --shard {}", extra["id"])))
}

/// Only the full form checks a duration, which needs an idle machine.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_each_loss_of_the_primary_the_standby_is_consistent() -> Result<()> {
    let (mut random, _) = Random::for_run("standby");
    let archive = tempfile::tempdir()?;
    let [mut primary, mut standby] = start_sites(archive.path(), [3, 3]).await?;
    let mut most_lost_ms = 0;
    for round in 0..by_stage(1, 20) {
        let load = Load::start(Vec::from_iter(primary.numbers().map(|n| primary.leader_port(n))), round);
        load.progresses().await?;
        catch_up(&primary, &mut standby).await?;
        let change = disturb(&mut primary, &mut random).await?;
        let mut changing = primary.kvorum(&["cluster"]);
        changing.args(change.split(' ')).args(["--server", &primary.peer_addr(1)]);
        let mut changing = changing.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        // Every other loss may come in the middle of a slot migration.
        if round % 2 == 0 {
            ensure!(block_in_place(|| changing.wait())?.success(), "{change}");
            catch_up(&primary, &mut standby).await?;
        }
        tokio::time::sleep(Duration::from_millis(random.below(3000))).await;
        primary.kill_together(&[1, 2, 3])?;
        let killed_ms = now_ms();
        changing.kill().and_then(|()| changing.wait())?;
        let written = load.stop().await?;

        assert_fails(ask(&standby, "promote"), "--accept-data-loss");
        let mark_ms = time_after(&ask(&standby, "promote --accept-data-loss")?, " as of ")?;
        written.check(&standby, mark_ms).await?;
        most_lost_ms = most_lost_ms.max(killed_ms - mark_ms);
        if by_stage(false, true) {
            make_standby(&mut primary, archive.path()).await?;
            std::mem::swap(&mut primary, &mut standby);
        }
    }
    eprintln!("the standby lacked at most {most_lost_ms} ms of writes");
    ensure!(by_stage(true, most_lost_ms <= LOSS_MS));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn switchovers_back_and_forth_lose_nothing_and_the_proxy_follows() -> Result<()> {
    let (mut random, _) = Random::for_run("switchover");
    let archive = tempfile::tempdir()?;
    let [mut primary, mut standby] = start_sites(archive.path(), [3, 3]).await?;
    let seeds = [&primary, &standby].map(|site| Vec::from_iter(site.numbers().map(|n| site.addr(n, 0))));
    let proxy = Proxy::start_with_seeds(&primary, &seeds.concat(), &[]).await?;
    let load = Load::start(vec![proxy.addr()], 0);
    load.progresses().await?;
    for round in 0..by_stage(2, 20) {
        if round > 0 {
            make_standby(&mut standby, archive.path()).await?;
        }
        catch_up(&primary, &mut standby).await?;
        let change = disturb(&mut primary, &mut random).await?;
        block_in_place(|| operate(&primary, &change).and_then(|_| operate(&primary, "demote")))?;
        ask(&standby, "promote")?;
        std::mem::swap(&mut primary, &mut standby);
        load.progresses().await.inspect_err(|_| proxy.print_log())?;
    }
    load.stop().await?.check(&primary, u64::MAX).await
}
