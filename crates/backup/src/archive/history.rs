//! The objects of one history: their names, and how they are stored, listed and removed.

use super::error::ArchiveError;
use super::flushes::Flush;
use super::record::{self, Base, ENVELOPE_BYTES, Gap, LastMark, Mark};
use super::segment::{self, SEGMENT_ENTRIES, Segment, Span};
use crate::manifest::{MANIFEST, formatted};
use crate::store::unless_immutable;
use crate::store::{Store, concurrent};
use anyhow::{Context, Result};
use chrono::NaiveDateTime;
use kvorum_node::MarkId;
use kvorum_raft::wal::Position;
use object_store::PutPayload;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// A time in a name. Names sort by it.
const TIME: &str = "%Y%m%dT%H%M%S%.3fZ";

/// The name of a folder of marks.
const HOUR: &str = "%Y%m%dT%H";

/// The largest object that is read. Large writes are in the log as chunks, so objects are far smaller.
const OBJECT_BYTES: u64 = 256 << 20;

const FOLDER_PREFIX: &str = "log-";

/// The folder of a cluster's archive.
pub(crate) fn folder(cluster_id: &str) -> String {
    format!("{FOLDER_PREFIX}{cluster_id}")
}

/// The IDs of the clusters that have an archive.
pub(crate) fn archived_clusters(store: &Store) -> Result<Vec<String>> {
    let folders = store.folders_in("")?;
    Ok(folders.iter().filter_map(|name| Some(name.strip_prefix(FOLDER_PREFIX)?.to_owned())).collect())
}

/// A warning line if the newest history has no base, as when the cluster was lost before its backup finished.
pub(crate) fn unusable_end(store: &Store, cluster_id: &str) -> Result<Option<String>> {
    let Some(newest) = History::all(store, cluster_id)?.pop() else { return Ok(None) };
    let bases = store.location(&newest.name("bases"));
    let warning = format!(
        "Warning: the newest part of the log archive is unusable: no backup is recorded in {bases}.\n"
    );
    Ok(newest.bases()?.is_empty().then_some(warning))
}

/// The time of a cluster's newest mark or base, by their names.
pub(crate) fn end_ms(store: &Store, cluster_id: &str) -> Result<Option<u64>> {
    Ok(newest_mark(store, cluster_id)?.map(|mark| mark.at_ms))
}

/// The newest mark that has a base.
pub(crate) fn newest_mark(store: &Store, cluster_id: &str) -> Result<Option<MarkId>> {
    for history in History::all(store, cluster_id)?.iter().rev() {
        if let Some(base_ms) = history.bases()?.pop() {
            let at_ms = history.marks_after(base_ms)?.pop().unwrap_or(base_ms);
            return Ok(Some(MarkId { cluster_id: cluster_id.to_owned(), history_ms: history.id_ms, at_ms }));
        }
    }
    Ok(None)
}

/// Whether the archive is at least as new as the backup with this time. It continues each of its bases, even
/// one that a wrong clock has dated after its end.
pub(crate) fn supersedes(store: &Store, cluster_id: &str, backup_ms: u64) -> Result<bool> {
    for history in History::all(store, cluster_id)? {
        if history.bases()?.contains(&backup_ms) {
            return Ok(true);
        }
    }
    Ok(end_ms(store, cluster_id)? >= Some(backup_ms))
}

/// A part of an archive in which no shard's log is interrupted or replaced.
#[derive(Clone)]
pub(crate) struct History<'a> {
    pub(super) store: &'a Store,
    folder: String,
    /// When it began, in milliseconds since the Unix epoch.
    pub(crate) id_ms: u64,
}

