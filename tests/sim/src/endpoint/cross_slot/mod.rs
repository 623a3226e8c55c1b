//! Clients of real endpoints whose requests use keys on several shards.
//!
//! First, aimed faults strike the coordinator or a participant during an epoch. They spare the *home* server, whose
//! clients must see no error. With an even seed, the usual random faults follow. The history must be strictly
//! serializable, every consistent cut must have the bank's total, and no lock may be left in the end.

mod clients;
mod cuts;
mod faults;
mod history;
mod requests;

pub(crate) use cuts::Cuts;

use super::workload::TIMEOUT;
use super::{HOME, RANDOM_FAULTS, run_on, start_cluster};
use crate::nemesis::Nemesis;
use crate::operator::Operator;
use crate::run::{Report, Shape, replicas_are_equal};
use crate::server::Process;
use clients::Clients;
use kvorum_cluster::{CROSS_SLOT, CrossSlot};
use kvorum_testkit::random::Random;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const SHARDS: u16 = 3;
const POLL: Duration = Duration::from_millis(100);

/// Runs one seed on its own runtime. With `moves`, slots migrate and shards come and go all the time.
pub(crate) fn run(seed: u64, keep_trace: bool, moves: bool) -> Report {
    // With four servers, the coordinator's server lacks a replica of some shard.
    let servers = if seed % 4 == 3 { 4 } else { 3 };
    run_on(seed, keep_trace, (servers, 1), async |nemesis, shape, seed, random| {
        simulate(nemesis, &Shape { shards: SHARDS, ..*shape }, (seed, moves), random).await
    })
}

async fn simulate(
    nemesis: &mut Nemesis,
    shape: &Shape,
    (seed, moves): (u64, bool),
    mut random: Random,
) -> Result<String, String> {
    // Except at home, the hold time is short enough to expire.
    for machine in nemesis.machines.values_mut().filter(|machine| machine.id != HOME) {
        machine.settings.hold_ms = 600;
    }
    nemesis.judge.cuts.lock().enable();
    let wires = start_cluster(nemesis, shape, seed, &mut random).await?;
    let mode = if seed.is_multiple_of(5) { CrossSlot::Atomic } else { CrossSlot::Yes };
    configure(nemesis, CROSS_SLOT, mode as i64).await?;
    let clients = Clients::start(nemesis, &mut random);
    let operator = Operator { random: random.fork(), ..nemesis.operator.clone() };
    let resharding = moves.then(|| tokio::spawn(faults::reshard(operator)));
    faults::strike_all(nemesis, &wires, &clients, &mut random).await?;
    clients.allow_errors();
    faults::limit_memory(nemesis).await?;
    if seed.is_multiple_of(2) {
        nemesis.rage(Instant::now() + RANDOM_FAULTS, true).await;
        nemesis.make_peace().await;
    }
    if let Some(resharding) = resharding {
        resharding.abort();
    }
    clients.close();
    eventually(nemesis, |_| clients.are_answered()).await?;
    // No further request may be needed for that.
    eventually(nemesis, |nemesis| nemesis.judge.cuts.lock().invariant_nothing_is_left(nemesis)).await?;
    eventually(nemesis, every_move_ends).await?;
    // The nemesis restarts a server that fails late.
    let summary = tokio::select! {
        biased;
        outcome = clients.finish(random) => outcome?,
        () = nemesis.rage(Instant::now() + TIMEOUT, false) => {
            return Err("liveness after healing: cross-slot requests fail".to_owned());
        }
    };
    eventually(nemesis, replicas_are_equal).await?;
    Ok(format!("{summary}, {}", nemesis.judge.cuts.lock().summary()?))
}

fn every_move_ends(nemesis: &Nemesis) -> Result<(), String> {
    let topology = nemesis.topology().ok_or("nobody has a topology")?;
    let queue = &topology.moves.queue;
    if queue.is_empty() { Ok(()) } else { Err(format!("every move ends: {queue:?}")) }
}

/// Changes a setting of the cluster, and waits until all servers know it.
async fn configure(nemesis: &mut Nemesis, name: &str, value: i64) -> Result<(), String> {
    let Process { node, environment, .. } = nemesis.directory.get(HOME).ok_or("the home server is down")?;
    let settings = [(name.to_owned(), value)];
    environment.spawn(async move {
        let settings = || settings.clone().map(|(name, value)| (name, value.into())).into();
        while node.change_settings(settings()).await.is_err() {
            sleep(POLL).await;
        }
    });
    eventually(nemesis, |nemesis| {
        let view = |machine: &u64| nemesis.directory.get(*machine)?.node.view();
        let knows = |machine| view(machine).is_some_and(|view| view.topology.setting(name) == value);
        nemesis.machines.keys().all(knows).then_some(()).ok_or_else(|| format!("settings change: {name}"))
    })
    .await
}

/// Waits until a check passes.
async fn eventually(
    nemesis: &mut Nemesis,
    check: impl Fn(&Nemesis) -> Result<(), String>,
) -> Result<(), String> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        nemesis.judge.violation().map_or(Ok(()), Err)?;
        match check(nemesis) {
            Err(_) if Instant::now() < deadline => nemesis.rage(Instant::now() + POLL, false).await,
            outcome => return outcome,
        }
    }
}
