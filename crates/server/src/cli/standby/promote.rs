//! `kvorum standby promote`: has the seeds stage their replicas, records the decision, and waits until they have followed it.
//!
//! Contract: everything that can fail for lack of disk, memory or consent precedes the decision.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use futures::future::join_all;
use kvorum_backup::{Claim, ClaimStep, RecoveryTarget, Role, SiteClient, SiteError};
use kvorum_node::{AdminError, MarkId, Promotion};
use tokio::time::{Instant, sleep, timeout};

use super::participants::{self, Participant};
use super::seeds;
use crate::cli::access::Admin;
use crate::cli::cluster::cluster_of;
use crate::cli::output::print;
use crate::cli::sites::{is_indefinite, waiting_for, with_outcome, with_way_out};
use crate::cli::terminal::sanitized;

const POLL: Duration = Duration::from_millis(50);
/// How long a server may be silent while it restarts with its replicas.
const SILENCE_LIMIT: Duration = Duration::from_secs(120);
/// The same once the other seeds have started the cluster.
const STRAGGLER_LIMIT: Duration = Duration::from_secs(10);
/// How long the command waits for a store that is said to be down, or for the effect of a request whose reply was lost.
const SHORT_WAIT: Duration = Duration::from_secs(5);
const NO_CHANGES: &str = "no changes made";

/// Arguments of `kvorum standby promote`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The peer address of a standby server, or a comma-separated list to try in order
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7198")]
    pub(super) server: String,
    /// Rehearse: write the replicas and delete them again. It needs no demotion, and does not affect the primary
    #[arg(long, conflicts_with = "without_archive")]
    dry_run: bool,
    /// Promote although the primary was not demoted, and may have later writes or still be running
    #[arg(long)]
    accept_data_loss: bool,
    /// Promote although the backup location is down. Nothing then keeps another site from accepting writes too
    #[arg(long, requires = "accept_data_loss")]
    without_archive: bool,
    /// Promote only these seeds, which must be a majority; the others join when they return [default: all]
    #[arg(long, value_name = "HOST[:PEERPORT],…", value_delimiter = ',')]
    servers: Vec<String>,
}

/// One run of the command.
struct Promoter<'a> {
    admin: &'a Admin,
    args: &'a Args,
    /// The addresses of the seeds that take part.
    peers: Vec<String>,
}

pub(super) async fn run(admin: &Admin, peer: &str, args: &Args) -> Result<()> {
    let peers = match seeds::ask(admin, peer, false).await? {
        Role::Standby(report) => {
            participants::chosen_servers(seeds::addresses(peer, &report), &args.servers)?
        }
        _ => vec![peer.to_owned()],
    };
    with_way_out(admin, peer, Promoter { admin, args, peers }.run().await).await
}

