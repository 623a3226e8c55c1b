//! Runs a live import in the other direction, for `kvorum export`: from Kvorum, by SCAN, into Redis or Valkey.

use std::sync::Arc;

use super::capacity::Capacity;
use super::findings::Findings;
use super::{Args, LiveArgs, Method, Plan, live};
use crate::destination::Target;
use crate::destination::marker::{Existing, Inspection, marker_name};
use crate::destination::model::{ShardModel, ValueLimits};
use crate::destination::modules::ModuleRequirements;
use crate::destination::route::Router;
use crate::destination::series::SeriesSupport;
use crate::error::Result;
use crate::export::libraries::{self, LibrarySet};
use crate::export::{self, ExportError, redis};
use crate::format::rdb::Record;
use crate::format::value::RdbVersion;
use crate::net::access::Url;
use crate::net::connection::Connection;
use crate::report::say;

pub(crate) fn export(url: &Url, options: &export::Args) -> Result<()> {
    let args = import_args(url, options);
    options.discover_source()?;
    live::run(&options.from, options.credentials.load()?, None, plan(url, options, &args)?)?;
    if !options.dry_run {
        say("The cutover is done. Start the writers on the target.");
    }
    Ok(())
}

fn import_args(url: &Url, options: &export::Args) -> Args {
    Args {
        to: vec![url.address.clone()],
        dry_run: options.dry_run,
        flush: options.server.flush,
        skip_unsupported: options.skip_unsupported,
        ignore_memory: options.server.ignore_memory,
        validation_memory: options.validation_memory,
        selection: options.selection.clone(),
        live: LiveArgs { method: Method::Scan, once: !options.server.follow, ..LiveArgs::default() },
        ..Args::default()
    }
}

fn plan<'a>(url: &Url, options: &export::Args, args: &'a Args) -> Result<Plan<'a>> {
    let selection = args.selection.load(args.flush)?;
    let access = options.target_credentials.load(url)?;
    let mut version = redis::rdb_version(&mut Connection::open(&url.address, &access)?)?;
    let target = Target::discover(&args.to, access)?;
    target.check_clock()?;
    let existing = match options.server {
        export::ServerArgs { flush: true, .. } => Existing::Flush,
        export::ServerArgs { mirror: true, .. } => Existing::Replace,
        _ => Existing::Refuse,
    };
    let inspection = Inspection::of(&target, existing, &selection)?;
    let must_be_empty = existing == Existing::Refuse && inspection.unfinished().is_none();
    let mut series = SeriesSupport::FULL;
    let mut modules = ModuleRequirements::default();
    for (shard, mut leader) in target.leaders().into_iter().enumerate() {
        version = version.min(leader.run(redis::rdb_version)?);
        let hello = leader.run(redis::hello)?;
        modules.add_server(&hello);
        series = std::cmp::min_by_key(series, SeriesSupport::of_redis(&hello), |support| support.version());
        leader.run(|connection| redis::check_commands(connection, &marker_name(&target.slots, shard)?))?;
        if must_be_empty && selection.has_functions() {
            let libraries = leader.run(|connection| connection.call_if_allowed(&["FUNCTION", "LIST"]))?;
            if libraries.is_some_and(|libraries| !libraries.elements().is_empty()) {
                return Err(ExportError::HasLibraries.into());
            }
        }
    }
    let is_cluster = target.slots.is_cluster;
    let has_hidden_shards = target.leader(0).run(|connection| redis::hides_shards(connection, is_cluster))?;
    if has_hidden_shards && args.flush {
        return Err(ExportError::FlushOfHiddenShards.into());
    }
    let databases =
        if is_cluster || has_hidden_shards { 1 } else { target.leader(0).run(redis::count_databases)? };
    let mut router =
        Router::of(&target)?.with_selection(selection).for_redis(version, series, modules, databases);
    router.has_hidden_shards = has_hidden_shards;
    router.value_limits = ValueLimits::read(&target, u64::from(args.validation_memory) << 20)?;
    Ok(Plan { args, router: Arc::new(router), capacity: Capacity::read(&target)?, inspection, target })
}

/// Finds the data that a Redis target cannot hold, and estimates the memory of the rest.
pub(super) struct ExportCheck<'a> {
    router: &'a Router,
    version: RdbVersion,
    model: ShardModel,
    libraries: LibrarySet,
    pub(super) findings: Findings,
}

impl<'a> ExportCheck<'a> {
    pub(super) fn new(router: &'a Router, version: RdbVersion, mut findings: Findings) -> ExportCheck<'a> {
        for shard in 0..router.shards() {
            findings.footprint.add(shard, redis::SERVER_BYTES);
        }
        let model = ShardModel::new(router.value_limits, 1);
        ExportCheck { router, version, model, libraries: LibrarySet::default(), findings }
    }

    /// Checks a selected record.
    pub(super) fn add(&mut self, record: Record) -> Result<()> {
        if let Record::Library(code) = &record {
            if !self.libraries.add(code) {
                self.findings.add(libraries::CONFLICT.to_owned(), libraries::name_of(&record));
            }
            if self.findings.libraries == self.libraries.0.len() as u64 {
                return Ok(());
            }
            self.findings.libraries += 1;
        }
        if let Some(reason) = self.version.loss(&record)? {
            self.findings.add(reason, libraries::name_of(&record));
        }
        let Record::Key(entry) = &record else { return Ok(()) };
        // No Redis pins a database to a shard.
        let shard = self.router.shard_of(0, &self.router.selection().target_key(&entry.key));
        if self.router.refuses_value(&entry.value).is_none() {
            self.findings.footprint.add(shard, redis::extra_bytes(entry)?);
        }
        match self.version.convert(record)? {
            Some(Record::Key(entry)) => self.findings.check_key(entry, self.router, &mut self.model)?,
            _ => self.findings.keys += 1,
        }
        Ok(())
    }
}
