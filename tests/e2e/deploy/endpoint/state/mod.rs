//! What a client may assume of an open connection, crossed with each disruption, at an endpoint and through the proxy.
//!
//! `table` has a row for each kind of state. All rows hold their state at the same time, so a cluster goes through
//! each disruption only once.

mod holder;
mod table;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::slots::key_in;
use kvorum_testkit::os::binary;
use kvorum_testkit::{Cluster, Fault, Nemesis, Proxy, Shape};
use tokio::sync::watch;

use super::proxy::{HOLD, home_server};
use super::start;
use crate::suite::operate::reshard::operate;
use holder::Holder;
use table::{Modes, ROWS};

/// The shard that has the keys of all rows when a disruption begins.
const SHARD: u16 = 0;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Disruption {
    Kill,
    Pause,
    PlannedStop,
    Handover,
    AddShard,
    RemoveShard,
}

use Disruption::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_state_survives_in_cluster_mode() -> Result<()> {
    let disruptions = [Kill, Pause, PlannedStop, Handover, AddShard, RemoveShard];
    check(Shape::default(), Modes::Cluster, &disruptions).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_state_survives_in_standalone_mode() -> Result<()> {
    let disruptions = [Kill, Pause, PlannedStop, Handover];
    check(Shape::standalone(3, "quorum-fsync"), Modes::Standalone, &disruptions).await
}

#[test]
fn the_manual_lists_the_connection_state_of_the_table() -> Result<()> {
    let page = std::fs::read_to_string(binary::workspace().join("docs/internals/connection-state.md"))?;
    let rows = page.lines().filter_map(|line| line.strip_prefix("| ")?.split(" |").next());
    let listed: Vec<&str> = rows.skip(1).collect();
    assert_eq!(listed, ROWS.iter().map(|row| row.state).collect::<Vec<_>>());
    Ok(())
}

async fn check(shape: Shape, mode: Modes, disruptions: &[Disruption]) -> Result<()> {
    let mut cluster = start(shape, &["notify-keyspace-events = \"K$x\""]).await?;
    let proxy = Proxy::start(&cluster, &[HOLD]).await?;
    for &disruption in disruptions {
        cross(&mut cluster, &proxy, mode, disruption).await.with_context(|| format!("{disruption:?}"))?;
    }
    Ok(())
}

/// Takes every row through one disruption.
async fn cross(cluster: &mut Cluster, proxy: &Proxy, mode: Modes, disruption: Disruption) -> Result<()> {
    let migrates = matches!(disruption, AddShard | RemoveShard);
    // The proxy loses both the leader of its keys and the server of its other commands.
    let victim = home_server(cluster, &mut proxy.connect().await?).await?;
    let survivor = cluster.numbers().find(|number| *number != victim).context("there is only one server")?;
    cluster.transfer(SHARD, victim).await?;
    // A new shard gets the highest slots of the others.
    let &(_, last) = cluster.slots_of(SHARD).await?.last().context("the shard has no slots")?;
    let tag = key_in("tag", 0, |slot| (last - 100..=last).contains(&slot));

    let mut holders = Vec::new();
    for (entrance, addr) in [("endpoint", cluster.leader_port(survivor)), ("proxy", proxy.addr())] {
        for (number, row) in ROWS.iter().enumerate() {
            if row.modes == Modes::Both || row.modes == mode {
                let name = format!("{disruption:?}-{entrance}-{number}");
                holders.push(Holder::connect(row, &addr, &name, &tag, migrates).await?);
            }
        }
    }
    let holders = on_each(holders, |holder| holder.run(|row| row.before), async { Ok(()) }).await?;
    let mut holders = repeat_during(holders, disrupt(cluster, disruption, victim, survivor)).await?;
    if migrates {
        ensure!(cluster.shard_of_key(&tag).await? != SHARD, "the slot has not migrated");
    } else {
        let heal = async {
            cluster.heal()?;
            cluster.caught_up().await
        };
        holders = repeat_during(holders, heal).await.context("while the cluster heals")?;
    }
    on_each(holders, |holder| holder.run(|row| row.after), async { Ok(()) }).await.map(drop)
}

async fn disrupt(cluster: &mut Cluster, disruption: Disruption, victim: u16, survivor: u16) -> Result<()> {
    match disruption {
        Kill => cluster.inflict(&Fault::Kill(victim))?,
        Pause => cluster.inflict(&Fault::Freeze(victim))?,
        PlannedStop => cluster.inflict(&Fault::Stop(victim))?,
        Handover => cluster.transfer(SHARD, survivor).await?,
        AddShard => return operate(cluster, "add-shard").map(drop),
        RemoveShard => return operate(cluster, &format!("remove-shard --shard {SHARD}")).map(drop),
    }
    cluster.leader_of(SHARD).await.map(drop)
}

/// Repeats the `during` steps of all rows while `action` runs, and once more after it.
async fn repeat_during(
    holders: Vec<Holder>,
    action: impl Future<Output = Result<()>>,
) -> Result<Vec<Holder>> {
    let (done, is_done) = watch::channel(false);
    let action = async {
        let outcome = action.await;
        done.send_replace(true);
        outcome
    };
    on_each(holders, |holder| holder.repeat_until(is_done.clone()), action).await
}

/// Runs a task for each holder beside `action`, and reports all rows that fail.
async fn on_each<F: Future<Output = Result<Holder>> + Send + 'static>(
    holders: Vec<Holder>,
    task: impl Fn(Holder) -> F,
    action: impl Future<Output = Result<()>>,
) -> Result<Vec<Holder>> {
    let tasks: Vec<_> = holders.into_iter().map(|holder| tokio::spawn(task(holder))).collect();
    action.await?;
    let mut passed = Vec::new();
    let mut failures = Vec::new();
    for task in tasks {
        match task.await? {
            Ok(holder) => passed.push(holder),
            Err(error) => failures.push(format!("{error:#}")),
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(passed)
}