impl Promoter<'_> {
    async fn run(mut self) -> Result<()> {
        let asked = self.peers.clone();
        match self.prepare().await {
            Ok(Some(claim)) if self.args.dry_run => {
                self.discard(&asked).await;
                return print(&format!(
                    "dry run: the standby could be promoted, and has deleted these replicas again; {NO_CHANGES}\n{}",
                    consent_note(&claim)
                ));
            }
            Ok(Some(claim)) if self.args.without_archive => {
                self.start_without_archive(claim.promotion).await?
            }
            Ok(Some(claim)) => self.decide(claim).await?,
            Ok(None) if self.args.dry_run => bail!("the standby is already promoted"),
            Ok(None) => print("Continuing an earlier promotion.\n")?,
            Err(error) => {
                self.discard(&asked).await;
                return Err(error.context(NO_CHANGES));
            }
        }
        // The seeds would also find the decision by themselves, within a second.
        seeds::ask_all(self.admin, &self.peers, true).await;
        self.waiting_for("the seeds to start; their logs have the details", self.await_cluster()).await
    }

    /// Stages the replicas on all seeds. `None` if their promotion is already recorded.
    async fn prepare(&mut self) -> Result<Option<Claim>> {
        let catching_up = self.waiting_for("the seeds to replay the archive", self.catch_up());
        if !self.args.without_archive {
            catching_up.await?;
        } else if let Ok(outcome) = timeout(SHORT_WAIT, catching_up).await {
            outcome?;
        }
        let Some(mut seeds) = self.reports(false).await? else { return Ok(None) };
        participants::check_agreement(&seeds)?;
        let mark = match self.args.without_archive {
            true => participants::keep_majority(&mut seeds)?,
            false => participants::newest_mark(&seeds)?,
        };
        self.peers = seeds.iter().map(|seed| seed.address.clone()).collect();
        print(&describe(&seeds, &mark))?;
        let promotion = participants::promotion(&seeds, mark)?;
        let mut claim = Claim { promotion, accepts_data_loss: self.args.accept_data_loss };
        if !self.args.without_archive {
            let ClaimStep::Decide { mark, .. } = self.check(&mut claim).await? else { return Ok(None) };
            if mark != claim.promotion.mark {
                let time = RecoveryTarget::Time(mark.at_ms);
                print(&format!("Continuing an earlier promotion, with the data as of {time}.\n"))?;
                claim.promotion.mark = mark;
            }
        }
        let successor =
            self.waiting_for("the seeds to write their replicas", self.stage(&claim.promotion)).await?;
        print(&format!("The seeds have written the replicas of cluster {}.\n", sanitized(&successor)))?;
        claim.promotion.successor = Some(successor);
        let obstacle = seeds.iter().find_map(|seed| seed.report.status.obstacles.first());
        if let Some(why) = obstacle.filter(|_| self.args.dry_run) {
            bail!("the promotion could still fail: {}", sanitized(why));
        }
        Ok(Some(claim))
    }

    /// Waits until each server has tried to reach the newest mark, or until one is promoted.
    async fn catch_up(&self) -> Result<()> {
        let Some(first) = self.reports(true).await? else { return Ok(()) };
        while let Some(seeds) = self.reports(false).await? {
            let is_late = |(now, first): (&Participant, &Participant)| {
                let has_restarted = now.report.status.started_ms != first.report.status.started_ms;
                now.report.rounds_ended <= if has_restarted { 0 } else { first.report.rounds_begun }
            };
            if !seeds.iter().zip(&first).any(is_late) {
                break;
            }
            sleep(POLL).await;
        }
        Ok(())
    }

    /// `None` if one of the seeds is promoted.
    async fn reports(&self, wakes: bool) -> Result<Option<Vec<Participant>>> {
        let answers = seeds::ask_all(self.admin, &self.peers, wakes).await;
        if answers.iter().flatten().any(is_promoted) {
            return Ok(None);
        }
        let mut seeds = Vec::new();
        for (address, answer) in self.peers.iter().zip(answers) {
            if let Role::Standby(report) =
                answer.context("start all seeds, or name the others with --servers")?
            {
                seeds.push(Participant { address: address.clone(), report: *report });
            }
        }
        Ok(Some(seeds))
    }

    /// Asks what the decision would be. A dry run gives itself the consent that it lacks.
    async fn check(&self, claim: &mut Claim) -> Result<ClaimStep> {
        loop {
            let checking = async {
                SiteClient(&mut self.admin.connect(&self.peers[0]).await?).check_claim(claim.clone()).await
            };
            let error = match self.waiting_for("the log archive", checking).await {
                Ok(step) => return Ok(step),
                Err(error) => error,
            };
            match error.downcast_ref() {
                Some(SiteError::MayLoseWrites) if self.args.dry_run && !claim.accepts_data_loss => {
                    claim.accepts_data_loss = true;
                }
                Some(SiteError::MayLoseWrites) => bail!(
                    "{error}. A silent archive does not prove that the primary is down. Run `kvorum cluster demote` on \
                     the primary, or stop the primary and add --accept-data-loss"
                ),
                _ => return Err(error),
            }
        }
    }

    /// Returns the ID of the cluster that all seeds have staged.
    async fn stage(&self, promotion: &Promotion) -> Result<String> {
        let stage = async |peer: &String| {
            let staged =
                async { SiteClient(&mut self.admin.connect(peer).await?).prepare(promotion.clone()).await };
            staged.await.with_context(|| format!("{peer} cannot write its replicas"))
        };
        let mut ids = join_all(self.peers.iter().map(stage)).await.into_iter().collect::<Result<Vec<_>>>()?;
        ids.dedup();
        ensure!(
            ids.len() == 1,
            "the seeds have staged different clusters; they need the same version and settings"
        );
        Ok(ids.remove(0))
    }

    /// A seed that misses this deletes its replicas after ten minutes.
    async fn discard(&self, peers: &[String]) {
        let discard = async |peer: &String| SiteClient(&mut self.admin.connect(peer).await?).discard().await;
        let _ = timeout(SHORT_WAIT, join_all(peers.iter().map(discard))).await;
    }

    async fn decide(&self, claim: Claim) -> Result<()> {
        let deciding =
            async { SiteClient(&mut self.admin.connect(&self.peers[0]).await?).decide(claim).await };
        match self.waiting_for("the log archive", deciding).await {
            Ok(_) => {}
            // The server may have found the decision, and restarted, before it has replied.
            Err(error) if is_indefinite(&error) && self.becomes_promoted().await => {}
            Err(error) => {
                if !is_indefinite(&error) {
                    self.discard(&self.peers).await;
                }
                return Err(with_outcome(error));
            }
        }
        print(
            "The promotion is recorded. The seeds now start by themselves, even if this command is interrupted.\n",
        )
    }

    /// The other seeds follow the first one that starts.
    async fn start_without_archive(&self, promotion: Promotion) -> Result<()> {
        let start = async |peer: &String| {
            SiteClient(&mut self.admin.connect(peer).await?).start_without_archive(promotion.clone()).await
        };
        let outcomes = join_all(self.peers.iter().map(start)).await;
        let has_started = outcomes.iter().any(Result::is_ok);
        let error = outcomes.into_iter().filter_map(Result::err).max_by_key(is_indefinite);
        match error {
            Some(error) if !has_started && !(is_indefinite(&error) && self.becomes_promoted().await) => {
                Err(with_outcome(error))
            }
            _ => {
                print("The seeds are starting. They record the promotion when the backup location returns.\n")
            }
        }
    }

    async fn becomes_promoted(&self) -> bool {
        let deadline = Instant::now() + SHORT_WAIT;
        while Instant::now() < deadline {
            for (peer, answer) in self.peers.iter().zip(seeds::ask_all(self.admin, &self.peers, false).await)
            {
                if answer.as_ref().is_ok_and(is_promoted)
                    || locked_cluster(self.admin, peer, &answer).await.is_some()
                {
                    return true;
                }
            }
            sleep(POLL).await;
        }
        false
    }

    /// Waits until all servers are ready members of the new cluster.
    async fn await_cluster(&self) -> Result<()> {
        const UNFINISHED: &str =
            "the promotion is recorded but unfinished, and continues by itself after a repair";
        let mut all_answered = Instant::now();
        loop {
            let answers = seeds::ask_all(self.admin, &self.peers, false).await;
            if answers.iter().all(Result::is_ok) {
                all_answered = Instant::now();
            }
            let mut cluster = None;
            let mut is_late = false;
            let mut silent = Vec::new();
            let mut state = "is ready";
            for (peer, answer) in self.peers.iter().zip(answers) {
                if let Some(cluster_id) = locked_cluster(self.admin, peer, &answer).await {
                    cluster = Some(cluster_id);
                    state = "has started with the primary's users; use their password for `kvorum cluster status`";
                    continue;
                }
                match answer {
                    Ok(Role::Promoted { is_demoted: true, .. }) => {
                        bail!("{peer} was promoted earlier, and is demoted now; promote the other site")
                    }
                    Ok(Role::Promoted { cluster_id, is_ready: true, .. }) => cluster = Some(cluster_id),
                    Ok(Role::Standby(report)) => match &report.status.start_failure {
                        Some(why) => return Err(anyhow!("{peer}: {}", sanitized(why)).context(UNFINISHED)),
                        None => is_late = true,
                    },
                    Err(error) if all_answered.elapsed() > SILENCE_LIMIT => {
                        return Err(error.context(UNFINISHED));
                    }
                    Err(_) => silent.push(peer),
                    Ok(_) => is_late = true,
                }
            }
            let is_settled = silent.is_empty() || all_answered.elapsed() > STRAGGLER_LIMIT;
            if !is_late && is_settled && silent.len() * 2 < self.peers.len() {
                for peer in silent {
                    print(&format!(
                        "Warning: {peer} does not answer. It joins the cluster when it runs again.\n"
                    ))?;
                }
                return print(&format!("promoted: cluster {} {state}\n", cluster.unwrap_or_default()));
            }
            sleep(POLL).await;
        }
    }

    async fn waiting_for<T>(&self, what: &str, step: impl Future<Output = T>) -> T {
        waiting_for(what, self.admin, &self.peers[0], step).await
    }
}

