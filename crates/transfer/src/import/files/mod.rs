//! Imports RDB files or an AOF: checks them, copies them, and verifies that the target has kept the keys.

mod check;
mod copy;
mod duplicates;
mod joined;
mod locate;
mod lookup;
mod rehearsal;
mod walk;

use std::time::Instant;

use super::capacity::{Capacity, CapacityError, Fit, Merge};
use super::footprint::Footprint;
use super::progress::{Phase, Progress};
use super::replay::Replay;
use super::{Args, Plan};
use crate::destination::sink::{Delivery, Sink};
use crate::destination::{Target, import_mode};
use crate::error::{Context, Error, FileError, Result, SourceError, TargetError};
use crate::net::keyspace;
use crate::report::{counted, note, say};
use copy::Copied;
use joined::JoinedKeys;
use locate::{DataSet, locate};
use lookup::KeyLookup;
pub(super) use walk::Files;

pub(super) fn import(args: &Args) -> Result<()> {
    let started = Instant::now();
    let data_sets = locate_all(args)?;
    let has_several = data_sets.len() > 1;
    let files = Files(data_sets.into_iter().flatten().collect());
    let plan = Plan::new(args)?;
    let router = plan.router.clone();
    let target = plan.target.clone();
    let progress = Progress::start(1, Phase::Checking);
    let gauge = &progress.gauges[0];
    let lookup = KeyLookup { files: &files, target: &target, router: &router, gauge };

    let mut findings = plan.begin_check()?;
    let checksum = files.check(&router, gauge, &mut findings)?;
    let has_commands = findings.commands > 0;
    if has_commands && args.replace {
        return Err(SourceError::ReplaceNeedsRdb.into());
    }
    if has_commands && has_several {
        return Err(SourceError::SeveralSources.into());
    }
    if has_several {
        duplicates::check(&files, router.selection(), gauge)?;
    }
    let joined = if has_commands && (findings.is_clean() || args.skip_unsupported) {
        rehearsal::rehearse(&files, &router, gauge, &mut findings)?
    } else {
        JoinedKeys::default()
    };
    let merge = plan.merge();
    if args.replace && merge == Merge::Add && plan.capacity.check(&findings.footprint, merge).is_err() {
        lookup.subtract_overwritten(&mut findings.footprint)?;
    }
    // Stored in the target's markers: an import resumes only if this text is identical.
    let source = format!("files of {} bytes with the checksum {checksum:016x}", files.len());
    if !plan.approve(&mut findings, &source)? {
        return Ok(());
    }
    let fit = plan.capacity.check(&findings.footprint, merge);
    // With --ignore-memory, eviction waits for the end if the servers have room, so that it spares the markers.
    let is_near_limit =
        merge == Merge::Exclusive && matches!(fit, Ok(Fit::Tight) | Err(CapacityError::Shard { .. }));
    if has_commands {
        findings.databases.extend(router.databases());
    }
    let claim = plan.inspection.claim(&source, 1, &findings.databases)?;

    progress.enter(Phase::Copying);
    let copy = || -> Result<(Copied, Capacity)> {
        let _heartbeat = (has_commands || is_near_limit)
            .then(|| import_mode::enter(&target, router.selection()))
            .transpose()?;
        // Each key of a snapshot is written with one value only, so a repetition does no harm.
        let delivery = if has_commands { Delivery::ExactlyOnce } else { Delivery::AtLeastOnce };
        let mut replay = Replay::new(Sink::open(&claim, 0, delivery)?, &router, gauge, args.skip_unsupported);
        let copied =
            files.copy_unexpired(&mut replay, (!has_commands).then_some(router.value_limits.now_ms))?;
        if copied.checksum != checksum {
            return Err(FileError::Modified).in_file(args.from[0].0.as_ref());
        }
        joined.write(&mut replay.sink, copied.end)?;
        let after = Capacity::read(&target)?;
        claim.release()?;
        Ok((copied, after))
    };
    let (copied, after) = copy().map_err(|error| Error::Unfinished(error.into()))?;

    progress.enter(Phase::Checking);
    let has_evicted = after.evicted_keys != plan.capacity.evicted_keys;
    let will_evict = after.evicts && after.check(&Footprint::default(), Merge::Resume).is_err();
    if args.ignore_memory && (has_evicted || will_evict) {
        say(format_args!(
            "Sent {}. The target is full and evicts keys, so it may keep only some of them.",
            counted(copied.keys, "key")
        ));
        return Ok(());
    }
    if has_commands && (has_evicted || will_evict) {
        return Err(TargetError::Evicting.into());
    }
    if !has_commands && (has_evicted || will_evict || lasting_keys(&target)? < copied.lasting_keys) {
        lookup.verify_present()?;
    }
    report(&copied, gauge.commands.get(), started);
    Ok(())
}

/// Also lists the files that the user has not named.
fn locate_all(args: &Args) -> Result<Vec<DataSet>> {
    let mut data_sets = Vec::new();
    for location in &args.from {
        let found = locate(&location.0)?;
        for file in found.iter().flatten().filter(|file| file.name.as_os_str() != location.0.as_str()) {
            note(format_args!("Reading {}", file.name.display()));
        }
        data_sets.extend(found);
    }
    Ok(data_sets)
}

/// The number of keys without a TTL on the target.
fn lasting_keys(target: &Target) -> Result<u64> {
    let mut keys = 0;
    for mut leader in target.leaders() {
        keys += leader.run(keyspace::lasting_sizes)?.values().sum::<u64>();
    }
    Ok(keys)
}

fn report(copied: &Copied, commands: u64, started: Instant) {
    let keys = counted(copied.keys, "key");
    let commands = counted(commands, "command");
    say(format_args!("Imported {keys} and {commands} in {:.1} s.", started.elapsed().as_secs_f64()));
    for (count, noun) in [(copied.expired_keys, "expired key"), (copied.unsupported_keys, "unsupported key")]
    {
        if count > 0 {
            say(format_args!("Skipped {}.", counted(count, noun)));
        }
    }
}
