//! Many entries in flight, and one at a time. These are not benchmarks, but bounds that a stall or a lost wake-up would break.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use kvorum_testkit::wait::TIMEOUT;
use tokio::time::Instant;

use crate::cluster::{Cluster, put, stable_timing, text};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_entries_are_applied_on_threads() {
    const WINDOW: usize = 1024;
    let entries = kvorum_testkit::repetitions(10_000, 100_000);
    let cluster = Cluster::with_group_and(stable_timing()).await;
    let leader = cluster.server(cluster.leader().await);
    let mut window = VecDeque::new();
    for number in 0..entries {
        let content = Bytes::from(format!("{number:064}"));
        window.push_back(leader.group().propose(content, None).await.unwrap());
        let in_flight = if number + 1 == entries { 0 } else { WINDOW };
        while window.len() > in_flight {
            tokio::time::timeout(TIMEOUT, window.pop_front().unwrap()).await.expect("no outcome").unwrap();
        }
    }
    cluster.agree_on(entries).await;
}

#[tokio::test(start_paused = true)]
async fn one_entry_at_a_time_does_not_wait_for_timers() {
    let cluster = Cluster::with_group().await;
    let leader = cluster.server(cluster.leader().await);
    let begin = Instant::now();
    for number in 0..500 {
        put(leader.group(), text(number)).await;
    }
    assert_eq!(begin.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn an_entry_wakes_few_tasks() {
    const ENTRIES: usize = 1000;
    let cluster = Cluster::with_group().await;
    let leader = cluster.server(cluster.leader().await);
    let polls =
        || cluster.servers.values().map(|server| server.environment.task_polls().unwrap()).sum::<u64>();
    let before = polls();
    for number in 0..ENTRIES {
        put(leader.group(), text(number)).await;
    }
    let per_entry = (polls() - before) / ENTRIES as u64;
    assert!(per_entry <= 21, "{per_entry} polls per entry on three servers");
    cluster.agree_on(ENTRIES).await;
}
