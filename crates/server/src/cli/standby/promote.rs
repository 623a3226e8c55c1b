//! `kvorum standby promote`: chooses a mark, records it in the archive, and has the servers start from it.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use kvorum_backup::{Claim, Promotion, PromotionOrder, RecoveryTarget, SeedReport, SiteClient, SiteError};
use kvorum_cluster::Address;
use kvorum_node::{AdminError, MarkId};
use tokio::time::{Instant, sleep};

use super::seeds::{self, Seed};
use crate::cli::access::Admin;
use crate::cli::cluster::cluster_of;
use crate::cli::output::print;
use crate::cli::terminal::sanitized;

const POLL: Duration = Duration::from_millis(50);
/// How long a server may be silent while it restarts with its replicas.
const SILENCE_LIMIT: Duration = Duration::from_secs(120);
/// The command says what it waits for after this time.
const NOTICE_DELAY: Duration = Duration::from_secs(10);

/// Arguments of `kvorum standby promote`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The peer address of a standby server, or a comma-separated list to try in order
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7198")]
    pub(super) server: String,
    /// Promote although the primary was not demoted, and may have later writes or still be running
    #[arg(long)]
    accept_data_loss: bool,
    /// Promote only these seeds, which must be a majority; the others join when they return [default: all]
    #[arg(long, value_name = "HOST[:PEERPORT],…", value_delimiter = ',')]
    servers: Vec<String>,
}

pub(super) async fn run(admin: &Admin, peer: &str, args: &Args) -> Result<()> {
    let peers = match seeds::ask(admin, peer, false).await? {
        Seed::Standby(report) => chosen_servers(seeds::addresses(peer, &report), &args.servers)?,
        Seed::Promoted { .. } => return await_cluster(admin, &[peer.to_owned()]).await,
    };
    let Some(reports) = catch_up(admin, &peers).await? else { return await_cluster(admin, &peers).await };
    if let Some(why) = reports.iter().find_map(|report| seeds::mismatch(&reports[0], report)) {
        bail!("no changes made: {}", sanitized(&why));
    }
    let mark = choose_mark(&reports)?;
    let at_mark = reports.iter().filter(|report| report.status.mark.as_ref() == Some(&mark));
    let age_s = at_mark.map(|report| report.status.lag_ms(report.now_ms)).max().unwrap_or(0) as f64 / 1000.0;
    print(&format!(
        "The standby has cluster {} as of {}, {age_s:.1} s ago.\n",
        sanitized(&mark.cluster_id),
        RecoveryTarget::Time(mark.at_ms)
    ))?;
    for (peer, report) in peers.iter().zip(&reports) {
        if let Some(why) = &report.status.failure {
            print(&format!("The archive may have later writes. {peer}: {}\n", sanitized(why)))?;
        }
    }
    // A single server's own address identifies it to nobody else.
    let seeds = if let [own] = &reports[0].seeds[..] { vec![own.clone()] } else { peers.clone() };
    let servers = reports.iter().map(|report| (report.peer.clone(), report.server_hex.clone())).collect();
    let claim = Claim {
        promotion: Promotion { mark: mark.clone(), servers },
        accepts_data_loss: args.accept_data_loss,
    };
    let recorded = match SiteClient(&mut admin.connect(&peers[0]).await?).claim(claim).await {
        Err(error) if error.downcast_ref() == Some(&SiteError::MayLoseWrites) => bail!(
            "no changes made: {error}. A silent archive does not prove that the primary is down. Run `kvorum \
             cluster demote` on the primary and check `kvorum standby status`, or stop the primary and add \
             --accept-data-loss"
        ),
        outcome => outcome?.mark,
    };
    if recorded != mark {
        print(&format!(
            "Continuing an earlier promotion, with the data as of {}.\n",
            RecoveryTarget::Time(recorded.at_ms)
        ))?;
    }
    for peer in &peers {
        let order = PromotionOrder { mark: recorded.clone(), seeds: seeds.clone() };
        match async { SiteClient(&mut admin.connect(peer).await?).promote(order).await }.await {
            Err(error) if error.downcast_ref() == Some(&SiteError::NotStandby) => {}
            told => {
                told.with_context(|| format!("the promotion was interrupted at {peer}; repeat the command"))?
            }
        }
    }
    if reports.iter().any(|report| !report.archives_log) {
        print("Warning: without backup-to and backup-log, the new cluster cannot have a standby itself.\n")?;
    }
    await_cluster(admin, &peers).await
}

/// Two majorities share a server, so repeated promotions cannot form two clusters.
fn chosen_servers(seeds: Vec<String>, named: &[String]) -> Result<Vec<String>> {
    let named = named.iter().map(|name| seed_named(&seeds, name)).collect::<Result<Vec<_>>>()?;
    let chosen =
        Vec::from_iter(seeds.iter().filter(|seed| named.is_empty() || named.contains(seed)).cloned());
    ensure!(
        2 * chosen.len() > seeds.len(),
        "--servers must name a majority of the {} seeds; with fewer, use `kvorum restore`",
        seeds.len()
    );
    Ok(chosen)
}

/// The seed with this address, or the only one on this host.
fn seed_named<'a>(seeds: &'a [String], name: &str) -> Result<&'a String> {
    let is_named = |seed: &&String| {
        *seed == name
            || seed.parse::<Address>().is_ok_and(|address| address.host() == name.trim_matches(['[', ']']))
    };
    match Vec::from_iter(seeds.iter().filter(is_named))[..] {
        [seed] => Ok(seed),
        [] => bail!("--servers: {name} is not one of the seeds {}", seeds.join(",")),
        _ => bail!(
            "--servers: {name} needs a port, because several of the seeds {} are there",
            seeds.join(",")
        ),
    }
}

