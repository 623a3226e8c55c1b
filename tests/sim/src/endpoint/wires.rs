//! The links between servers: ordered byte streams over the simulated network, with faults of their own.

use crate::nemesis::Nemesis;
use crate::server::{Directory, Process, machine_at};
use futures::FutureExt;
use kvorum_cluster::{ServerId, ShardId};
use kvorum_node::Node;
use kvorum_raft::{Environment, LocalNetwork};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, duplex, split};
use tokio::sync::watch;
use tokio::time::sleep;

pub(super) const PIPE_BYTES: usize = 64 << 10;
/// Bytes that a partition has stopped are sent again after this time.
const RETRANSMISSION: Duration = Duration::from_millis(100);
/// A leader notices a reset this much later than the endpoint.
const HALF_OPEN: Duration = Duration::from_millis(400);

/// All links between servers. Clones share their faults.
#[derive(Clone)]
pub(crate) struct Wires {
    network: LocalNetwork,
    directory: Directory,
    faults: watch::Sender<LinkFaults>,
}

#[derive(Clone, Copy, Default)]
pub(super) struct LinkFaults {
    /// Raising this breaks all existing links, at first only on the endpoint's side.
    pub(super) generation: u64,
    /// Requests are delayed on the links of earlier generations than this.
    pub(super) delays_requests_below: u64,
    pub(super) delays_replies: bool,
}

impl Wires {
    pub(super) fn new(nemesis: &Nemesis) -> Wires {
        Wires {
            network: nemesis.network.clone(),
            directory: nemesis.directory.clone(),
            faults: watch::Sender::default(),
        }
    }

    pub(super) fn change(&self, change: impl FnOnce(&mut LinkFaults)) {
        self.faults.send_modify(change);
    }

    /// Gives a process its endpoint.
    pub(crate) fn open_endpoint(&self, machine: u64, process: &Process, hold_ms: u64) {
        let Process { node, environment, .. } = process.clone();
        let wires = self.clone();
        let watchdog = process.ports.open_endpoint(hold_ms, move |server, shard| {
            let dial = wires.clone().dial((machine, environment.clone()), machine_of(&node, server), shard);
            environment
                .spawn(dial)
                .map(|stream| stream?.ok_or(io::ErrorKind::ConnectionRefused.into()))
                .boxed()
        });
        process.environment.spawn(watchdog);
    }

    /// Connects a machine to the replica of a shard on another.
    pub(super) async fn dial(
        self,
        (from, here): (u64, Environment),
        to: Option<u64>,
        shard: ShardId,
    ) -> Option<DuplexStream> {
        let to = to?;
        self.travel(from, to).await;
        let there = self.directory.get(to)?;
        let (endpoint, near) = duplex(PIPE_BYTES);
        let (far, leader) = duplex(PIPE_BYTES);
        there.environment.spawn(there.ports.clone().serve_link(shard, leader));
        let generation = self.faults.borrow().generation;
        here.spawn(async move {
            let (from_endpoint, mut to_endpoint) = split(near);
            let (from_leader, mut to_leader) = split(far);
            let requests = async {
                self.carry(from_endpoint, &mut to_leader, (from, to), |it| {
                    it.delays_requests_below <= generation
                })
                .await;
                if self.faults.borrow().generation > generation {
                    sleep(HALF_OPEN).await;
                }
                let _ = to_leader.shutdown().await;
            };
            let replies = async {
                tokio::select! {
                    biased;
                    () = self.until(|it| it.generation > generation) => {}
                    () = self.carry(from_leader, &mut to_endpoint, (to, from), |it| !it.delays_replies) => {}
                }
                let _ = to_endpoint.shutdown().await;
            };
            tokio::join!(requests, replies);
        });
        Some(endpoint)
    }

    /// Carries bytes in one direction, and then the end of the stream.
    async fn carry(
        &self,
        mut source: impl AsyncRead + Unpin,
        sink: &mut (impl AsyncWrite + Unpin),
        (from, to): (u64, u64),
        passes: impl Fn(&LinkFaults) -> bool,
    ) {
        let mut bytes = vec![0; 4096];
        loop {
            let len = source.read(&mut bytes).await.unwrap_or(0);
            self.travel(from, to).await;
            self.until(&passes).await;
            if len == 0 || sink.write_all(&bytes[..len]).await.is_err() {
                return;
            }
        }
    }

    pub(super) async fn travel(&self, from: u64, to: u64) {
        while self.network.travel(from, to).await.is_err() {
            sleep(RETRANSMISSION).await;
        }
    }

    async fn until(&self, holds: impl Fn(&LinkFaults) -> bool) {
        let _ = self.faults.subscribe().wait_for(holds).await;
    }
}

fn machine_of(node: &Node, server: ServerId) -> Option<u64> {
    machine_at(&node.view()?.topology.server(server)?.host)
}
