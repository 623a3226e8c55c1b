//! The training workload for profile-guided optimisation (`cargo xtask pgo`).
//!
//! It imitates applications rather than the benchmarks, so that their results carry over to real use. The compiler
//! optimises untrained code for size, so the training also covers eviction, snapshots, restarts and backups.
//!
//! The requests are seeded and their number is fixed. Any unexpected reply fails the training. No process is killed,
//! because an instrumented binary writes its profile only when it exits normally.

mod batch;
mod clients;
mod patterns;

use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::client::migrate_slots;
use crate::cluster::{info_fields, succeed, tls};
use crate::{Cluster, Proxy, Shape, Value, wait};
use clients::{Clients, Route};

/// Trains `binary` with this percentage of the full number of requests. Returns the process IDs of all servers and
/// proxies, which have exited successfully.
///
/// # Errors
/// When a reply is wrong or a process fails.
pub async fn run(binary: &Path, percent: usize) -> Result<Vec<u32>> {
    let mut training = Training { binary, clients: Clients::new(percent), exited: Vec::new() };
    training.deploy(Shape::standalone(1, "none"), Training::single_server).await?;
    training.deploy(Shape::standalone(3, "quorum-fsync"), Training::replicated).await?;
    let settings = vec!["read-mode = \"quorum\"".to_owned()];
    let quorum_reads = Shape { settings, ..Shape::standalone(3, "quorum-fsync") };
    training.deploy(quorum_reads, async |training, cluster| training.proxied(cluster, 100_000).await).await?;
    let settings = tls::SETTINGS.into_iter().chain(["tls = \"optional\""]).map(str::to_owned).collect();
    training.deploy(Shape { settings, ..Shape::default() }, Training::sharded).await?;
    Ok(training.exited)
}

struct Training<'a> {
    binary: &'a Path,
    clients: Clients,
    exited: Vec<u32>,
}

impl Training<'_> {
    async fn deploy(
        &mut self,
        mut shape: Shape,
        scenario: impl AsyncFnOnce(&mut Self, &mut Cluster) -> Result<()>,
    ) -> Result<()> {
        eprintln!(
            "training: mode {}, servers {}, durability {}",
            shape.mode, shape.servers, shape.durability
        );
        let has_tls = shape.settings.iter().any(|line| line.starts_with("tls"));
        shape.leader_ports = true;
        // The clients follow no redirects, so leaders must stay even on a busy build machine.
        shape
            .settings
            .extend(["election-timeout-max-ms = 2000", "leader-balance = false"].map(str::to_owned));
        let mut cluster = Cluster::prepare(self.binary, shape)?;
        if has_tls {
            cluster.make_tls_files()?;
        }
        cluster.bring_up().await?;
        scenario(self, &mut cluster).await.inspect_err(|_| cluster.print_logs())?;
        for number in cluster.running() {
            self.stop(&mut cluster, number).await?;
        }
        Ok(())
    }

    async fn single_server(&mut self, cluster: &mut Cluster) -> Result<()> {
        self.clients.applications(cluster, Route::DataPort, 600_000).await?;
        self.clients.applications(cluster, Route::Endpoint(&cluster.leader_port(1)), 100_000).await?;
        for command in ["FLUSHALL", "CONFIG SET maxmemory 256kb maxmemory-policy allkeys-lru"] {
            administer(cluster, command).await?;
        }
        self.clients.full_cache(cluster, 50_000).await?;
        let stats = info_fields(&cluster.connect(1, 0).await?.call(&["INFO", "stats"]).await?);
        ensure!(stats.get("evicted_keys").is_some_and(|count| count != "0"), "no key was evicted");
        Ok(())
    }

    async fn replicated(&mut self, cluster: &mut Cluster) -> Result<()> {
        self.clients.applications(cluster, Route::DataPort, 400_000).await?;
        // SAVE fails while a routine snapshot is running.
        wait::until("a snapshot is written", async || administer(cluster, "SAVE").await).await?;
        self.clients.follower_reads(cluster, 20_000).await?;
        self.proxied(cluster, 300_000).await?;

        // After the failover, the old leader loads its snapshot, replays its log and catches up.
        let leader = cluster.server_of(&cluster.leader(0).await?);
        self.stop(cluster, leader).await?;
        cluster.ready().await?;
        self.clients.applications(cluster, Route::DataPort, 40_000).await?;
        cluster.spawn(leader)?;
        cluster.ready().await?;
        cluster.caught_up().await
    }

    async fn proxied(&mut self, cluster: &Cluster, requests: usize) -> Result<()> {
        let mut proxy = Proxy::start(cluster, &[]).await?;
        self.clients.applications(cluster, Route::Endpoint(&proxy.addr()), requests).await?;
        ensure!(proxy.stop().await?.success(), "the proxy failed:\n{}", proxy.log());
        self.exited.push(proxy.pid());
        Ok(())
    }

    async fn sharded(&mut self, cluster: &mut Cluster) -> Result<()> {
        self.clients.applications(cluster, Route::DataPort, 100_000).await?;
        self.clients.applications(cluster, Route::TlsDataPort, 60_000).await?;
        self.clients.applications(cluster, Route::Endpoint(&cluster.leader_port(1)), 100_000).await?;

        let backups = cluster.dir().join("backups");
        succeed(cluster.kvorum(&["backup", "--server", &cluster.peer_addr(1), "--to"]).arg(&backups))?;
        administer(cluster, "FLUSHALL").await?;
        succeed(cluster.kvorum(&["import", "--to", &cluster.addr(1, 0), "--from"]).arg(&backups))?;

        let before = cluster.slots_of(0).await?;
        let &(first, last) = before.first().context("shard 0 has no slots")?;
        let slots = (first, first.midpoint(last));
        migrate_slots(&cluster.leader(0).await?, &cluster.leader(1).await?, slots).await?;
        wait::until("the slots have migrated", async || {
            cluster.slots_of(0).await.is_ok_and(|now| now != before)
        })
        .await
    }

    async fn stop(&mut self, cluster: &mut Cluster, number: u16) -> Result<()> {
        self.exited.extend(cluster.pid(number));
        let status = cluster.stop(number).await?;
        ensure!(status.success(), "server {number} failed ({status}):\n{}", cluster.log(number));
        Ok(())
    }
}

/// Runs a command that must return OK on the whole cluster.
async fn administer(cluster: &Cluster, command: &str) -> Result<()> {
    let words: Vec<&str> = command.split(' ').collect();
    let reply = cluster.connect_endpoint(1).await?.call_within(wait::TIMEOUT, &words).await?;
    ensure!(reply == Value::ok(), "{command} returned {reply}");
    Ok(())
}
