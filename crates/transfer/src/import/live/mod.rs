//! Imports from a running Redis, Valkey or Redis Cluster. Each master is one stream, which a thread follows until the cutover.
//!
//! Writes reach the target in one of two ways. They are *replayed* from the replication stream, or the changed keys are *copied*. SCAN
//! always copies. PSYNC replays until the first command that the target cannot run, and copies from then on: a copied key is ahead of the
//! stream, so later commands would be applied to it twice.

mod abandon;
mod batches;
mod changes;
mod compare;
mod cutover;
mod deletions;
mod eviction;
mod fingerprint;
mod identity;
mod info;
mod module_values;
mod psync;
mod scan;
mod sentinels;
mod series;
mod source;
mod spool;
mod successors;
mod threads;
mod touched;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use parking_lot::Mutex;

use super::findings::Findings;
use super::outbound::ExportCheck;
use super::progress::{Phase, Progress};
use super::replay::Replay;
use super::{Args, Compare, Method, Plan};
use crate::destination::marker::Claim;
use crate::destination::route::Router;
use crate::destination::sink::{Delivery, Sink};
use crate::destination::{Target, import_mode};
use crate::error::{Error, Result, SourceError};
use crate::net::access::{Access, Address, Url};
use crate::net::keyspace::Deadlines;
use crate::net::retry::retrying;
use crate::report::{note, say, warn};
pub(super) use abandon::abandon;
use batches::KeySizes;
use changes::Changes;
use compare::{Comparison, Differences};
use cutover::{Cutover, CutoverRequests};
use deletions::DeletionAudit;
use eviction::{EvictionGuard, EvictionWatch};
pub(super) use sentinels::SentinelArgs;
use sentinels::Sentinels;
use series::RuleReader;
use source::Source;
use spool::Spool;
use threads::Threads;

/// What all threads of a live import share.
struct Migration {
    source: Arc<Source>,
    target: Arc<Target>,
    target_deadlines: Deadlines,
    /// The pinned databases of the target that may get writes.
    pinned_databases: BTreeSet<u32>,
    router: Arc<Router>,
    progress: Arc<Progress>,
    deletions: DeletionAudit,
    key_sizes: KeySizes,
    rule_reader: RuleReader,
    eviction_guard: Option<EvictionGuard>,
    /// False with `--once`, which relies on the comparison of all keys.
    needs_notifications: bool,
    skips_unsupported: bool,
    /// Whether this importer or an earlier one has replayed a module command.
    has_replayed_modules: AtomicBool,
    /// The keys that differed after a replay. Copying them first saves the cutover one comparison of all keys.
    diverged_keys: Mutex<Differences>,
    /// Whether the transfer follows notifications, and the check has found probabilistic types, which send none.
    has_unnotified_types: AtomicBool,
    /// The threads that receive replication streams or notifications.
    receivers: Arc<Threads>,
}

/// The way in which the streams of all masters arrive.
enum Feed {
    Psync(Spool, Vec<psync::Stream>),
    Scan(Vec<Arc<Changes>>),
}

pub(super) fn import(url: &Url, args: &Args) -> Result<()> {
    if args.replace {
        return Err(SourceError::ReplaceNeedsRdb.into());
    }
    let access = args.source_credentials.load(url)?;
    let plan = Plan::new(args)?;
    let sentinels = Sentinels::discover(url, &access, &args.sentinel)?;
    run(std::slice::from_ref(&url.address), access, sentinels, plan)?;
    if !args.dry_run {
        say("The cutover is done. Start the writers on Kvorum.");
    }
    Ok(())
}

/// Checks the source, copies it, and follows it until the cutover.
pub(super) fn run(
    seeds: &[Address],
    access: Access,
    sentinels: Option<Sentinels>,
    plan: Plan<'_>,
) -> Result<()> {
    let args = plan.args;
    let requests = CutoverRequests::listen(!args.live.once && !args.dry_run)?;
    let source = Source::discover(seeds, access, sentinels, args.live.accept_failover)?;
    retrying(|| source.check_apart_from(&plan.target))?;
    retrying(|| source.check_complete())?;
    let evictions = EvictionWatch::start(&source, &plan)?;
    let outcome = transfer(source, plan, &requests);
    // Asking an unreachable server again would only delay the error.
    if !outcome.as_ref().is_err_and(Error::has_lost_server) {
        evictions.report();
    }
    outcome
}