/// Waits until each server has tried to reach the newest mark. `None` if one has already started the new cluster.
async fn catch_up(admin: &Admin, peers: &[String]) -> Result<Option<Vec<SeedReport>>> {
    let Some(first) = reports_of(admin, peers, true).await? else { return Ok(None) };
    let mut notice = Notice::new();
    while let Some(reports) = reports_of(admin, peers, false).await? {
        let is_late = |(now, first): (&SeedReport, &SeedReport)| {
            let has_restarted = now.status.started_ms != first.status.started_ms;
            now.rounds_ended <= if has_restarted { 0 } else { first.rounds_begun } && !now.status.is_promoting
        };
        match reports.iter().zip(&first).position(is_late) {
            Some(late) => notice.pause(&format!("{} to replay the archive", peers[late])).await,
            None => return Ok(Some(reports)),
        }
    }
    Ok(None)
}

async fn reports_of(admin: &Admin, peers: &[String], wakes: bool) -> Result<Option<Vec<SeedReport>>> {
    let answers = seeds::ask_all(admin, peers, wakes).await;
    if answers.iter().any(|answer| matches!(answer, Ok(Seed::Promoted { .. }))) {
        return Ok(None);
    }
    let mut reports = Vec::new();
    for answer in answers {
        if let Seed::Standby(report) = answer.context("start all seeds, or name the others with --servers")? {
            reports.push(*report);
        }
    }
    Ok(Some(reports))
}

/// The newest mark, unless a server has failed to reach it.
fn choose_mark(reports: &[SeedReport]) -> Result<MarkId> {
    let marks = || reports.iter().filter_map(|report| report.status.mark.as_ref());
    let failure = reports.iter().find_map(|report| report.status.failure.as_deref());
    let order = |mark: &&MarkId| (mark.history_ms, mark.at_ms);
    let mark = if failure.is_some() { marks().min_by_key(order) } else { marks().max_by_key(order) };
    let mark =
        mark.with_context(|| format!("the standby has no data: {}", sanitized(failure.unwrap_or_default())))?;
    ensure!(
        marks().all(|other| other.cluster_id == mark.cluster_id),
        "the servers follow different clusters; check their restore-from, and try again"
    );
    Ok(mark.clone())
}

/// Waits until all servers are ready members of the new cluster.
async fn await_cluster(admin: &Admin, peers: &[String]) -> Result<()> {
    let mut notice = Notice::new();
    let mut all_answered = Instant::now();
    loop {
        let answers = seeds::ask_all(admin, peers, false).await;
        let has_started = answers.iter().any(|answer| matches!(answer, Ok(Seed::Promoted { .. })));
        if answers.iter().all(Result::is_ok) {
            all_answered = Instant::now();
        }
        let mut cluster = None;
        let mut late = None;
        let mut state = "is ready";
        for (peer, answer) in peers.iter().zip(answers) {
            if let Some(cluster_id) = locked_cluster(admin, peer, &answer).await {
                cluster = Some(cluster_id);
                state =
                    "has started with the primary's users; use their password for `kvorum cluster status`";
                continue;
            }
            match answer {
                Ok(Seed::Promoted { is_demoted: true, .. }) => {
                    bail!("{peer} was promoted earlier, and is demoted now; promote the other site")
                }
                Ok(Seed::Promoted { cluster_id, is_ready: true, .. }) => cluster = Some(cluster_id),
                Ok(Seed::Standby(report)) if !report.status.is_promoting && !has_started => {
                    let why = report.status.failure.as_deref().unwrap_or("the server has restarted");
                    bail!("the promotion was interrupted at {peer}: {}; repeat the command", sanitized(why));
                }
                Err(error) if all_answered.elapsed() > SILENCE_LIMIT => {
                    return Err(
                        error.context("the promotion is unfinished; start the server, or repeat the command")
                    );
                }
                _ => late = Some(peer),
            }
        }
        match (late, cluster) {
            (Some(peer), _) => notice.pause(&format!("{peer} to start with its replicas")).await,
            (None, cluster) => {
                return print(&format!("promoted: cluster {} {state}\n", cluster.unwrap_or_default()));
            }
        }
    }
}

/// The cluster of a server that has stopped accepting the standby's password, because it now has the primary's users.
async fn locked_cluster(admin: &Admin, peer: &str, answer: &Result<Seed>) -> Option<String> {
    let Some(AdminError::Rejected { .. }) = answer.as_ref().err()?.downcast_ref() else { return None };
    cluster_of(admin, peer).await.ok()?
}

/// Tells the operator once what takes long.
struct Notice(Option<Instant>);

impl Notice {
    fn new() -> Notice {
        Notice(Some(Instant::now() + NOTICE_DELAY))
    }

    async fn pause(&mut self, waits_for: &str) {
        if self.0.take_if(|due| *due <= Instant::now()).is_some() {
            eprintln!("waiting for {waits_for}; its log has the details");
        }
        sleep(POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_without_a_port_names_its_only_seed() {
        let list = |text: &str| Vec::from_iter(text.split(',').map(str::to_owned));
        let choose = |named| chosen_servers(list("a:7198,b:7198,b:7298"), &list(named));
        assert_eq!(choose("a,b:7298").unwrap(), list("a:7198,b:7298"));
        for (named, cause) in [("a,b", "needs a port"), ("a,c", "not one of"), ("a,a:7198", "a majority")] {
            assert!(choose(named).unwrap_err().to_string().contains(cause), "{named}");
        }
    }
}
