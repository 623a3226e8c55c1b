//! Restores keys from a Kvorum backup into a cluster that keeps serving its clients.
//!
//! Contract: nothing is written before the whole backup has been verified and the target's memory checked. Each key is written atomically
//! and at most once; the import as a whole is not atomic. Unlike other imports, this one does not claim the shards, so slots migrate
//! as usual. It enables `import-mode` only to fill an empty target to its memory limit.

mod libraries;
mod mapping;
mod rules;
mod survey;
mod ticket;
mod writer;

use std::path::{Path, PathBuf};
use std::time::Instant;

use kvorum_backup::{Backup, BackupSelector, RecoveryTarget, Store, VisitError};

use super::Args;
use super::capacity::{Capacity, Fit, Merge};
use super::progress::{Gauge, Phase, Progress};
use crate::destination::marker::{Existing, Inspection};
use crate::destination::route::Router;
use crate::destination::slot_client::{KeyedCommand, SlotClient};
use crate::destination::{Target, import_mode};
use crate::error::{Error, Result, SourceError};
use crate::net::connection::integer;
use crate::net::keyspace;
use crate::report::{counted, quoted, say, warn};
use crate::selection::Selection;
use mapping::KeyMapping;
use rules::BrokenRules;
use survey::{FileSurvey, Survey};
use ticket::Outcomes;
use writer::KeyWriter;

#[derive(Debug, Default, clap::Args)]
#[command(next_help_heading = "Import from a Kvorum backup")]
pub(super) struct BackupSourceArgs {
    /// Take the data as of this time from the log archive, for example 2026-12-30T12:21:00Z or latest
    #[arg(long, value_name = "TIME")]
    at: Option<RecoveryTarget>,
    /// Cluster ID, or its beginning, if the location holds backups of several clusters
    #[arg(long, value_name = "ID")]
    cluster: Option<String>,
    /// Directory for the temporary backup that --at builds [default: TMPDIR, or KVORUM_DIR if that is not writable]
    #[arg(long, value_name = "DIR")]
    work_dir: Option<PathBuf>,
    /// Give keys and hash fields the remaining TTL that they had in the backup, instead of skipping expired ones
    #[arg(long)]
    shift_ttls: bool,
    /// Restore time series even if their compaction rules cannot be restored
    #[arg(long)]
    drop_rules: bool,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum BackupImportError {
    #[error("{0}")]
    Unreadable(String),
    #[error(
        "--at, --cluster, --work-dir, --shift-ttls and --drop-rules require a single --from that holds Kvorum backups"
    )]
    NotABackup,
    #[error(
        "the backup has no matching keys; to choose one from before the deletion, see kvorum restore --list"
    )]
    NothingSelected,
    #[error("the target has an unfinished import; complete it, or give it up with kvorum import --abandon")]
    OtherImport,
    #[error(
        "the backup has several versions of library {0} for one shard of the target; use --match '*' to restore \
         the keys without functions"
    )]
    LibraryConflict(String),
    #[error(
        "cannot restore {0}\nNothing was written. Use --drop-rules to restore the series without these rules"
    )]
    ImpossibleRules(BrokenRules),
    #[error(
        "the keys were restored, but not {0}\nRecreate each rule with TS.CREATERULE, or restore both of its keys \
         with --replace"
    )]
    InactiveRules(BrokenRules),
    #[error("cannot restore key {}: {reason}", quoted(key))]
    Rejected { key: Vec<u8>, reason: String },
    #[error("the target evicted {} during the import, which may include restored ones", counted(*.0, "key"))]
    Evicted(u64),
    #[error("{0}\nSome keys may have been restored; rerun the command to restore the rest")]
    Incomplete(Box<Error>),
}

impl From<VisitError<Error>> for Error {
    fn from(error: VisitError<Error>) -> Error {
        match error {
            VisitError::Unreadable(cause) => unreadable(cause),
            VisitError::Visitor(error) => error,
        }
    }
}

fn unreadable(cause: impl std::fmt::Display) -> Error {
    BackupImportError::Unreadable(format!("{cause:#}")).into()
}

/// The source, if it is a backup or a location with backups.
pub(super) fn location(args: &Args) -> Result<Option<&str>> {
    let mut probe = Ok(false);
    if let [source] = &args.from[..]
        && (kvorum_backup::is_object_url(&source.0) || Path::new(&source.0).is_dir())
    {
        probe = Store::open(&source.0).and_then(|store| kvorum_backup::holds_backups(&store));
    }
    match (probe, &args.backup) {
        (Ok(true), _) => Ok(Some(&args.from[0].0)),
        // Credentials for one RDB object may not allow a listing. Reading the source as files reports any real fault.
        (
            _,
            BackupSourceArgs {
                at: None,
                cluster: None,
                work_dir: None,
                shift_ttls: false,
                drop_rules: false,
            },
        ) => Ok(None),
        (Ok(false), _) => Err(BackupImportError::NotABackup.into()),
        (Err(cause), _) => Err(unreadable(cause)),
    }
}

