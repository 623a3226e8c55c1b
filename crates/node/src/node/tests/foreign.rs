//! Servers that lost their disks, and could create a second cluster.

use super::*;

impl Town {
    async fn restart_with_empty_disk(&mut self, machine: u64) -> Node {
        self.kill(machine);
        self.machines.get_mut(&machine).unwrap().disk = MemoryDisk::default();
        self.start(machine).await;
        self.node(machine)
    }
}

#[tokio::test(start_paused = true)]
async fn a_first_start_may_create_a_cluster_within_two_seconds() {
    let town = Town::without_cluster().await;
    assert_eq!(timeout(Duration::from_secs(2), town.node(1).may_found_cluster()).await, Ok(true));
}

#[tokio::test(start_paused = true)]
async fn a_wiped_server_creates_no_cluster_once_a_member_has_reached_it() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    eventually("server 3 has the topology", || town.node(3).view()).await;
    // One member is enough, even without a majority.
    town.kill(2);
    let wiped = town.restart_with_empty_disk(1).await;
    assert!(!wiped.may_found_cluster().await);
    town.isolate(1);
    sleep(Duration::from_secs(10)).await;
    assert!(!wiped.may_found_cluster().await, "a partition does not end the claim");
    town.network.heal();
    town.start(2).await;
    eventually("the server has rejoined", || wiped.view()).await;
    assert_eq!(wiped.claimed_by(), None);
}
