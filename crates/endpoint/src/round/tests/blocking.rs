//! Blocking commands across slots. The keys `b`, `c` and `a` are on shards 0, 1 and 2.

use super::cross_slot::{client_of, cluster};
use super::*;
use kvorum_cluster::CrossSlot;
use std::time::Duration;

/// A client that will block, and another one.
fn clients(seed: u64) -> (Client, Client) {
    let worker = cluster(CrossSlot::Yes, seed);
    let other = client_of(worker.model.clone());
    (worker, other)
}

fn attempts(client: &Client) -> usize {
    client.world().log.iter().filter(|batch| batch.options.scope.is_cluster()).count()
}

#[test]
fn each_command_waits_without_the_coordinator_until_a_key_has_data() {
    for (line, write, expected) in [
        ("BLPOP a c 0", "RPUSH c x y", "*2 $1 c $1 x"),
        ("BRPOP a c 0", "RPUSH a x y", "*2 $1 a $1 y"),
        ("BLMPOP 0 2 a c LEFT COUNT 5", "RPUSH c x y", "*2 $1 c *2 $1 x $1 y"),
        ("BLMOVE a c LEFT LEFT 0", "RPUSH a x", "$1 x"),
        ("BRPOPLPUSH a c 0", "RPUSH a x", "$1 x"),
        ("BZPOPMIN a c 0", "ZADD c 1 x 2 y", "*3 $1 c $1 x $1 1"),
        ("BZPOPMAX a c 0", "ZADD c 1 x 2 y", "*3 $1 c $1 y $1 2"),
        ("BZMPOP 0 2 a c MIN", "ZADD a 1 x", "*2 $1 a *1 *2 $1 x $1 1"),
        ("XREAD BLOCK 0 STREAMS a b 0 $", "XADD b 7 f v", "*1 *2 $1 b *1 *2 $3 7-0 *2 $1 f $1 v"),
        (
            "XREADGROUP GROUP g w BLOCK 0 STREAMS b d > >",
            "XADD d 7 f v",
            "*1 *2 $1 d *1 *2 $3 7-0 *2 $1 f $1 v",
        ),
    ] {
        let (mut worker, mut other) = clients(1);
        other.pipeline(&["XADD b 1 old v", "XGROUP CREATE b g $", "XGROUP CREATE d g $ MKSTREAM"]);
        assert_eq!((worker.call(line), attempts(&worker)), (String::new(), 0), "{line}");
        other.call(write);
        assert_eq!((worker.replies().concat().as_str(), attempts(&worker)), (expected, 1), "{line}");
    }
}

#[test]
fn a_worker_waits_on_over_a_thousand_queues() {
    let (mut worker, mut other) = clients(1);
    let keys: Vec<String> = (0..1040).map(|number| format!("k{number}")).collect();
    assert_eq!(worker.call(&format!("BLPOP {} 0", keys.join(" "))), "");
    other.call("RPUSH k1039 x");
    // Each wait takes steps of the model to end.
    let replies = Vec::from_iter((0..10).flat_map(|_| worker.replies()));
    assert_eq!(replies, ["*2 $5 k1039 $1 x"]);
}

#[test]
fn the_first_key_with_data_is_served_and_errors_are_those_of_one_server() {
    let (mut worker, _) = clients(1);
    worker.pipeline(&["RPUSH a x", "RPUSH c y", "SET b text"]);
    for (line, expected) in [
        ("BLPOP d c a b 0", "*2 $1 c $1 y"),
        ("BLPOP d b a 0", "-WRONGTYPE"),
        ("BLMOVE a b LEFT LEFT 0", "-WRONGTYPE"),
        ("BLPOP c d -1", "-ERR timeout is negative"),
        ("BLMPOP 0 2 c d UP", "-ERR syntax error"),
        ("XREAD BLOCK x STREAMS c d $ $", "-ERR timeout is not an integer"),
        ("XREAD BLOCK 0 STREAMS c b $ $", "-WRONGTYPE"),
        ("XREAD BLOCK 0 STREAMS c d 0 x", "-ERR Invalid stream ID"),
        ("XREADGROUP GROUP g w BLOCK 0 STREAMS c d > >", "-NOGROUP"),
    ] {
        let reply = worker.call(line);
        assert!(reply.starts_with(expected), "{line}: {reply}");
    }
    let keys: Vec<String> = (0..30_000).map(|number| format!("k{number}")).collect();
    assert!(worker.call(&format!("BLPOP {} 0", keys.join(" "))).contains("at most 1 MiB"));
    let consumer = "w".repeat(600_000);
    assert!(worker.call(&format!("XREADGROUP GROUP g {consumer} BLOCK 0 STREAMS c d > >")).contains("1 MiB"));
}

#[tokio::test(start_paused = true)]
async fn a_wait_ends_with_its_timeout_or_when_it_is_unblocked() {
    let (mut worker, mut other) = clients(1);
    assert_eq!(worker.call("BLPOP a c 10"), "");
    tokio::time::sleep(Duration::from_secs(11)).await;
    assert_eq!(worker.replies(), ["*-1"]);
    assert_eq!(worker.call("BLPOP a c 0"), "");
    worker.rounds.unblock(true);
    assert_eq!(worker.replies(), [format!("-{UNBLOCKED}")]);
    assert!(attempts(&worker) == 0 && worker.world().flights.is_empty());

    other.call("RPUSH c x");
    worker.push("BLPOP a c 1");
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(worker.replies(), ["*2 $1 c $1 x"], "the timeout has expired before the first look");
}

#[tokio::test(start_paused = true)]
async fn only_a_short_wait_keeps_the_deadline_of_its_library() {
    for (line, keeps) in
        [("BLPOP a 1", true), ("BLPOP a c 1", true), ("BLPOP a 4", false), ("BLPOP a c 0", false)]
    {
        let (mut worker, _) = clients(1);
        worker.options.batch.deadline = Some(tokio::time::Instant::now());
        worker.options.blocking_hold = Duration::from_secs(4);
        worker.push(line);
        worker.poll();
        assert_eq!(worker.world().flights[0].batch.options.deadline.is_some(), keeps, "{line}");
    }
}

#[test]
fn competing_workers_lose_and_repeat_no_element() {
    const ELEMENTS: usize = 20;
    for seed in 0..20 {
        let (first, mut producer) = clients(seed);
        let mut workers = [client_of(first.model.clone()), client_of(first.model.clone()), first];
        producer.world().is_hostile = true;
        let mut taken = Vec::new();
        for step in 0..4000 {
            if step % 20 == 0 && step / 20 < ELEMENTS {
                producer.call(&format!("RPUSH {} {}", ["a", "b", "c"][producer.model.below(3)], step / 20));
            }
            let worker = &mut workers[producer.model.below(3)];
            if worker.rounds.is_empty() {
                worker.push("BLPOP a b c 0");
            } else if step < 400 && producer.model.below(10) == 0 {
                worker.rounds.unblock(false);
            }
            worker.poll();
            let replies = worker.out.replies.drain(..).filter(|reply| reply != "*-1");
            taken.extend(replies.map(|reply| reply.rsplit(' ').next().unwrap().parse::<usize>().unwrap()));
            if taken.len() == ELEMENTS {
                break;
            }
            producer.world().step();
        }
        taken.sort_unstable();
        assert_eq!(taken, Vec::from_iter(0..ELEMENTS), "seed {seed}");
    }
}
