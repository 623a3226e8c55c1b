//! Merges the data and functions of all shards into one RDB file.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufWriter, Seek, Write};
use std::path::Path;

use kvorum_progress::ByteCounter;

use super::download::download_all;
use super::libraries::{self, LibrarySet};
use super::output::Output;
use super::{Args, ExportError};
use crate::destination::Target;
use crate::destination::marker::{has_marker, marker_name};
use crate::destination::modules::ModuleRequirements;
use crate::error::{Context, Error, Result};
use crate::format::input::Input;
use crate::format::rdb::{self, Record};
use crate::format::value::kinds::ModuleCounts;
use crate::format::value::{RdbVersion, Value, Values};
use crate::report::{counted, quoted, say, warn};
use crate::selection::Selection;
use crate::selection::rules::{LostRules, RuleFilter};

/// Later cases of unsupported data are only counted.
const MAX_LISTED_LOSSES: u64 = 1000;

pub(super) fn export(location: &str, args: &Args) -> Result<()> {
    let selection = args.selection.load(false)?;
    let mut output = Output::create(location, args.file.replace)?;
    let cluster = args.discover_source()?;
    if has_unfinished_import(&cluster)? {
        warn("the cluster has an unfinished import, so its data may be incomplete");
    }
    let snapshots = Snapshots {
        files: download_all(&cluster, &output)?,
        selection,
        series_refusal: series_refusal(args),
        modules: module_requirements(args),
    };
    let survey = snapshots.survey(args.file.rdb_version)?;
    if survey.losses > MAX_LISTED_LOSSES {
        warn(format_args!("{} more are not listed", survey.losses - MAX_LISTED_LOSSES));
    }
    if survey.losses > 0 && !args.skip_unsupported {
        return Err(ExportError::CheckFailed.into());
    }
    if args.dry_run {
        say("Dry run succeeded. Nothing was written.");
        return Ok(());
    }
    let written = snapshots.write(&survey, output.writer()).in_file(Path::new(location))?;
    output.publish().in_file(Path::new(location))?;

    say(format_args!(
        "Wrote {} and {} to {location}.",
        counted(written.keys, "key"),
        counted(written.libraries, "library")
    ));
    if written.skipped_keys > 0 {
        say(format_args!(
            "Skipped {}. Use `kvorum backup` for a complete copy.",
            counted(written.skipped_keys, "key")
        ));
    }
    let version = survey.version;
    say(format_args!("The file uses the {} format (RDB version {}).", version.product(), version as u16));
    for (is_present, values, module) in [
        (written.series > 0, "time series", "RedisTimeSeries"),
        (written.module_values.has_json(), "JSON documents", "RedisJSON"),
        (written.module_values.has_probabilistic(), "probabilistic types", "RedisBloom"),
    ] {
        if is_present {
            say(format_args!(
                "It has {values}, so loading it requires {module}; --skip-unsupported leaves them out."
            ));
        }
    }
    if cluster.slots.is_cluster && written.databases.last() > Some(&0) {
        let databases: Vec<_> = written.databases.iter().map(u32::to_string).collect();
        say(format_args!(
            "It has keys in database {}, but Redis Cluster has only database 0; see --db.",
            databases.join(", ")
        ));
    }
    if args.file.rdb_version.is_none() && version > RdbVersion::Redis6 {
        say("For an older server or Valkey, see --rdb-version.");
    }
    Ok(())
}

/// A server without the module rejects a whole file for one series, so `--skip-unsupported` leaves them out.
fn series_refusal(args: &Args) -> Option<&'static str> {
    if args.file.rdb_version == Some(RdbVersion::Valkey9) {
        return Some("time series (require RedisTimeSeries)");
    }
    (args.skip_unsupported && !args.file.keep_series && !args.file.keep_modules)
        .then_some("time series (require RedisTimeSeries, and --keep-series)")
}

/// The same holds for the other module types. Valkey's JSON module has the format of RedisJSON; its Bloom module has its own.
fn module_requirements(args: &Args) -> ModuleRequirements {
    let mut requirements = ModuleRequirements::default();
    if args.skip_unsupported && !args.file.keep_modules {
        requirements.json = Some("RedisJSON, and --keep-modules");
        requirements.probabilistic = Some("RedisBloom, and --keep-modules");
    }
    if args.file.rdb_version == Some(RdbVersion::Valkey9) {
        requirements.probabilistic = Some("RedisBloom");
    }
    requirements
}

