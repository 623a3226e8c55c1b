//! A replica of Kvorum 0.2 discards a snapshot chunk that has overtaken another one, and answers with what it has.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::future::BoxFuture;
use kvorum_proto::peer::{
    ControlReply, ControlRequest, SnapshotReply, SnapshotRequest, snapshot_reply::Reply,
    snapshot_request::Request,
};
use kvorum_raft::{
    Answer, Append, Departure, Inbound, Link, LinkError, LocalTransport, RaftTiming, Transport,
};
use kvorum_testkit::wait::eventually;

use crate::{
    cluster::{Cluster, GROUP, Server, snapshot_config},
    snapshots::fill,
};

/// A transport or a link that discards the third chunk.
struct Discarding<T> {
    inner: T,
    counts: Arc<Counts>,
}

#[derive(Default)]
struct Counts {
    chunks: AtomicU64,
    /// Offers after the first chunk.
    restarts: AtomicU64,
}

impl Transport for Discarding<LocalTransport> {
    fn start(&self, inbound: Inbound) {
        self.inner.start(inbound);
    }

    fn link(&self, server: u64, addr: &str) -> Arc<dyn Link> {
        Arc::new(Discarding { inner: self.inner.link(server, addr), counts: self.counts.clone() })
    }

    fn stop(&self) {
        self.inner.stop();
    }
}

impl Link for Discarding<Arc<dyn Link>> {
    fn control(
        &self,
        request: ControlRequest,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<ControlReply, LinkError>> {
        self.inner.control(request, timeout)
    }

    fn append(&self, request: Append, answer: Answer) -> Result<Option<Departure>, LinkError> {
        self.inner.append(request, answer)
    }

    fn snapshot(
        &self,
        request: SnapshotRequest,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<SnapshotReply, LinkError>> {
        match &request.request {
            Some(Request::Chunk(chunk)) if self.counts.chunks.fetch_add(1, Ordering::Relaxed) == 2 => {
                let reply = Some(Reply::Held(chunk.offset - chunk.content.len() as u64));
                return Box::pin(std::future::ready(Ok(SnapshotReply { reply })));
            }
            Some(Request::Offer(_)) if self.counts.chunks.load(Ordering::Relaxed) > 0 => {
                self.counts.restarts.fetch_add(1, Ordering::Relaxed);
            }
            _ => {}
        }
        self.inner.snapshot(request, timeout)
    }
}

#[tokio::test(start_paused = true)]
async fn a_transfer_continues_at_a_discarded_chunk() {
    let mut cluster = Cluster::new();
    cluster.stop(1).await;
    let counts = Arc::new(Counts::default());
    let transport = Arc::new(Discarding { inner: cluster.network.transport(1), counts: counts.clone() });
    let server = Server::start(1, &cluster.disks[&1], transport, snapshot_config(), RaftTiming::default());
    cluster.servers.insert(1, server);
    cluster.create(GROUP, 1).await;
    cluster.leader_among(&[1]).await;
    cluster.network.isolate(3);
    fill(&cluster, 1, 0..10, 200_000).await;
    let group = cluster.server(1).group();
    let index = group.snapshot().await.unwrap();
    eventually("purged", || group.snapshot_stats().purged == Some(index)).await;
    cluster.network.heal();
    cluster.agree_on(10).await;
    assert_eq!(counts.restarts.load(Ordering::Relaxed), 0);
    // The snapshot has eight chunks. Only those in flight at the gap are sent twice.
    let chunks = counts.chunks.load(Ordering::Relaxed);
    assert!((9..=11).contains(&chunks), "{chunks}");
}
