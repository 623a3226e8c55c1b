//! `kvorum cluster demote`: stops the writes of a primary, and waits until its log archive has them all.

use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use kvorum_backup::{RecoveryTarget, SiteClient};
use kvorum_node::{AdminClient, FailoverClient};
use tokio::time::{Instant, sleep};

use super::args::ServerArgs;
use crate::cli::access::Admin;
use crate::cli::output::print;

/// Time that the archive gets to record the demotion, and the pause between two looks at it.
const MARK_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(200);

/// Arguments of `kvorum cluster demote`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(super) cluster: ServerArgs,
    /// Accept writes again; fails if the standby was promoted
    #[arg(long)]
    undo: bool,
}

pub(super) async fn run(admin: &Admin, args: &Args) -> Result<()> {
    let mut client = admin.connect_with_failover(&args.cluster.server).await?;
    if args.undo {
        let was_demoted = SiteClient(client.current()).undo_demotion().await?;
        return print(if was_demoted {
            "the cluster accepts writes again\n"
        } else {
            "the cluster is not demoted\n"
        });
    }
    SiteClient(client.current()).demote().await?;
    let at_ms = await_mark(&mut client).await.context(
        "the cluster is demoted, but its log archive does not record that yet. See `kvorum cluster status`, and \
         repeat the command or add --undo",
    )?;
    print(&format!(
        "demoted: the cluster rejects writes, and its log archive has all earlier ones as of {}\n\
         Unless its standby is already promoted, run `kvorum standby promote` at the other site.\n",
        RecoveryTarget::Time(at_ms)
    ))
}

async fn await_mark(client: &mut FailoverClient) -> Result<u64> {
    let deadline = Instant::now() + MARK_TIMEOUT;
    loop {
        let failure = match SiteClient(client.current()).demoted_mark_ms().await {
            Ok(Some(at_ms)) => return Ok(at_ms),
            Ok(None) => anyhow!("timed out after {MARK_TIMEOUT:?}"),
            Err(error) => {
                // This continues with another server if the first one has failed.
                client.query(AdminClient::status).await?;
                error
            }
        };
        if Instant::now() >= deadline {
            return Err(failure);
        }
        sleep(POLL).await;
    }
}