fn has_unfinished_import(cluster: &Target) -> Result<bool> {
    for (shard, mut leader) in cluster.leaders().into_iter().enumerate() {
        let marker = marker_name(&cluster.slots, shard)?;
        if leader.run(|connection| has_marker(connection, &marker))? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The downloaded snapshot of each shard.
struct Snapshots {
    files: Vec<File>,
    selection: Selection,
    /// Why the file gets no time series.
    series_refusal: Option<&'static str>,
    modules: ModuleRequirements,
}

/// What is known before the first byte is written.
struct Survey {
    version: RdbVersion,
    libraries: LibrarySet,
    /// The number of keys, libraries and compaction rules that the file cannot hold completely.
    losses: u64,
}

#[derive(Default)]
struct Written {
    keys: u64,
    libraries: u64,
    series: u64,
    module_values: ModuleCounts,
    skipped_keys: u64,
    databases: BTreeSet<u32>,
}

impl Snapshots {
    /// Lists the unsupported data, and chooses the version unless the user has.
    fn survey(&self, chosen: Option<RdbVersion>) -> Result<Survey> {
        let mut survey = Survey {
            version: chosen.unwrap_or(RdbVersion::Redis6),
            libraries: LibrarySet::default(),
            losses: 0,
        };
        let lost_rules = self.visit("Checking", |shard, record| {
            if chosen.is_none() {
                survey.version = survey.version.max(RdbVersion::needed_for(&record)?);
            }
            let loss = match &record {
                Record::Library(code) if !survey.libraries.add(code) => Some(libraries::CONFLICT.to_owned()),
                _ => survey.version.loss(&record)?,
            };
            let Some(reason) = loss else { return Ok(()) };
            survey.losses += 1;
            if survey.losses <= MAX_LISTED_LOSSES {
                let place = match &record {
                    Record::Key(entry) => format!("in database {}", entry.db),
                    Record::Library(_) => format!("on shard {shard}"),
                };
                warn(format_args!("cannot export {reason}: {} {place}", quoted(libraries::name_of(&record))));
            }
            Ok(())
        })?;
        for rule in lost_rules.active() {
            survey.losses += 1;
            if survey.losses <= MAX_LISTED_LOSSES {
                warn(format_args!("cannot export {}: {rule}", rule.reason));
            }
        }
        Ok(survey)
    }

    fn write(&self, survey: &Survey, out: &mut dyn Write) -> Result<Written> {
        let mut written = Written::default();
        let mut writer = rdb::Writer::open(BufWriter::with_capacity(1 << 20, out), survey.version as u16)?;
        if survey.version >= RdbVersion::Redis7 {
            for code in survey.libraries.0.values() {
                writer.library(code)?;
                written.libraries += 1;
            }
        }
        self.visit("Writing", |_, record| {
            if matches!(record, Record::Library(_)) {
                return Ok(());
            }
            if let Some(Record::Key(entry)) = survey.version.convert(record)? {
                written.series += u64::from(entry.value.is_series());
                written.module_values.add(entry.value.module_kind());
                written.databases.insert(entry.db);
                writer.key(entry)?;
                written.keys += 1;
            } else {
                written.skipped_keys += 1;
            }
            Ok(())
        })?;
        writer.finish()?;
        Ok(written)
    }

    /// Visits each selected record, under its name in the output, with its shard. Returns the rules that the selection cuts.
    fn visit(
        &self,
        phase: &'static str,
        mut visit: impl FnMut(usize, Record) -> Result<()>,
    ) -> Result<LostRules> {
        let mut lost_rules = LostRules::default();
        let sizes = self.files.iter().map(|file| file.metadata().map(|metadata| metadata.len()));
        let read = ByteCounter::default();
        let _progress = read.show(phase, sizes.sum::<std::io::Result<u64>>()?);
        for (shard, mut file) in self.files.iter().enumerate() {
            let in_snapshot = |cause| Error::InSnapshot { shard, cause };
            file.rewind()?;
            let mut input = Input::with_checksum(read.reader(file));
            let mut reader = rdb::Reader::open(&mut input, Values::Verbatim).map_err(in_snapshot)?;
            while let Some(mut record) = reader.next().map_err(in_snapshot)? {
                if let Record::Key(entry) = &mut record {
                    if let Some(reason) = self.series_refusal.filter(|_| entry.value.is_series()) {
                        entry.value = Value::Unsupported(reason.to_owned());
                    }
                    if let Some(reason) =
                        entry.value.module_kind().and_then(|kind| self.modules.refusal(kind))
                    {
                        entry.value = Value::Unsupported(reason);
                    }
                    lost_rules.strip(RuleFilter { selection: &self.selection, has_slots: false }, entry);
                }
                if let Some(record) = self.selection.apply(record) {
                    visit(shard, record)?;
                }
            }
        }
        Ok(lost_rules)
    }
}