/// Whether a seed has a cluster, or is about to start one.
fn is_promoted(role: &Role) -> bool {
    match role {
        Role::Standby(report) => report.is_chosen,
        Role::Promoted { .. } | Role::Other => true,
    }
}

/// What the promotion would have, and what it would leave out.
fn describe(seeds: &[Participant], mark: &MarkId) -> String {
    let at_mark =
        seeds.iter().map(|seed| &seed.report).filter(|report| report.status.mark.as_ref() == Some(mark));
    let age_s = at_mark.map(|report| report.status.lag_ms(report.now_ms)).max().unwrap_or(0) as f64 / 1000.0;
    let mut lines = vec![format!(
        "The standby has cluster {} as of {}, {age_s:.1} s ago.",
        mark.cluster_id,
        RecoveryTarget::Time(mark.at_ms)
    )];
    for Participant { address, report } in seeds {
        let status = &report.status;
        lines.extend(
            status.failure.iter().map(|why| format!("The archive may have later writes. {address}: {why}")),
        );
        lines.extend(status.missing.iter().map(|object| {
            format!("The later writes in the archive are left out. {address}: {object} is missing")
        }));
        lines.extend(status.obstacles.iter().map(|why| format!("Warning: {address}: {why}")));
    }
    if seeds.iter().any(|seed| !seed.report.archives_log) {
        lines.push(
            "Warning: without backup-to and backup-log, the new cluster cannot have a standby itself."
                .to_owned(),
        );
    }
    lines.iter().map(|line| format!("{}\n", sanitized(line))).collect()
}

/// What a real promotion would need beyond a dry run.
fn consent_note(claim: &Claim) -> &'static str {
    if claim.accepts_data_loss {
        "A real promotion needs `kvorum cluster demote` first, or --accept-data-loss.\n"
    } else {
        ""
    }
}

/// The cluster of a server that has stopped accepting the standby's password, because it now has the primary's users.
async fn locked_cluster(admin: &Admin, peer: &str, answer: &Result<Role>) -> Option<String> {
    let Some(AdminError::Rejected { .. }) = answer.as_ref().err()?.downcast_ref() else { return None };
    cluster_of(admin, peer).await.ok()?
}
