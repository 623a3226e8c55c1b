//! The operator's choices of placement, and the warning before a command gives up zone tolerance.

use std::fmt::Write;

use anyhow::Result;
use kvorum_cluster::{PlacementChoices, tolerates_zone_loss};

use super::args::ServerArgs;
use super::overview::overview;
use super::prompt;
use crate::cli::access::Admin;
use crate::cli::output::print;

/// Arguments of `kvorum cluster prefer-zone`.
#[derive(Debug, clap::Args)]
pub(crate) struct ZoneArgs {
    #[command(flatten)]
    pub(super) cluster: ServerArgs,
    /// Zone whose servers lead all shards while the cluster is healthy
    #[arg(required_unless_present = "none", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    zone: Option<String>,
    /// Spread the leaders over all zones again
    #[arg(long, conflicts_with = "zone")]
    none: bool,
}

pub(super) async fn prefer_zone(admin: &Admin, args: &ZoneArgs) -> Result<()> {
    admin.connect(&args.cluster.server).await?.prefer_zone(args.zone.as_deref()).await?;
    match &args.zone {
        Some(zone) => print(&format!("zone {zone} will lead all shards once the cluster is stable\n")),
        None => print("leaders prefer no zone\n"),
    }
}

/// The lines for `kvorum cluster status`.
pub(super) fn describe(choices: &PlacementChoices) -> String {
    let spares = choices.spares.iter().map(|server| format!("server {server} is a spare"));
    let leaders =
        choices.leaders.iter().map(|(shard, server)| format!("shard {shard} prefers server {server}"));
    let kept = Vec::from_iter(spares.chain(leaders));
    let mut text = choices
        .leader_zone
        .as_ref()
        .map(|zone| format!("\nleaders prefer zone {zone}\n"))
        .unwrap_or_default();
    if !kept.is_empty() {
        let _ = writeln!(text, "\nkept until `kvorum cluster rebalance`: {}", kept.join(", "));
    }
    text
}

/// What a command changes.
#[derive(Clone, Copy)]
pub(super) enum Reduction {
    WithoutServer(u64),
    Replicas(u16),
}

/// The flag of the commands that can give up zone tolerance.
#[derive(Debug, clap::Args)]
pub(crate) struct ZoneConsent {
    /// Do not ask on a terminal if the cluster would no longer survive the loss of a zone
    #[arg(long, short)]
    yes: bool,
}

impl ZoneConsent {
    /// Warns if the change gives up zone tolerance, and fails if the user at a terminal declines.
    pub(super) async fn obtain(&self, admin: &Admin, server: &str, change: Reduction) -> Result<()> {
        let cluster = overview(admin, server).await?;
        let zones = |without: Option<u64>| {
            let staying =
                cluster.servers.iter().filter(|it| !it.tenure.is_parting() && Some(it.id) != without);
            Vec::from_iter(staying.map(|server| server.zone.as_deref()))
        };
        let replicas = cluster.wanted_replicas;
        let stays_tolerant = match change {
            Reduction::WithoutServer(id) => tolerates_zone_loss(&zones(Some(id)), replicas),
            Reduction::Replicas(count) => count == 0 || tolerates_zone_loss(&zones(None), count.into()),
        };
        let before = zones(None);
        if stays_tolerant || before.iter().all(Option::is_none) || !tolerates_zone_loss(&before, replicas) {
            return Ok(());
        }
        eprintln!(
            "kvorum: warning: this gives up zone tolerance: the loss of one zone would stop shards. To keep it, use \
             servers in three zones, and three or five replicas"
        );
        if self.yes || !prompt::is_interactive() { Ok(()) } else { prompt::confirm("Continue anyway?") }
    }
}
