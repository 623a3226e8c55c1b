//! While commits are frequent, a replica applies entries ahead of openraft's worker. Snapshots must stay in order with them.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures::future::BoxFuture;
use kvorum_proto::peer::{
    ControlReply, ControlRequest, SnapshotReply, SnapshotRequest, snapshot_request::Request,
};
use kvorum_raft::{
    Answer, Append, Departure, Inbound, Link, LinkError, LocalTransport, RaftTiming, Transport,
};
use kvorum_testkit::wait::{TIMEOUT, eventually};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::cluster::{Cluster, GROUP, Server, put, snapshot_config, text};

const TICK: Duration = Duration::from_millis(1);

/// A transport or a link of the leader.
struct Tapped<T>(T, Arc<Mutex<Tap>>);

#[derive(Default)]
struct Tap {
    /// The highest commit index that replica 2 is sent.
    commit_limit: Option<u64>,
    snapshot_requests: Vec<SnapshotRequest>,
}

impl Transport for Tapped<LocalTransport> {
    fn start(&self, inbound: Inbound) {
        self.0.start(inbound);
    }

    fn link(&self, server: u64, addr: &str) -> Arc<dyn Link> {
        Arc::new(Tapped(self.0.link(server, addr), self.1.clone()))
    }

    fn stop(&self) {
        self.0.stop();
    }
}

type Reply<T> = BoxFuture<'static, Result<T, LinkError>>;

impl Link for Tapped<Arc<dyn Link>> {
    fn control(&self, request: ControlRequest, timeout: Duration) -> Reply<ControlReply> {
        self.0.control(request, timeout)
    }

    fn append(&self, mut append: Append, answer: Answer) -> Result<Option<Departure>, LinkError> {
        let limit = self.1.lock().commit_limit.filter(|_| append.to == 2);
        if let Some((committed, limit)) = append.request.committed.as_mut().zip(limit) {
            committed.index = committed.index.min(limit);
        }
        self.0.append(append, answer)
    }

    fn snapshot(&self, request: SnapshotRequest, timeout: Duration) -> Reply<SnapshotReply> {
        self.1.lock().snapshot_requests.push(request.clone());
        self.0.snapshot(request, timeout)
    }
}

#[tokio::test(start_paused = true)]
async fn a_commit_does_not_overtake_a_queued_snapshot() {
    let (mut cluster, tap) = (Cluster::new(), Arc::<Mutex<Tap>>::default());
    cluster.stop(1).await;
    let transport = Arc::new(Tapped(cluster.network.transport(1), tap.clone()));
    let server = Server::start(1, &cluster.disks[&1], transport, snapshot_config(), RaftTiming::default());
    cluster.servers.insert(1, server);
    cluster.create(GROUP, 1).await;
    let leader = cluster.server(cluster.leader_among(&[1]).await);
    let (group, follower, start) = (leader.group(), cluster.server(2), leader.status().committed);

    // Replica 3 gets a snapshot of ten entries, which replica 2 has uncommitted.
    tap.lock().commit_limit = Some(start);
    cluster.network.isolate(3);
    for number in 0..10 {
        put(group, text(number)).await;
    }
    let index = group.snapshot().await.unwrap();
    eventually("purged", || group.snapshot_stats().purged == Some(index)).await;
    cluster.network.heal();
    eventually("installed", || cluster.server(3).machine().len() == 10).await;

    // Replica 2 gets it too, and its last request during frequent commits.
    let link = cluster.network.transport(1).link(2, "");
    let replay = |request| link.snapshot(SnapshotRequest { to: 2, ..request }, TIMEOUT);
    let recorded = std::mem::take(&mut tap.lock().snapshot_requests);
    let (mut finish, content): (Vec<_>, Vec<_>) =
        recorded.into_iter().partition(|sent| matches!(sent.request, Some(Request::Finish(_))));
    for request in content {
        replay(request).await.unwrap();
    }
    for (number, limit) in (10..13).zip(start + 1..) {
        tap.lock().commit_limit = Some(limit);
        put(group, text(number)).await;
        sleep(TICK).await;
    }
    follower.machine().lacks_memory.store(true, Ordering::Relaxed);
    tokio::spawn(replay(finish.remove(0)));
    sleep(TICK).await;
    tap.lock().commit_limit = None;
    put(group, text(13)).await;
    sleep(TICK).await;
    assert!(follower.status().committed > index, "a later commit has arrived");
    assert_eq!(follower.machine().len(), 3, "it waits for the snapshot");

    follower.machine().lacks_memory.store(false, Ordering::Relaxed);
    cluster.agree_on(14).await;
    assert_eq!(follower.machine().restored.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn a_purge_spares_the_entries_that_the_worker_has_yet_to_read() {
    let cluster = Cluster::with_group().await;
    let leader = cluster.server(cluster.leader().await).group();
    for number in 0..60 {
        put(leader, text(number)).await;
        sleep(TICK).await;
        for server in cluster.servers.values().filter(|_| number % 3 == 2) {
            server.group().snapshot().await.unwrap();
        }
    }
    cluster.agree_on(60).await;
    for server in cluster.servers.values() {
        let index = server.group().snapshot().await.unwrap();
        eventually("purged", || server.group().snapshot_stats().purged == Some(index)).await;
        assert_eq!(server.status().failed, None);
    }
}