impl<'a> History<'a> {
    pub(crate) fn new(store: &'a Store, cluster_id: &str, id_ms: u64) -> History<'a> {
        History { store, folder: format!("{}/{}", folder(cluster_id), formatted(id_ms, TIME)), id_ms }
    }

    /// The histories of a cluster, the oldest first.
    pub(crate) fn all(store: &'a Store, cluster_id: &str) -> Result<Vec<History<'a>>> {
        let folders = store.folders_in(&folder(cluster_id))?;
        let ids = folders.iter().filter_map(|name| parse_time(name));
        Ok(ids.map(|id_ms| History::new(store, cluster_id, id_ms)).collect())
    }

    /// Stores a segment. Its flushes go first, so that no archived flush is unlisted.
    pub(crate) fn put_segment(&self, segment: &Segment) -> Result<()> {
        if !segment.flushes.is_empty() {
            self.put_json(&self.flushes_name(segment.group, segment.span), &segment.flushes)?;
        }
        self.put(&self.segment_name(segment.group, segment.span), &segment.content)
    }

    /// Stores a mark. All entries up to it must be stored.
    pub(crate) fn put_mark(&self, mark: &Mark) -> Result<()> {
        self.put_json(&self.mark_name(mark.at_ms), mark)
    }

    /// Registers a complete backup.
    pub(crate) fn put_base(&self, base: &Base) -> Result<()> {
        self.put_json(&self.base_name(base.mark.at_ms), base)
    }

    /// Records why this history has ended. An immutable store keeps the first reason.
    pub(crate) fn put_gap(&self, gap: &Gap) -> Result<()> {
        unless_immutable(self.put_json(&self.name("gap"), gap)).map(drop)
    }

    /// The times of the bases, ascending.
    pub(crate) fn bases(&self) -> Result<Vec<u64>> {
        self.times_in("bases")
    }

    pub(crate) fn base(&self, at_ms: u64) -> Result<Base, ArchiveError> {
        self.get_json(&self.base_name(at_ms))
    }

    /// Whether the backup of a base was deleted. The preceding base then takes its place.
    pub(super) fn is_deleted(&self, base_ms: u64) -> Result<bool> {
        let Ok(base) = self.base(base_ms) else { return Ok(false) };
        Ok(self.store.len(&format!("{}/{MANIFEST}", base.folder))?.is_none())
    }

    /// The times of the marks within a range, ascending, and of the first mark after it.
    pub(super) fn marks(&self, range: RangeInclusive<u64>) -> Result<(Vec<u64>, Option<u64>)> {
        let first_hour = formatted(*range.start(), HOUR);
        let mut within = Vec::new();
        for hour in self.store.folders_in(&self.name("marks"))?.iter().filter(|hour| **hour >= first_hour) {
            let times = self.times_in(&format!("marks/{hour}"))?;
            within.extend(times.iter().copied().filter(|at_ms| range.contains(at_ms)));
            if let Some(next) = times.into_iter().find(|at_ms| at_ms > range.end()) {
                return Ok((within, Some(next)));
            }
        }
        Ok((within, None))
    }

    /// The times of the later marks, ascending. It takes one listing.
    pub(super) fn marks_after(&self, at_ms: u64) -> Result<Vec<u64>> {
        let after = format!("{}/{}", formatted(at_ms, HOUR), formatted(at_ms, TIME));
        let files = self.store.list_after(&self.name("marks"), &after)?;
        Ok(files.iter().filter_map(|file| parse_time(file.name.split_once('/')?.1)).collect())
    }

    pub(super) fn mark(&self, at_ms: u64) -> Result<Mark, ArchiveError> {
        let name = self.mark_name(at_ms);
        let mark: Mark = self.get_json(&name)?;
        if mark.shards.len() != mark.topology.shards.len() {
            return Err(self.corrupt(&name, "its shards do not match its topology"));
        }
        Ok(mark)
    }

    /// The time of the last mark according to the writer's cursor, which is optional and may lag.
    pub(super) fn last_written_ms(&self, cluster_id: &str) -> Result<Option<u64>> {
        let bytes = super::cursors::newest(self.store, cluster_id)?.1.unwrap_or_default();
        let last = serde_json::from_slice::<LastMark>(&bytes).ok();
        Ok(last.filter(|last| last.history_ms == self.id_ms).map(|last| last.mark_ms))
    }

    /// Bisects marks for the last intact one that passes a test. Those that pass must come first.
    pub(super) fn last_mark_where(
        &self,
        times: &[u64],
        passes: impl Fn(&Mark) -> bool,
    ) -> Result<Option<Mark>> {
        let mut candidates = times.to_vec();
        let mut last = None;
        while !candidates.is_empty() {
            let middle = candidates.len() / 2;
            match self.mark(candidates.remove(middle)) {
                Ok(mark) if passes(&mark) => {
                    last = Some(mark);
                    candidates.drain(..middle);
                }
                Ok(_) => candidates.truncate(middle),
                Err(ArchiveError::Store(error)) => return Err(error),
                Err(_) => {}
            }
        }
        Ok(last)
    }

    pub(super) fn gap(&self) -> Result<Option<Gap>, ArchiveError> {
        match self.get_json(&self.name("gap")) {
            Err(ArchiveError::Missing(_)) => Ok(None),
            outcome => outcome.map(Some),
        }
    }

    /// The Raft groups that have segments.
    pub(super) fn groups(&self) -> Result<Vec<u64>> {
        self.numbers_in("segments")
    }

    /// All segments of a group, ascending.
    pub(super) fn segments(&self, group: u64) -> Result<Vec<Span>> {
        self.spans_in(&self.name(&format!("segments/{group}")))
    }

    /// The segments in the folder of those that begin at `first`, with their sizes.
    pub(super) fn segments_near(&self, group: u64, first: u64) -> Result<BTreeMap<Span, u64>> {
        let files = self.store.list(&self.segment_folder(group, first))?;
        Ok(files.iter().filter_map(|file| Some((Span::parse(&file.name)?, file.bytes))).collect())
    }

    /// The segments of a group that end after an index, if they continue without a hole.
    pub(crate) fn segments_after(&self, group: u64, index: u64) -> Result<Vec<Span>> {
        let mut found = Vec::new();
        for first in (index.saturating_sub(SEGMENT_ENTRIES)..).step_by(SEGMENT_ENTRIES as usize) {
            let spans = self.segments_near(group, first)?;
            if spans.is_empty() && first > index {
                break;
            }
            found.extend(spans.into_keys().filter(|span| span.last > index));
        }
        Ok(found)
    }

    /// The position of a segment's last entry.
    pub(crate) fn last_position(&self, group: u64, span: Span) -> Result<Position, ArchiveError> {
        let name = self.segment_name(group, span);
        let content = self.get(&name)?;
        let last = segment::decode(span, &content).and_then(|mut entries| entries.pop());
        last.map(|entry| entry.position).ok_or_else(|| self.corrupt(&name, "malformed entries"))
    }

    /// The error for an entry that none of a group's `segments` has. Its neighbours give the missing name.
    pub(super) fn missing_segment(
        &self,
        group: u64,
        index: u64,
        segments: &[Span],
        end: u64,
    ) -> ArchiveError {
        let before = segments.iter().map(|span| span.last).filter(|last| *last < index).max();
        let after = segments.iter().map(|span| span.first).find(|first| *first > index);
        let span =
            Span { first: before.map_or(index, |last| last + 1), last: after.map_or(end, |first| first - 1) };
        ArchiveError::Missing(self.store.location(&self.segment_name(group, span)))
    }

    /// The segments of a group that contain flushes, ascending.
    pub(super) fn segments_with_flushes(&self, group: u64) -> Result<Vec<Span>> {
        self.spans_in(&self.name(&format!("flushes/{group}")))
    }

    pub(super) fn flushes(&self, group: u64, span: Span) -> Result<Vec<Flush>, ArchiveError> {
        self.get_json(&self.flushes_name(group, span))
    }

    /// Removes what a replay from the base with this mark does not need. Bases go first and segments last, so
    /// that an interruption leaves no time that only seems recoverable.
    pub(crate) fn remove_before(&self, kept: &Mark) -> Result<()> {
        for at_ms in self.bases()?.into_iter().filter(|at_ms| *at_ms < kept.at_ms) {
            unless_immutable(self.store.remove_file(&self.base_name(at_ms)))?;
        }
        let kept_hour = formatted(kept.at_ms, HOUR);
        for hour in self.store.folders_in(&self.name("marks"))?.iter().filter(|hour| **hour < kept_hour) {
            unless_immutable(self.store.remove_folder(&self.name(&format!("marks/{hour}"))))?;
        }
        let (marks, _) = self.marks(0..=kept.at_ms.saturating_sub(1))?;
        self.remove_files(marks.into_iter().map(|at_ms| self.mark_name(at_ms)))?;
        self.groups()?.into_iter().try_for_each(|group| self.remove_segments_before(group, kept))
    }

    fn remove_segments_before(&self, group: u64, kept: &Mark) -> Result<()> {
        let is_obsolete = |index: u64| !kept.precedes(group, index);
        let flushed = self.segments_with_flushes(group)?.into_iter().filter(|span| is_obsolete(span.last));
        self.remove_files(flushed.map(|span| self.flushes_name(group, span)))?;
        for first in self.numbers_in(&format!("segments/{group}"))? {
            if is_obsolete(first.saturating_add(2 * SEGMENT_ENTRIES)) {
                unless_immutable(self.store.remove_folder(&self.segment_folder(group, first)))?;
            } else if is_obsolete(first) {
                let spans =
                    self.segments_near(group, first)?.into_keys().filter(|span| is_obsolete(span.last));
                self.remove_files(spans.map(|span| self.segment_name(group, span)))?;
            }
        }
        Ok(())
    }

    fn remove_files(&self, names: impl Iterator<Item = String>) -> Result<()> {
        unless_immutable(concurrent::try_for_each(&Vec::from_iter(names), |name| {
            self.store.remove_file(name)
        }))
        .map(drop)
    }

    /// Removes the whole history, but no backup.
    pub(crate) fn remove(&self) -> Result<()> {
        self.store.remove_folder(&self.name("bases"))?;
        self.store.remove_folder(&self.folder)
    }

    pub(super) fn name(&self, relative: &str) -> String {
        format!("{}/{relative}", self.folder)
    }

    pub(super) fn base_name(&self, at_ms: u64) -> String {
        self.name(&format!("bases/{}", formatted(at_ms, TIME)))
    }

    pub(super) fn mark_name(&self, at_ms: u64) -> String {
        self.name(&format!("marks/{}/{}", formatted(at_ms, HOUR), formatted(at_ms, TIME)))
    }

    pub(super) fn segment_name(&self, group: u64, span: Span) -> String {
        format!("{}/{span}", self.segment_folder(group, span.first))
    }

    fn segment_folder(&self, group: u64, first: u64) -> String {
        self.name(&format!("segments/{group}/{:016}", first - first % SEGMENT_ENTRIES))
    }

    fn flushes_name(&self, group: u64, span: Span) -> String {
        self.name(&format!("flushes/{group}/{span}"))
    }

    fn times_in(&self, relative: &str) -> Result<Vec<u64>> {
        Ok(self.store.list(&self.name(relative))?.iter().filter_map(|file| parse_time(&file.name)).collect())
    }

    fn numbers_in(&self, relative: &str) -> Result<Vec<u64>> {
        Ok(self.store.folders_in(&self.name(relative))?.iter().filter_map(|name| name.parse().ok()).collect())
    }

    fn spans_in(&self, folder: &str) -> Result<Vec<Span>> {
        Ok(self.store.list(folder)?.iter().filter_map(|file| Span::parse(&file.name)).collect())
    }

    fn put_json(&self, name: &str, value: &impl Serialize) -> Result<()> {
        let json = serde_json::to_vec(value).with_context(|| self.store.location(name))?;
        self.put(name, &json.into())
    }

    fn put(&self, name: &str, content: &PutPayload) -> Result<()> {
        let envelope = record::envelope(name, content.as_ref());
        let blocks = std::iter::once(envelope.into()).chain(content.iter().cloned());
        self.store.put_blocks(name, &blocks.collect::<PutPayload>())
    }

    fn get_json<T: DeserializeOwned>(&self, name: &str) -> Result<T, ArchiveError> {
        serde_json::from_slice(&self.get(name)?)
            .map_err(|error| ArchiveError::Unsupported { object: self.store.location(name), error })
    }

    /// The verified content of an object.
    pub(super) fn get(&self, name: &str) -> Result<Vec<u8>, ArchiveError> {
        let object = self.store.location(name);
        let Some(mut bytes) = self.store.get(name, OBJECT_BYTES)? else {
            return Err(ArchiveError::Missing(object));
        };
        record::verify(name, &bytes, object)?;
        bytes.drain(..ENVELOPE_BYTES);
        Ok(bytes)
    }

    pub(super) fn corrupt(&self, name: &str, reason: &str) -> ArchiveError {
        ArchiveError::Corrupt { object: self.store.location(name), reason: reason.to_owned() }
    }
}

fn parse_time(name: &str) -> Option<u64> {
    NaiveDateTime::parse_from_str(name, TIME).ok()?.and_utc().timestamp_millis().try_into().ok()
}
