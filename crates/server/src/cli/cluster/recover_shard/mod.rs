//! `kvorum cluster recover-shard`: recovers shards that lost their majority, while the others serve.
//!
//! The servers decide and do the work. This side reads the backup, and says what is lost.

mod report;
mod upload;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use kvorum_backup::{SelectedBackup, TORN_TRANSACTIONS, utc};
use kvorum_cluster::{Configure, RecoverySource, ServerId, ShardId};
use kvorum_node::{
    AdminClient, AdminError, RecoveryPlan, RecoveryRejection, RecoveryRequest, ShardPlan, ShardRequest,
};
use tokio::runtime::Handle;

use self::report::FromBackup;
use crate::cli::access::Admin;
use crate::cli::backup::SelectionArgs;
use crate::cli::output::print;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long the command waits for the recovered shards to load their data.
const START_TIMEOUT: Duration = Duration::from_secs(3600);

/// Arguments of `kvorum cluster recover-shard`.
#[derive(Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("other_source").args(["from", "empty"])))]
pub(crate) struct Args {
    /// Any address of a server (host, host:port or URL), or a comma-separated list to try in order
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7198")]
    pub(super) server: String,
    /// IDs of the shards that lost their majority
    #[arg(long, value_name = "N,…", value_delimiter = ',', required = true)]
    shard: Vec<u16>,
    /// Recover from a backup at this location [default: from the best surviving replica]
    #[arg(long, value_name = "DIR|URL")]
    from: Option<String>,
    #[command(flatten)]
    selection: SelectionArgs,
    /// Recover without any keys
    #[arg(long)]
    empty: bool,
    /// Apply --from or --empty only to shards without a surviving replica
    #[arg(long, requires = "other_source")]
    prefer_replica: bool,
    /// IDs of all unresponsive servers; confirms that they are stopped, not merely partitioned or paused
    #[arg(long, value_name = "N,…", value_delimiter = ',')]
    confirm_stopped: Vec<u64>,
    /// Recover, although acknowledged writes may be lost; without this flag, only show the plan
    #[arg(long)]
    accept_data_loss: bool,
}

pub(super) async fn run(admin: &Admin, args: Args) -> Result<()> {
    // Reading a backup blocks.
    let command = RecoverCommand { admin: admin.clone(), args, runtime: Handle::current() };
    tokio::task::spawn_blocking(move || command.run()).await?
}

struct RecoverCommand {
    admin: Admin,
    args: Args,
    runtime: Handle,
}

impl RecoverCommand {
    fn run(&self) -> Result<()> {
        let args = &self.args;
        let mut selector = args.selection.selector();
        if args.from.is_none() && (selector.at.is_some() || selector.cluster.is_some()) {
            bail!("--at and --cluster require --from");
        }
        // An empty source stands for the backup until that is read.
        let source =
            if args.from.is_some() || args.empty { RecoverySource::Empty } else { RecoverySource::Replica };
        let mut request = RecoveryRequest {
            shards: args.shard.iter().map(|id| (ShardId(*id), source.into())).collect(),
            stopped: args.confirm_stopped.iter().copied().map(ServerId).collect(),
            commits: false,
        };
        let survey = self.send(&request)?;
        if survey.can_tear_transactions {
            print(TORN_TRANSACTIONS)?;
        }
        if let Some(server) =
            survey.silent.difference(&request.stopped).next().filter(|_| args.accept_data_loss)
        {
            bail!(RecoveryRejection::Unconfirmed(*server));
        }
        let (surviving, lost): (Vec<&ShardPlan>, _) =
            survey.shards.iter().partition(|shard| args.prefer_replica && shard.survivor.is_some());
        for shard in surviving {
            request.shards.insert(shard.decision.shard, RecoverySource::Replica.into());
        }
        let mut backups = BTreeMap::new();
        if let Some(location) = &args.from {
            selector.cluster.get_or_insert_with(|| survey.cluster_id.clone());
            let selected = selector.select(location)?;
            print(&format!("{}\n", selected.describe().trim_end()))?;
            for shard in lost {
                backups
                    .insert(shard.decision.shard, self.stage(&selected, shard, survey.level, &mut request)?);
            }
        }

        request.commits = args.accept_data_loss;
        let plan = self.send(&request)?;
        print(&report::plan(&plan, &backups))?;
        if !request.commits {
            return print(&report::next_step(&plan));
        }
        print("The recovery is committed, and continues if this command is interrupted.\n")?;
        self.runtime
            .block_on(self.await_leaders(&plan))
            .context("the recovery is committed, but not finished")?;
        print(&report::finished(&plan, &args.server))
    }

    fn send(&self, request: &RecoveryRequest) -> Result<RecoveryPlan, AdminError> {
        self.runtime.block_on(async {
            self.admin.connect(&self.args.server).await?.recover_shards(request.clone()).await
        })
    }

    /// Reads a shard from the backup, has a server chosen for it and, unless this is a dry run, uploads it there.
    fn stage(
        &self,
        selected: &SelectedBackup,
        shard: &ShardPlan,
        level: u16,
        request: &mut RecoveryRequest,
    ) -> Result<FromBackup> {
        let id = shard.decision.shard;
        let backup = selected.backup();
        let slots = shard.configuration.slots.with(&shard.incoming_slots);
        let data = backup.shard_data(&Configure { slots, ..shard.configuration.clone() })?;
        let keyspace = data.machine.keyspace();
        let wanted = ShardRequest {
            source: RecoverySource::Upload { bytes: data.bytes, checksum: data.checksum },
            memory_bytes: keyspace.used_memory_at(level),
            server: None,
        };
        request.shards.insert(id, wanted);
        let mut decisions = self.send(request)?.shards.into_iter().map(|shard| shard.decision);
        let decision =
            decisions.find(|decision| decision.shard == id).context("the server's plan lacks the shard")?;
        request.shards.insert(id, ShardRequest { server: Some(decision.server), ..wanted });
        if self.args.accept_data_loss {
            let client = self.runtime.block_on(self.admin.connect(&self.args.server))?;
            upload::send(&self.runtime, client, &decision, &data)
                .with_context(|| format!("cannot upload shard {id} to server {}", decision.server))?;
        }
        Ok(FromBackup {
            time: utc(backup.manifest.at_ms),
            keys: keyspace.totals_of(shard.configuration.slots.iter()).keys,
            sources: data.sources.clone(),
        })
    }

    /// Waits until the new groups have leaders, and all running servers know that the old ones are retired.
    async fn await_leaders(&self, plan: &RecoveryPlan) -> Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        let mut client = self.admin.connect_with_failover(&self.args.server).await?;
        while Instant::now() < deadline {
            let status = client.query(AdminClient::status).await?;
            let mut are_led = true;
            for ShardPlan { decision, .. } in &plan.shards {
                // A shard that was being removed may be gone by now.
                let Some(shard) = status.shards.iter().find(|shard| shard.id == decision.shard.0) else {
                    continue;
                };
                if shard.leader_address.is_some() {
                    continue;
                }
                are_led = false;
                if let Some(reason) = shard.replicas.iter().find_map(|replica| replica.failed.as_ref()) {
                    bail!("shard {} cannot start on server {}: {reason}", shard.id, decision.server);
                }
                if !status.servers.iter().any(|server| server.id == decision.server.0 && server.up) {
                    bail!("server {} is down; shard {} starts when it is back", decision.server, shard.id);
                }
            }
            if are_led && client.query(AdminClient::is_recovery_propagated).await? {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        bail!("timed out after {} s; see `kvorum cluster status`", START_TIMEOUT.as_secs())
    }
}
