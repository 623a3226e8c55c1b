//! `kvorum cluster demote`: stops the writes of a primary, and waits until its log archive has them all.

use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use kvorum_backup::{RecoveryTarget, SiteClient, SiteError};
use kvorum_node::{AdminClient, FailoverClient, SiteState};
use tokio::time::{Instant, sleep};

use super::args::ServerArgs;
use crate::cli::access::Admin;
use crate::cli::output::print;
use crate::cli::sites::{waiting_for, with_outcome, with_way_out};

/// Time that the archive gets to record the demotion, and the pause between two looks at it.
const MARK_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(200);

/// Arguments of `kvorum cluster demote`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(super) cluster: ServerArgs,
    /// Only check that the log archive could record the demotion and its end
    #[arg(long, conflicts_with = "undo")]
    dry_run: bool,
    /// Accept writes again; fails if the standby was promoted
    #[arg(long)]
    undo: bool,
    /// Undo although the backup location is down. If the standby was promoted, both sites then accept writes
    #[arg(long, requires_all = ["undo", "accept_data_loss"])]
    without_archive: bool,
    /// Confirm --without-archive
    #[arg(long, requires = "without_archive")]
    accept_data_loss: bool,
}

pub(super) async fn run(admin: &Admin, args: &Args) -> Result<()> {
    let peer = &args.cluster.server;
    let command = async {
        let mut client = admin.connect_with_failover(peer).await?;
        if args.undo {
            undo(&mut client, args.without_archive).await
        } else if args.dry_run {
            SiteClient(client.current()).check_demotion().await.map_err(with_outcome)?;
            print("the cluster could be demoted; no changes made\n")
        } else {
            demote(&mut client).await
        }
    };
    let outcome = waiting_for("the log archive", admin, peer, command).await;
    with_way_out(admin, peer, outcome).await
}

async fn undo(client: &mut FailoverClient, is_without_archive: bool) -> Result<()> {
    let site = SiteClient(client.current());
    let was_demoted =
        if is_without_archive { site.undo_without_archive().await } else { site.undo_demotion().await };
    print(if was_demoted.map_err(with_outcome)? {
        "the cluster accepts writes again\n"
    } else {
        "the cluster is not demoted\n"
    })
}

async fn demote(client: &mut FailoverClient) -> Result<()> {
    SiteClient(client.current()).demote().await.map_err(with_outcome)?;
    print("demoted: the cluster rejects writes\n")?;
    let at_ms = await_mark(client).await?;
    print(&format!("Its log archive has all earlier writes as of {}.\n", RecoveryTarget::Time(at_ms)))?;
    print(match SiteClient(client.current()).state().await {
        Ok(SiteState::Replaced(_)) => "Its standby is already promoted; see `kvorum cluster status`.\n",
        _ => "Run `kvorum standby promote` at the other site.\n",
    })
}

async fn await_mark(client: &mut FailoverClient) -> Result<u64> {
    const UNRECORDED: &str = "the cluster is demoted, but its log archive may not record that yet. See `kvorum cluster \
        status`, and repeat the command or add --undo";
    let deadline = Instant::now() + MARK_TIMEOUT;
    loop {
        let failure = match SiteClient(client.current()).demoted_mark_ms().await {
            Ok(Some(at_ms)) => return Ok(at_ms),
            Ok(None) => anyhow!("timed out after {MARK_TIMEOUT:?}"),
            Err(error) if error.downcast_ref() == Some(&SiteError::Undone) => return Err(error),
            Err(error) => {
                // This continues with another server if the first one has failed.
                client.query(AdminClient::status).await.context(UNRECORDED)?;
                error
            }
        };
        if Instant::now() >= deadline {
            return Err(failure.context(UNRECORDED));
        }
        sleep(POLL).await;
    }
}