fn transfer(source: Arc<Source>, plan: Plan<'_>, requests: &CutoverRequests) -> Result<()> {
    let args = plan.args;
    let target_deadlines = plan.target.leader(0).run(Deadlines::of)?;
    let migration = Arc::new(Migration {
        target: Arc::clone(&plan.target),
        target_deadlines,
        pinned_databases: pinned_databases(&source, &plan.router)?,
        router: Arc::clone(&plan.router),
        progress: Progress::start(source.masters(), Phase::Receiving),
        deletions: DeletionAudit::new(&source, &plan.target, &plan.router, target_deadlines),
        key_sizes: KeySizes::default(),
        rule_reader: RuleReader::new(retrying(|| source.info(0))?.is_kvorum(), &plan.router),
        eviction_guard: EvictionGuard::of(&plan),
        needs_notifications: !args.live.once,
        skips_unsupported: args.skip_unsupported,
        has_replayed_modules: AtomicBool::new(false),
        diverged_keys: Mutex::default(),
        has_unnotified_types: AtomicBool::new(false),
        receivers: Arc::default(),
        source,
    });
    let (mut feed, name) = migration.open(&plan)?;
    let is_scan = matches!(feed, Feed::Scan(_));
    let check_reads = |findings: &Findings| {
        if args.live.compare == Some(Compare::None) && !is_scan {
            return Ok(());
        }
        // The source may have no key of a type that cannot be read.
        let reads = retrying(|| Comparison::new(&migration, &[])?.check_permissions(is_scan, findings));
        args.report_risk(reads, "the comparison at the cutover may fail")
    };
    check_reads(&Findings::default())?;

    migration.progress.enter(Phase::Checking);
    let mut findings = retrying(|| migration.check(&feed, plan.begin_check()?))?;
    if findings.has_series || !findings.module_values.is_empty() {
        check_reads(&findings)?;
    }
    findings.require_skippable_live()?;
    if let Some(guard) = &migration.eviction_guard {
        guard.add_headroom(&mut findings.footprint);
    }
    if !plan.approve(&mut findings, &name)? {
        return migration.receivers.stop();
    }
    if is_scan && findings.module_values.has_probabilistic() {
        migration.has_unnotified_types.store(true, Relaxed);
        if !args.live.once {
            note(
                "Probabilistic types send no keyspace notifications, so their changes are copied at the cutover.",
            );
        }
    }
    if let Feed::Psync(spool, _) = &feed {
        spool.keep()?;
        if findings.lost_rules.active().next().is_some() {
            note(
                "Copying changed keys instead of replaying commands, because the target lacks some compaction rules.",
            );
            spool.end_replay()?;
        }
    }
    let claim = plan.inspection.claim(&name, migration.source.masters(), &migration.pinned_databases)?;

    migration.progress.enter(Phase::Copying);
    migration.follow(&mut feed, claim, args, requests).map_err(|error| Error::Unfinished(error.into()))?;
    if let Feed::Psync(spool, _) = feed {
        spool.discard();
    }
    Ok(())
}

fn pinned_databases(source: &Source, router: &Router) -> Result<BTreeSet<u32>> {
    if !router.has_pinned_databases() {
        return Ok(BTreeSet::new());
    }
    let has_databases = retrying(|| source.has_databases())?;
    let is_written = |db: &u32| router.selection().source_db(*db).is_some_and(|db| db == 0 || has_databases);
    Ok(router.databases().skip(1).filter(is_written).collect())
}

impl Migration {
    /// Begins to receive the source's writes. Also returns the name by which the target knows this source.
    /// The name is stored in the target's markers, so its wording must not change.
    fn open(self: &Arc<Self>, plan: &Plan<'_>) -> Result<(Feed, String)> {
        let scanned = format!("{} by SCAN", self.source.name());
        let method = match (plan.args.live.method, plan.inspection.unfinished()) {
            (Method::Auto, Some(name)) if name == scanned => Method::Scan,
            (Method::Auto, Some(_)) => Method::Psync,
            (method, _) => method,
        };
        if method != Method::Scan {
            match self.open_psync(plan) {
                Err(error) if method == Method::Auto && error.rules_out_psync() => {
                    note(format_args!("Cannot replicate the source ({error}); falling back to SCAN."));
                }
                outcome => return outcome,
            }
        }
        plan.inspection.admit(&scanned)?;
        let changes = (0..self.source.masters()).map(|master| retrying(|| Changes::listen(self, master)));
        Ok((Feed::Scan(changes.collect::<Result<_>>()?), scanned))
    }

