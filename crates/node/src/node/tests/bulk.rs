//! Bulk writes and large values.

use super::*;
use kvorum_keyspace::lookup;
use kvorum_raft::NetworkFaults;
use kvorum_replica::Batch;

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

#[tokio::test(start_paused = true)]
async fn a_lone_large_write_reaches_the_log_in_the_buffer_of_its_batch() {
    let town = Town::new(Durability::QuorumFsync).await;
    town.must_set(0).await;
    let leader = town.shard(town.leader(&[1, 2, 3]).await).unwrap();
    for bytes in [16 << 10, 140_000, 1_000_000] {
        let value = "x".repeat(bytes);
        let write = batch(&format!("SET key {value}"));
        let end = write.packed().as_ptr_range().end;
        let before = leader.group().applied_log().unwrap().last();
        assert!(leader.submit(write, Box::new(Text::default())).await.is_ok());

        let entries = leader.group().applied_log().unwrap().read(Some(before), usize::MAX).unwrap();
        let logged = entries.into_iter().filter_map(|entry| entry.data).find(|data| data.len() > bytes);
        assert_eq!(logged.unwrap().as_ptr_range().end, end, "{bytes} bytes were copied");
        let mut reply = Text::default();
        leader.read(&batch("GET key"), &mut reply).await.unwrap();
        assert_eq!(reply.0, value);
    }
}
