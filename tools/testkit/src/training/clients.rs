//! The training's connections: their routes, protocols and pipeline depths.

use anyhow::{Context, Result, ensure};
use tokio::task::JoinSet;

use super::batch::{Batch, Expected};
use super::patterns::{self, Pattern, Tenant};
use crate::client::slots::slot_of;
use crate::random::Random;
use crate::wait::TIMEOUT;
use crate::workload::session_store::WebSession;
use crate::{Cluster, Connection};

/// Consecutive phases: a percentage of the requests, and the pipeline depth of each concurrent client. A lone client
/// pays for a whole log entry with each write, so few requests give that path its weight.
const PHASES: [(usize, &[usize]); 3] =
    [(8, &[1]), (22, &[1; 20]), (70, &[4, 8, 10, 10, 20, 25, 32, 50, 100])];

/// Where clients connect.
#[derive(Clone, Copy)]
pub(super) enum Route<'a> {
    DataPort,
    TlsDataPort,
    /// The address of an endpoint or a proxy.
    Endpoint(&'a str),
}

/// Creates and runs clients. Request counts are those of the full training.
pub(super) struct Clients {
    percent: usize,
    random: Random,
    last_tenant: usize,
}

impl Clients {
    pub(super) fn new(percent: usize) -> Clients {
        Clients { percent, random: Random::new(1), last_tenant: 0 }
    }

    /// Runs all application patterns.
    pub(super) async fn applications(
        &mut self,
        cluster: &Cluster,
        route: Route<'_>,
        requests: usize,
    ) -> Result<()> {
        for (share, depths) in PHASES {
            let requests = self.scaled(requests) * share / 100 / depths.len();
            let mut tasks = JoinSet::new();
            for (shard, &depth) in (0..cluster.shape().shards).cycle().zip(depths) {
                let client = self.connect(cluster, route, shard).await?;
                tasks.spawn(client.run(patterns::MIX, depth, requests));
            }
            while let Some(result) = tasks.join_next().await {
                result??;
            }
        }
        self.messages(cluster, route, self.scaled(requests) / 400).await
    }

    /// Uses a cache that evicts keys.
    pub(super) async fn full_cache(&mut self, cluster: &Cluster, requests: usize) -> Result<()> {
        let client = self.connect(cluster, Route::DataPort, 0).await?;
        client.run(&[patterns::evicting_cache], 10, self.scaled(requests)).await
    }

    /// Reads from a follower in standalone mode.
    pub(super) async fn follower_reads(&mut self, cluster: &Cluster, requests: usize) -> Result<()> {
        let leader = cluster.server_of(&cluster.leader(0).await?);
        let mut writes = Batch::default();
        let mut reads = Batch::default();
        for number in 0..self.scaled(requests) / 2 {
            writes.add(format!("SET price:{number} {number}.99"), Expected::text("OK"));
            // A follower may fall back to stale data.
            reads.add(format!("GET price:{number}"), Expected::TextOrNull(format!("{number}.99")));
        }
        writes.run(&mut cluster.connect(leader, 0).await?, 200).await?;
        reads.run(&mut cluster.connect(leader % cluster.shape().servers + 1, 0).await?, 2).await
    }

    /// A producer wakes a blocked worker and a subscriber in every round.
    async fn messages(&mut self, cluster: &Cluster, route: Route<'_>, rounds: usize) -> Result<()> {
        let mut producer = self.connect(cluster, route, 0).await?;
        let mut worker = self.connect(cluster, route, 0).await?.connection;
        let mut subscriber = self.connect(cluster, route, 0).await?.connection;
        let name = producer.tenant.key("inbox");
        let reply = subscriber.call_within(TIMEOUT, &["SUBSCRIBE", &name]).await?;
        ensure!(Expected::Items(3).accepts(&reply), "SUBSCRIBE returned {reply}");
        for round in 0..rounds {
            let message = format!("order-{round}");
            worker.send(&["BRPOP", &name, "0"]).await?;
            let mut batch = Batch::default();
            batch.add(format!("PUBLISH {name} {message}"), Expected::Integer(1));
            batch.add(format!("LPUSH {name} {message}"), Expected::Integer(1));
            batch.run(&mut producer.connection, 1).await?;
            for receiver in [&mut worker, &mut subscriber] {
                let reply = receiver.receive_within(TIMEOUT).await?.context("a message was lost")?;
                let payload = reply.items().and_then(|items| items.last()?.text());
                ensure!(payload.as_ref() == Some(&message), "received {reply}, expected {message}");
            }
        }
        Ok(())
    }

    /// A new client, whose keys belong to `shard`.
    async fn connect(&mut self, cluster: &Cluster, route: Route<'_>, shard: u16) -> Result<TrainingClient> {
        let mut connection = match route {
            Route::DataPort => Connection::open(&cluster.leader(shard).await?).await?,
            Route::TlsDataPort => cluster.connect_tls(&cluster.leader(shard).await?, None).await?,
            Route::Endpoint(address) => Connection::open(address).await?,
        };
        if self.random.chance(30) {
            let reply = tokio::time::timeout(TIMEOUT, connection.hello3()).await??;
            ensure!(Expected::SomeItems.accepts(&reply), "HELLO returned {reply}");
        }
        let reply = connection.call_within(TIMEOUT, &["SCRIPT", "LOAD", patterns::RATE_LIMITER]).await?;
        ensure!(Expected::AnyText.accepts(&reply), "SCRIPT LOAD returned {reply}");

        let slots = cluster.slots_of(shard).await?;
        ensure!(!slots.is_empty(), "shard {shard} has no slots");
        let session = loop {
            self.last_tenant += 1;
            let session = WebSession(self.last_tenant);
            let slot = slot_of(session.data_key().as_bytes());
            if slots.iter().any(|&(first, last)| (first..=last).contains(&slot)) {
                break session;
            }
        };
        // In cluster mode, all keys have the hash tag of the session.
        let prefix = match cluster.shape().mode {
            "cluster" => format!("{{/_{}}}", session.0),
            _ => format!("app{}", session.0),
        };
        let rate_limiter_sha = reply.text().unwrap_or_default();
        let tenant = Tenant { prefix, session, rate_limiter_sha, random: self.random.fork(), clock_ms: 0 };
        Ok(TrainingClient { connection, tenant })
    }

    fn scaled(&self, requests: usize) -> usize {
        requests * self.percent / 100
    }
}

struct TrainingClient {
    connection: Connection,
    tenant: Tenant,
}

impl TrainingClient {
    /// Cycles through the patterns from a random start, until it has sent at least `requests`.
    async fn run(mut self, patterns: &[Pattern], depth: usize, requests: usize) -> Result<()> {
        let mut next = self.tenant.random.below(patterns.len() as u64) as usize;
        let mut sent = 0;
        while sent < requests {
            let mut batch = Batch::default();
            while batch.len() < depth {
                patterns[next % patterns.len()](&mut self.tenant, &mut batch);
                next += 1;
            }
            batch.run(&mut self.connection, depth).await?;
            sent += batch.len();
        }
        Ok(())
    }
}
