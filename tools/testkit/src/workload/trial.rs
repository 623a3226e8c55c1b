//! Trials: a [load](crate::workload::mixed) on one shard, a fault, and the conditions that must hold during and after it. They work with every
//! [`Nemesis`].

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::client::addresses::Map;
use crate::client::{Blocked, Client, Outcome, Timeouts};
use crate::fault::{Fault, Nemesis};
use crate::random::Random;
use crate::wait::{self, TIMEOUT};
use crate::workload::mixed::{Call, Evidence, Load};

/// Number of clients on each side of a cut.
const CLIENTS: usize = 6;
/// A partitioned leader may serve reads for this long: the default lease of 500 ms, and a margin. The lease
/// runs on the leader's clock, so a slow machine does not extend it.
const LEASE_NS: u64 = 850_000_000;

/// Cuts off the leader of a shard with `fault`. Half of the clients can reach only this leader. The other half can no longer reach it, and
/// continue with the other servers.
///
/// The partition lasts until the majority has acknowledged a write, and each client of the old leader has got
/// a reply since. These clients never get an acknowledgement of a write, and after the lease only definite
/// errors. Afterwards no data is lost, stale, duplicated or invented, and all replicas are equal.
///
/// # Errors
/// With the violated condition.
pub async fn cut_off(
    bed: &mut impl Nemesis,
    name: &str,
    fault: impl Fn(&Map, u16) -> Fault,
    random: &mut Random,
) -> Result<()> {
    let map = bed.map().clone();
    map.ready().await?;
    let everyone: Vec<u16> = map.numbers().collect();
    let shard = random.below(map.shards().into()) as u16;
    let victim = leader(&map, shard).await?;
    let slots = map.slots_of(&everyone, shard).await?;

    // A definite error is a result here, so the clients retry only briefly.
    let timeout = Timeouts { reply: TIMEOUT, command: Duration::from_millis(100) };
    let others = || everyone.iter().filter(|n| **n != victim).flat_map(|n| map.addrs_of(*n));
    let (few_blocked, many_blocked) = (Blocked::default(), Blocked::default());
    few_blocked.set(others());
    let few = (0..CLIENTS).map(|_| Client::new(map.addrs_of(victim)).with_blocked(few_blocked.clone()));
    let many = (0..CLIENTS).map(|_| map.client().with_blocked(many_blocked.clone()));
    let clients = few.chain(many).map(|client| client.with_timeouts(timeout)).collect();
    let load = Load::start(name, shard, slots, clients, random);
    load.progress(500).await?;

    many_blocked.set(map.addrs_of(victim));
    bed.inflict(&fault(&map, victim))?;
    let cut_ns = load.now_ns();
    let resumed =
        wait::until("the majority serves", async || load.with_calls(|calls| served_again(calls, cut_ns)))
            .await?;
    let deposed_ns = load.now_ns().max(cut_ns + LEASE_NS);
    wait::until("the clients of the old leader get replies", async || {
        load.with_calls(|calls| few_are_answered(calls, deposed_ns))
    })
    .await?;
    let healed_ns = load.now_ns();
    bed.heal()?;
    many_blocked.set([]);
    map.ready().await?;
    load.progress(500).await?;
    let evidence = load.stop().await;

    let few = few_are_told_the_truth(evidence.calls(), cut_ns, healed_ns).with_context(|| name.to_owned())?;
    let judged = evidence.evaluate(&map).await?;
    settled(bed).await?;
    eprintln!("{name}: shard {shard} served without server {victim} after {resumed:?}; {few}; {judged}");
    Ok(())
}

/// Time from the cut to the first acknowledged write of a client that can reach only the majority.
fn served_again(calls: &[Call], cut_ns: u64) -> Option<Duration> {
    let confirmed = calls.iter().filter(|call| {
        call.client >= CLIENTS
            && call.writes
            && call.start_ns >= cut_ns
            && matches!(call.outcome, Outcome::Ok(_))
    });
    confirmed.map(|call| Duration::from_nanos(call.end_ns - cut_ns)).min()
}

/// Whether each client of the old leader has completed a command that it sent after `since_ns`, and these
/// commands include a read and a write.
fn few_are_answered(calls: &[Call], since_ns: u64) -> bool {
    let late: Vec<_> =
        calls.iter().filter(|call| call.client < CLIENTS && call.start_ns >= since_ns).collect();
    (0..CLIENTS).all(|client| late.iter().any(|call| call.client == client))
        && late.iter().any(|call| call.writes)
        && late.iter().any(|call| !call.writes)
}

/// Checks the replies to the clients that can reach only the leader that was cut off.
fn few_are_told_the_truth(calls: &[Call], cut_ns: u64, healed_ns: u64) -> Result<String> {
    let during =
        || calls.iter().filter(|c| c.client < CLIENTS && c.start_ns >= cut_ns && c.end_ns < healed_ns);
    let confirmed = during().find(|call| call.writes && matches!(call.outcome, Outcome::Ok(_)));
    ensure!(confirmed.is_none(), "a write was confirmed by a leader without a majority: {confirmed:?}");
    let lease_over_ns = cut_ns + LEASE_NS;
    let (mut refused, mut slowest) = (0, Duration::ZERO);
    for call in during().filter(|call| call.start_ns >= lease_over_ns) {
        let after = Duration::from_nanos(call.start_ns - cut_ns);
        ensure!(
            matches!(call.outcome, Outcome::Refused(_)),
            "a command sent {after:?} after the cut should be refused: {call:?}"
        );
        refused += 1;
        slowest = slowest.max(Duration::from_nanos(call.end_ns - call.start_ns));
    }
    Ok(format!("{refused} commands refused behind the cut, after {slowest:?} at most"))
}

