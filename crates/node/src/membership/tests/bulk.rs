//! Bulk writes between servers that are far apart.

use super::*;
use crate::Batch;
use kvorum_keyspace::lookup;
use kvorum_raft::NetworkFaults;

#[tokio::test(start_paused = true)]
async fn bulk_writes_fill_a_bounded_window_at_a_round_trip_of_30_ms() {
    const WRITES: usize = 32;
    let town = Town::new(Durability::QuorumFsync).await;
    town.must_set(0).await;
    let leader = town.shard(town.leader(&[1, 2, 3]).await).unwrap();
    let delay = Duration::from_millis(15);
    town.network.set_faults(NetworkFaults { shortest: delay, longest: delay, ..NetworkFaults::default() }, 1);
    // The worst size: two of these do not fit into one entry.
    let value = vec![b'x'; 140_000];
    let began = Instant::now();
    let writes = (0..WRITES).map(|_| {
        let mut batch = Batch::new();
        batch.push(lookup(b"SET").unwrap(), 0, &[b"SET", b"key", &value]);
        leader.submit(batch, Box::new(Text::default()))
    });
    let uncommitted = sleep(delay).map(|()| leader.status().last - leader.status().committed);
    let (outcomes, uncommitted) = tokio::join!(futures::future::join_all(writes), uncommitted);
    assert!(outcomes.iter().all(Result::is_ok));
    let rate = (WRITES * value.len()) as f64 / 1e6 / began.elapsed().as_secs_f64();
    assert!(rate > 40.0, "{rate} MB/s");
    assert_eq!(uncommitted, 16);
}