pub(super) fn import(location: &str, args: &Args) -> Result<()> {
    let started = Instant::now();
    let selection = args.selection.load(args.flush)?;
    let target = Target::discover(&args.to, args.credentials.load()?)?;
    if !args.flush
        && Inspection::of(&target, Existing::Replace, &Selection::default())?.unfinished().is_some()
    {
        return Err(BackupImportError::OtherImport.into());
    }
    let router = Router::of(&target)?.with_selection(selection);
    let BackupSourceArgs { at, cluster, work_dir, .. } = &args.backup;
    // An import usually undoes deletions, which the end of the archive would repeat.
    let selector = BackupSelector {
        cluster: cluster.clone(),
        at: *at,
        prefers_archive: false,
        work_dir: work_dir.clone(),
    };
    let selected = selector.select(location).map_err(unreadable)?;
    say(selected.describe().trim_end());

    let progress = Progress::start(1, Phase::Checking);
    let backup = selected.backup();
    let mut import = BackupImport {
        args,
        backup: &backup,
        router: &router,
        client: SlotClient::new(&target),
        gauge: &progress.gauges[0],
    };
    let survey = import.check()?;
    if survey.has_ttls {
        target.check_clock()?;
    }
    let capacity = import.capacity()?;
    let fit = import.check_memory(&survey, &capacity)?;
    let libraries = survey.libraries.check(&mut import.client, replaces_libraries(args))?;
    if args.dry_run {
        let expected = survey.expected();
        say(format_args!(
            "Would restore {} and {}.",
            counted(expected.written, "key"),
            counted(libraries, "library")
        ));
        import.report_skipped(expected);
        say("Dry run succeeded. Nothing was written.");
        return Ok(());
    }

    progress.enter(Phase::Copying);
    let outcomes = import.write(&survey, fit, &capacity).map_err(|error| {
        if fit == Fit::Tight {
            import_mode::end(import.client.target()).unwrap_or_else(warn);
        }
        BackupImportError::Incomplete(error.into())
    })?;
    let keys = counted(outcomes.written, "key");
    say(format_args!(
        "Restored {keys} and {} in {:.1} s.",
        counted(libraries, "library"),
        started.elapsed().as_secs_f64()
    ));
    import.report_skipped(outcomes);
    let evictions = import.check_evictions(&capacity);
    import_mode::end(import.client.target())?;
    evictions?;
    let inactive = survey.rules.find_inactive(&mut import.client)?;
    import.admit_broken(inactive, BackupImportError::InactiveRules)
}

struct BackupImport<'a> {
    args: &'a Args,
    backup: &'a Backup<'a>,
    router: &'a Router,
    client: SlotClient,
    gauge: &'a Gauge,
}