/// Causes several faults one after the other, each at the current leader of the loaded shard, and heals each before the next. Writes continue
/// meanwhile. At the end no data may be lost, stale, duplicated or invented.
///
/// # Errors
/// With the violated condition.
pub async fn harm(
    bed: &mut impl Nemesis,
    name: &str,
    faults: &[fn(&Map, u16) -> Fault],
    lasts: Duration,
    random: &mut Random,
) -> Result<()> {
    let map = bed.map().clone();
    map.ready().await?;
    let everyone: Vec<u16> = map.numbers().collect();
    let shard = random.below(map.shards().into()) as u16;
    let slots = map.slots_of(&everyone, shard).await?;
    // A frozen server does not answer, so a client leaves it only after its own time-out.
    let timeout = Timeouts { reply: Duration::from_secs(2), command: Duration::from_secs(1) };
    let clients = (0..2 * CLIENTS).map(|_| map.client().with_timeouts(timeout)).collect();
    let load = Load::start(name, shard, slots, clients, random);
    for fault in faults {
        load.progress(200).await?;
        let victim = leader(&map, shard).await?;
        let fault = fault(&map, victim);
        eprintln!("{name}: {fault:?}, while server {victim} leads shard {shard}");
        bed.inflict(&fault)?;
        let (progress, ()) = tokio::join!(load.progress(100), tokio::time::sleep(lasts));
        bed.heal()?;
        progress.with_context(|| format!("{name}: during {fault:?}"))?;
        map.ready().await?;
    }
    load.progress(200).await?;
    let evidence: Evidence = load.stop().await;
    eprintln!("{name}: {}", evidence.evaluate(&map).await?);
    settled(bed).await
}

/// Waits until all servers agree on the leader of a shard, and returns its server.
async fn leader(map: &Map, shard: u16) -> Result<u16> {
    let everyone: Vec<u16> = map.numbers().collect();
    let addr = wait::until("the shard has a leader", async || map.leader(&everyone, shard).await).await?;
    Ok(map.server_of(&addr))
}

/// Waits until all replicas have applied the same entries.
async fn settled(bed: &impl Nemesis) -> Result<()> {
    wait::until("all replicas are level", async || bed.settled()).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::connection::Value;

    fn call(client: usize, writes: bool, start_ms: u64, end_ms: u64, outcome: Outcome) -> Call {
        Call { client, writes, start_ns: start_ms * 1_000_000, end_ns: end_ms * 1_000_000, outcome }
    }

    fn refused() -> Outcome {
        Outcome::Refused("CLUSTERDOWN".to_owned())
    }

    /// A cut at 1 s, healed at 7 s; the calls of the clients that can reach only the leader, and one more call.
    fn evaluate(more: Call) -> Result<String> {
        let mut calls: Vec<Call> = (0..CLIENTS).map(|n| call(n, true, 2000, 3000, refused())).collect();
        calls.push(call(0, false, 1100, 1101, Outcome::Ok(Value::Null)));
        calls.push(call(0, true, 1200, 6200, Outcome::Unknown("UNKNOWN".to_owned())));
        calls.push(more);
        few_are_told_the_truth(&calls, 1_000_000_000, 7_000_000_000)
    }

    #[test]
    fn a_leader_without_majority_may_read_for_a_lease_and_leave_writes_unknown() {
        evaluate(call(1, true, 6500, 7500, Outcome::Ok(Value::ok()))).unwrap();
    }

    #[test]
    fn a_confirmed_write_a_late_read_and_an_unknown_outcome_after_the_lease_are_caught() {
        let confirmed = evaluate(call(1, true, 1100, 1200, Outcome::Ok(Value::ok()))).unwrap_err();
        assert!(confirmed.to_string().contains("was confirmed"), "{confirmed}");
        for outcome in [Outcome::Ok(Value::Null), Outcome::Unknown(String::new())] {
            let late = evaluate(call(1, false, 2500, 2600, outcome)).unwrap_err();
            assert!(late.to_string().contains("should be refused"), "{late}");
        }
    }

    #[test]
    fn the_partition_lasts_until_each_client_of_the_old_leader_is_answered() {
        let calls: Vec<Call> = (0..CLIENTS).map(|n| call(n, n % 2 == 0, 2000, 3000, refused())).collect();
        assert!(few_are_answered(&calls, 2_000_000_000));
        assert!(!few_are_answered(&calls, 2_500_000_000));
        assert!(!few_are_answered(&calls[1..], 2_000_000_000));
        let writes: Vec<Call> = calls.into_iter().map(|call| Call { writes: true, ..call }).collect();
        assert!(!few_are_answered(&writes, 2_000_000_000));
    }

    #[test]
    fn service_is_resumed_by_a_confirmed_write_of_the_majority() {
        let ok = || Outcome::Ok(Value::ok());
        let calls = [
            call(CLIENTS, true, 900, 1100, ok()),
            call(CLIENTS, false, 1100, 1200, ok()),
            call(0, true, 1100, 1200, ok()),
            call(CLIENTS, true, 1500, 2100, ok()),
        ];
        assert_eq!(served_again(&calls, 1_000_000_000), Some(Duration::from_millis(1100)));
    }
}
