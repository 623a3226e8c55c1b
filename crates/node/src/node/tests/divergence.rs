//! Replicas whose data is corrupt, and commands that would make replicas diverge.

use super::*;
use crate::SubmitError;
use kvorum_cluster::FEATURE_LEVEL;
use kvorum_keyspace::{Command, lookup};
use kvorum_replica::Batch;

async fn serving(town: &Town) -> Shard {
    town.shard(town.leader(&[1, 2, 3]).await).unwrap()
}

/// Runs one command on a replica; `None` when the replica does not answer it.
async fn run(shard: &Shard, line: &str) -> Option<String> {
    let batch = batch(line);
    if batch.writes() == 0 {
        let mut out = Text::default();
        return shard.read(&batch, &mut out).await.ok().map(|()| out.0);
    }
    let out = shard.submit(batch, Box::new(Text::default())).await.ok()?;
    let out: Box<dyn std::any::Any> = out;
    Some(out.downcast::<Text>().unwrap().0)
}

/// Changes one digit in a replica's memory: its `counter` becomes 10 instead of 40.
fn corrupt(shard: &Shard) {
    shard.replica_state().tamper(|dump| {
        let at = dump.windows(10).position(|bytes| bytes == b"counter\x0240").expect("it is there");
        dump[at + 8] = b'1';
    });
}

/// Waits until all replicas except `not` have the same checksum note at an index above `index`.
async fn agree_after(town: &Town, not: &Shard, index: u64) {
    let others = town.running().into_iter().filter(|shard| shard.replica() != not.replica());
    let others: Vec<Shard> = others.collect();
    eventually("equal notes", || {
        let notes: Vec<_> = others.iter().map(|shard| shard.notes().last().copied()).collect();
        (notes[0].is_some_and(|note| note.index > index) && notes.iter().all(|note| *note == notes[0]))
            .then_some(())
    })
    .await;
}

async fn invariant_a_wrong_replica_stops_and_is_replaced(leader_is_wrong: bool) {
    let town = Town::new(Durability::QuorumMemory).await;
    assert_eq!(town.run(&["SET counter 40"]).await, "OK");
    let leader = serving(&town).await;
    // Replicas are compared even while all of them are correct.
    eventually("a first check", || {
        let all: Vec<_> = town.running().iter().map(|shard| shard.notes().last().copied()).collect();
        (all.len() == 3 && all.iter().all(|note| note.is_some() && *note == all[0])).then_some(())
    })
    .await;
    sleep(Duration::from_millis(500)).await;
    assert!(town.running().iter().all(|shard| shard.wrong().is_none()), "nobody is wrong yet");

    let wrong = if leader_is_wrong {
        leader
    } else {
        town.running().into_iter().find(|shard| shard.replica() != leader.replica()).unwrap()
    };
    corrupt(&wrong);
    let index = wrong.status().applied;
    // Only a change that depends on the old value can reveal the difference.
    run(&wrong, "INCR counter").await;
    if !leader_is_wrong {
        assert_eq!(town.run(&["INCR counter"]).await, "41");
    }
    let reason = eventually("the wrong replica to be found", || wrong.wrong()).await;
    assert!(reason.contains("checksum"), "{reason}");
    assert!(town.running().iter().filter(|shard| shard.wrong().is_some()).count() <= 1);

    // It answers neither as a leader nor as a follower.
    assert!(run(&wrong, "GET counter").await.is_none());
    assert!(run(&wrong, "INCR counter").await.is_none());
    assert!(
        wrong.read_on_follower(&batch("GET counter"), Instant::now(), &mut Text::default()).await.is_err()
    );
    // The other replicas continue with the correct data.
    let reply = town.run(&["INCR counter"]).await;
    assert_eq!(reply, "42");
    assert_eq!(run(&serving(&town).await, "GET counter").await.unwrap(), "42");
    assert_ne!(serving(&town).await.replica(), wrong.replica());
    agree_after(&town, &wrong, index).await;
    // A new replica has replaced it, with the data of the others.
    let replicas = eventually("another replica in its place", || {
        let replicas = town.running();
        let all = replicas.len() == 3 && replicas.iter().all(|shard| shard.replica() != wrong.replica());
        (all && replicas.iter().all(|shard| shard.status().voters.len() == 3)).then_some(replicas)
    })
    .await;
    assert!(replicas.iter().all(|shard| shard.wrong().is_none()));
    let index = replicas.iter().map(|shard| shard.status().applied).max().unwrap();
    assert_eq!(town.run(&["INCR counter"]).await, "43");
    agree_after(&town, &wrong, index).await;
}

#[tokio::test(start_paused = true)]
async fn a_wrong_follower_stops_and_is_replaced() {
    invariant_a_wrong_replica_stops_and_is_replaced(false).await;
}

#[tokio::test(start_paused = true)]
async fn a_wrong_leader_steps_down_and_is_replaced() {
    invariant_a_wrong_replica_stops_and_is_replaced(true).await;
}

#[tokio::test(start_paused = true)]
async fn a_command_above_the_active_level_is_refused() {
    let town = Town::new(Durability::QuorumMemory).await;
    assert_eq!(town.run(&["SET key value"]).await, "OK");
    let leader = serving(&town).await;
    // A command that exists since a later feature level.
    let newer: &'static Command =
        Box::leak(Box::new(Command { level: FEATURE_LEVEL + 1, ..*lookup(b"SETRANGE").unwrap() }));
    let newer = || {
        let mut batch = Batch::new();
        batch.push(newer, 0, &[b"SETRANGE", b"key", b"0", b"V"]);
        batch
    };
    // All servers run this version, which does not know the command.
    let submitted = leader.submit(newer(), Box::<Text>::default()).await;
    assert!(matches!(submitted, Err(SubmitError::NeedsUpgrade(level)) if level == FEATURE_LEVEL + 1));
    assert_eq!(town.run(&["GET key"]).await, "value");
}