impl<'a> BackupImport<'a> {
    fn check(&mut self) -> Result<Survey<'a>> {
        let mapping = self.mapping()?;
        let mut survey = Survey::of(self.backup, &mapping, &mut self.client, self.args, self.gauge)?;
        let wants_only_libraries = !self.router.selection().is_everything() && survey.findings.libraries > 0;
        if survey.findings.keys == 0 && !wants_only_libraries {
            return Err(BackupImportError::NothingSelected.into());
        }
        if !survey.findings.is_clean() {
            survey.findings.footprint = survey.footprint(&self.client.target().slots);
            say(&survey.findings);
            if !self.args.skip_unsupported {
                return Err(SourceError::CheckFailed.into());
            }
        }
        let impossible = survey.rules.remove_impossible(&mut self.client)?;
        self.admit_broken(impossible, BackupImportError::ImpossibleRules)?;
        Ok(survey)
    }

    fn write(&mut self, survey: &Survey<'_>, fit: Fit, capacity: &Capacity) -> Result<Outcomes> {
        // Libraries go first, so that a rejected one costs no keys. A full target has to be flushed for them.
        let loaded = survey.libraries.load(&mut self.client, replaces_libraries(self.args));
        match loaded {
            Ok(()) if self.args.flush => ticket::flush_all(&mut self.client)?,
            Err(error) if self.args.flush && error.is_out_of_memory() => {
                ticket::flush_all(&mut self.client)?;
                survey.libraries.load(&mut self.client, true)?;
            }
            loaded => loaded?,
        }
        let _heartbeat = (fit == Fit::Tight)
            .then(|| import_mode::enter(self.client.target(), self.router.selection()))
            .transpose()?;
        let mapping = self.mapping()?;
        let mut writer = KeyWriter::new(&mut self.client, &survey.rules, self.args.replace);
        if capacity.evicts && self.args.ignore_memory {
            writer.expect_evictions();
        }
        let (needed, unneeded): (Vec<&FileSurvey<'_>>, Vec<_>) =
            survey.files.iter().partition(|found| found.expected.written > 0);
        self.gauge.done.set(0);
        self.gauge.total.set(needed.iter().map(|found| found.file.keys).sum());
        // A source that gets a sample while its destination is missing forgets the rule, so sources go last.
        for is_source_pass in [false, true] {
            for found in needed.iter().filter(|found| found.has_rule_sources || !is_source_pass) {
                self.backup.visit(found.file, |key| {
                    if key.rule_destinations().next().is_some() != is_source_pass {
                        return Ok(());
                    }
                    self.gauge.done.add(1);
                    self.gauge.keys.set(writer.outcomes.written);
                    match mapping.target_db(key).filter(|_| mapping.refusal(key).is_none()) {
                        Some(db) => mapping.with_target_key(key, |key| writer.write(db, key)),
                        None => Ok(()),
                    }
                })?;
            }
            writer.send_batch()?;
        }
        let mut outcomes = writer.outcomes;
        for found in unneeded {
            outcomes += found.expected;
        }
        Ok(outcomes)
    }

    fn mapping(&mut self) -> Result<KeyMapping<'a>> {
        let now_ms = target_time_ms(&mut self.client, 0, b"")?;
        let age_ms = now_ms.saturating_sub(self.backup.manifest.at_ms);
        Ok(KeyMapping {
            router: self.router,
            now_ms,
            ttl_shift_ms: if self.args.backup.shift_ttls { age_ms } else { 0 },
        })
    }

    fn capacity(&mut self) -> Result<Capacity> {
        Ok(Capacity::read(self.client.current_target()?)?.allowing_full_cache())
    }

    fn check_memory(&mut self, survey: &Survey<'_>, capacity: &Capacity) -> Result<Fit> {
        let merge =
            if self.args.flush || is_empty(&mut self.client)? { Merge::Exclusive } else { Merge::Add };
        let footprint = survey.footprint(&self.client.target().slots);
        if !self.args.ignore_memory && survey.expected().written > 0 {
            capacity.check_disks(&footprint, merge, self.args)?;
        }
        match capacity.check(&footprint, merge) {
            Err(_) if self.args.ignore_memory || survey.expected().written == 0 => Ok(Fit::Loose),
            fit => Ok(fit?),
        }
    }

    /// Other clients may have used up the memory that was free `before` the import.
    fn check_evictions(&mut self, before: &Capacity) -> Result<()> {
        if !before.evicts {
            return Ok(());
        }
        match self.capacity()?.evicted_keys.saturating_sub(before.evicted_keys) {
            0 => {}
            evicted if self.args.ignore_memory => warn(BackupImportError::Evicted(evicted)),
            evicted => return Err(BackupImportError::Evicted(evicted).into()),
        }
        Ok(())
    }

    fn admit_broken(&self, rules: BrokenRules, error: fn(BrokenRules) -> BackupImportError) -> Result<()> {
        if rules.is_empty() {
            return Ok(());
        }
        if !self.args.backup.drop_rules {
            return Err(error(rules).into());
        }
        warn(format_args!("dropping {rules}"));
        Ok(())
    }

    fn report_skipped(&self, outcomes: Outcomes) {
        if outcomes.kept > 0 {
            say(format_args!(
                "Skipped {}; use --replace to overwrite.",
                counted(outcomes.kept, "existing key")
            ));
        }
        if outcomes.expired > 0 {
            let hint = if self.args.backup.shift_ttls { "" } else { "; use --shift-ttls to restore" };
            say(format_args!("Skipped {}{hint}.", counted(outcomes.expired, "expired key")));
        }
    }
}

fn is_empty(client: &mut SlotClient) -> Result<bool> {
    let mut is_empty = true;
    client.on_every_shard(|connection, _, _| {
        is_empty &= keyspace::sizes(connection)?.values().all(|keys| *keys == 0);
        Ok(())
    })?;
    Ok(is_empty)
}

fn replaces_libraries(args: &Args) -> bool {
    args.replace || args.flush
}

/// The time on the shard of a key, in milliseconds since the Unix epoch.
fn target_time_ms(client: &mut SlotClient, db: u32, key: &[u8]) -> Result<u64> {
    let time = &client.call_all(db, &[KeyedCommand { key, words: vec![b"TIME"] }])?[0];
    let seconds: u64 = integer(time.element(0))?;
    let microseconds: u64 = integer(time.element(1))?;
    Ok(seconds.saturating_mul(1000).saturating_add(microseconds / 1000))
}