    fn open_psync(self: &Arc<Self>, plan: &Plan<'_>) -> Result<(Feed, String)> {
        if self.source.check()?.iter().any(|info| info.offset().is_none()) {
            return Err(SourceError::OffsetHidden.into());
        }
        let is_new = plan.inspection.unfinished().is_none();
        let mut dir = plan.args.live.spool.clone();
        if plan.args.dry_run && is_new && dir.exists() {
            // A dry run tests the same volume, but leaves the files of an unfinished import alone.
            dir.push("dry-run");
        }
        let mut spool = Spool::open(&dir)?;
        let named = |spool: &Spool| format!("{} by PSYNC, spool {}", self.source.layout(), spool.id());
        plan.inspection.admit(&named(&spool))?;
        if is_new {
            spool.renew(plan.args.flush)?;
        }
        let name = named(&spool);
        let streams = psync::open(self, &spool)?;
        Ok((Feed::Psync(spool, streams), name))
    }

    fn check(&self, feed: &Feed, mut findings: Findings) -> Result<Findings> {
        if let Some(version) = self.router.redis_version {
            return scan::check_export(self, ExportCheck::new(&self.router, version, findings));
        }
        for (master, gauge) in self.progress.gauges.iter().enumerate() {
            match feed {
                Feed::Psync(_, streams) => streams[master].check(&self.router, gauge, &mut findings)?,
                Feed::Scan(_) => scan::check(self, master, &mut findings)?,
            }
        }
        Ok(findings)
    }

    /// Writes to the target until the cutover has succeeded, and then releases it.
    fn follow(
        self: &Arc<Self>,
        feed: &mut Feed,
        mut claim: Arc<Claim>,
        args: &Args,
        requests: &CutoverRequests,
    ) -> Result<()> {
        let is_import = self.router.redis_version.is_none();
        let _heartbeat = is_import
            .then(|| import_mode::enter_if_allowed(&self.target, self.router.selection()))
            .transpose()?;
        loop {
            let writers = Arc::new(Threads::default());
            let changes = self.start_writers(feed, &claim, &writers)?;
            let cutover = Cutover { migration: self, writers: &writers, changes: &changes, args };
            match (cutover.guide(requests), &mut *feed) {
                (Err(error @ Error::Source(SourceError::Diverged(_))), Feed::Psync(spool, streams)) => {
                    warn(format_args!("{error}; copying all keys again"));
                    spool.end_replay()?;
                    claim = claim.renew()?;
                    _ = writers.stop();
                    spool.clear_parts()?;
                    *streams = retrying(|| psync::open(self, spool))?;
                }
                (Err(error), Feed::Psync(spool, _)) if changes.is_empty() && error.is_replay_failure() => {
                    warn(format_args!(
                        "{error}; copying changed keys from now on instead of replaying commands"
                    ));
                    spool.end_replay()?;
                    claim = claim.renew()?;
                    // The new claim makes the remaining writers fail.
                    _ = writers.stop();
                }
                (outcome, _) => {
                    outcome?;
                    writers.stop()?;
                    self.receivers.stop()?;
                    return claim.release();
                }
            }
        }
    }

    /// Returns the changed keys of each master, or nothing if commands are replayed.
    fn start_writers(
        self: &Arc<Self>,
        feed: &Feed,
        claim: &Arc<Claim>,
        writers: &Arc<Threads>,
    ) -> Result<Vec<Arc<Changes>>> {
        let mut all = Vec::new();
        let delivery = if self.router.has_hidden_shards { Delivery::Leased } else { Delivery::ExactlyOnce };
        for (master, gauge) in self.progress.gauges.iter().enumerate() {
            let sink = Sink::open(claim, master, delivery)?;
            let replay = Replay::new(sink, &self.router, gauge, self.skips_unsupported);
            let changes = match feed {
                Feed::Psync(spool, streams) if spool.is_replayed() => {
                    streams[master].start_replay(replay, writers);
                    continue;
                }
                Feed::Psync(_, streams) => streams[master].track_changes(writers)?,
                Feed::Scan(changes) => Arc::clone(&changes[master]),
            };
            scan::follow(self, master, &changes, claim, replay, writers)?;
            all.push(changes);
        }
        Ok(all)
    }

    /// Whether the target gets the selected keys of this source database.
    fn takes_database(&self, db: u32) -> bool {
        self.router.selection().target_db(db).is_some() && self.router.refuses_database(db).is_none()
    }
}
