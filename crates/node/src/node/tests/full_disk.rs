//! Servers with full disks: reads and deletions continue, the data do not grow, and every server can start again.

use super::*;

const REFUSED: &str = "MISCONF The disk is full. Commands that may grow the data set are disabled.";

impl Town {
    /// Sets the size of the disks of these servers.
    pub(super) fn resize_disks(&self, servers: &[u64], bytes: u64) {
        servers.iter().for_each(|server| self.machines[server].disk.set_capacity(bytes));
    }

    /// The leader's replies to a pipeline. The test fails if an outcome is indefinite.
    pub(super) async fn run(&self, lines: &[&str]) -> String {
        let submit = async || {
            let shard = (1..=3).filter_map(|server| self.shard(server)).find(Shard::serves)?;
            let mut batch = kvorum_replica::Batch::new();
            for line in lines {
                let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
                batch.push(kvorum_keyspace::lookup(words[0]).unwrap(), 0, &words);
            }
            match shard.submit(batch, Box::new(Text::default())).await {
                Ok(out) => {
                    let out: Box<dyn std::any::Any> = out;
                    Some(out.downcast::<Text>().unwrap().0)
                }
                Err(crate::SubmitError::NotLeader(..)) => None,
                Err(error) => panic!("{lines:?}: {error:?}"),
            }
        };
        wait::until("a leader answers", submit).await.unwrap()
    }

    /// Waits until writes that grow the data are accepted, or until they are refused.
    pub(super) async fn until_growth_is(&self, possible: bool) {
        let probe = async || (self.run(&["SET probe x"]).await == "OK") == possible;
        wait::until(&format!("growth is possible: {possible}"), probe).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_stops_growth_and_nothing_else() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    assert_eq!(town.run(&["SET a 1", "SET b 2", "SET c 3 PX 30000"]).await, "OKOKOK");
    town.resize_disks(&[1, 2, 3], 0);
    town.until_growth_is(false).await;
    // Each command of a pipeline gets its own reply, at its place.
    let replies = town.run(&["GET a", "SET a 9", "DEL b", "GET a", "APPEND a 9", "DBSIZE"]).await;
    assert_eq!(replies, format!("1{REFUSED}11{REFUSED}3"));
    // A write in chunks is refused like others, and the deletion before it runs.
    let large = format!("SET large {}", "x".repeat(kvorum_replica::CHUNK_BYTES + 1));
    assert_eq!(town.run(&["DEL probe", &large]).await, format!("1{REFUSED}"));
    // All servers can start on a full disk and elect leaders.
    (1..=3).for_each(|server| town.kill(server));
    for server in 1..=3 {
        town.start(server).await;
    }
    assert_eq!(town.run(&["GET a"]).await, "1");
    town.until_growth_is(false).await;
    sleep(Duration::from_secs(30)).await;
    assert_eq!(town.run(&["DBSIZE", "FLUSHALL", "DBSIZE"]).await, "1OK0", "what is due expires");
    town.resize_disks(&[1, 2, 3], u64::MAX);
    town.until_growth_is(true).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_without_room_hands_over_and_follows_when_it_has_some() {
    let town = Town::new(Durability::QuorumFsync).await;
    let leader = town.leader(&[1, 2, 3]).await;
    let others: Vec<u64> = (1..=3).filter(|server| *server != leader).collect();
    town.resize_disks(&[leader], 0);
    let value = "x".repeat(10_000);
    eventually("another leader", || {
        others.iter().find(|&&server| town.shard(server).is_some_and(|shard| shard.serves_for_sure()))
    })
    .await;
    // Write more than the reserve of the full disk can hold.
    for key in 0..60 {
        assert_eq!(town.run(&[&format!("SET key:{key} {value}")]).await, "OK");
    }
    let behind = town.shard(leader).unwrap();
    assert!(behind.status().failed.is_none() && behind.status().applied < behind.status().last + 1);
    assert!(!town.node(leader).unready().iter().any(|reason| reason.contains("stopped")));
    town.resize_disks(&[leader], u64::MAX);
    let end = town.shard(others[0]).unwrap().status().last;
    eventually("it has caught up", || behind.status().applied >= end).await;
}

#[tokio::test(start_paused = true)]
async fn without_a_majority_that_has_room_writes_are_refused_and_not_in_doubt() {
    let town = Town::new(Durability::QuorumFsync).await;
    let leader = town.leader(&[1, 2, 3]).await;
    let others: Vec<u64> = (1..=3).filter(|server| *server != leader).collect();
    town.resize_disks(&others, 0);
    town.until_growth_is(false).await;
    for _ in 0..100 {
        assert_eq!(town.run(&["SET probe y", "DEL nothing"]).await, format!("{REFUSED}0"));
    }
    town.resize_disks(&others[..1], u64::MAX);
    town.until_growth_is(true).await;
}

#[tokio::test(start_paused = true)]
async fn a_disk_full_of_own_data_has_room_again_when_some_is_deleted() {
    let town = Town::new(Durability::QuorumFsync).await;
    town.resize_disks(&[1, 2, 3], 2 << 20);
    let value = "x".repeat(10_000);
    for round in 0..3 {
        let mut keys = 0;
        while town.run(&[&format!("SET key:{keys} {value}")]).await == "OK" {
            keys += 1;
            assert!(keys < 1000, "2 MiB never fill up");
        }
        assert!(keys > 20, "full after {keys} keys of 10,000 bytes in round {round}");
        for key in 0..keys {
            assert_eq!(town.run(&[&format!("DEL key:{key}")]).await, "1");
        }
        town.until_growth_is(true).await;
    }
}
