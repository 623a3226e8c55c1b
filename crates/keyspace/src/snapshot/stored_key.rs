//! One key of a snapshot, for tools that read snapshots without loading them.

use crate::ClockOffset;
use crate::value::wall_time::{convert_times, has_times};
use crate::value::{Data, Encoding, ModuleKind, Rules, Series, ValueRef};
use crate::{Keyspace, Slot, Tally, rdb};
use std::borrow::Cow;

/// A key with its value, as [`Purpose::Visit`](crate::Purpose::Visit) presents it. It may have expired.
#[derive(Clone, Debug)]
pub struct StoredKey<'a> {
    /// The database.
    pub db: u16,
    /// The slot of the name.
    pub slot: Slot,
    /// The name.
    pub name: &'a [u8],
    /// The expiration time, in milliseconds since the Unix epoch.
    pub deadline_ms: Option<u64>,
    pub(super) form: Encoding,
    pub(super) data: Cow<'a, Data>,
    pub(super) rules: &'a Rules,
}

impl StoredKey<'_> {
    /// The memory that the key is charged for.
    pub fn tally(&self) -> Tally {
        Tally::of_parts(self.name, self.data.content(), self.deadline_ms)
    }

    /// The nominal size of the value, which is close to that of an uncompressed dump.
    pub fn value_bytes(&self) -> usize {
        self.data.content().size()
    }

    /// The value, if it is a string.
    pub fn string(&self) -> Option<&[u8]> {
        self.value().string().ok()
    }

    /// The value as a payload for RESTORE.
    pub fn dump(&self) -> Vec<u8> {
        rdb::dump(self.value(), self.form, rdb::DumpFormat::native(self.rules), 0)
    }

    /// The time at which the key disappears, through its own TTL or because all fields of a hash have expired.
    pub fn expires_at_ms(&self) -> Option<u64> {
        let ValueRef::Hash(fields) = self.value() else { return self.deadline_ms };
        let last_field = fields
            .with_deadlines()
            .and_then(|mut all| all.try_fold(0, |last, (_, field)| Some(field.deadline_ms?.max(last))));
        self.deadline_ms.into_iter().chain(last_field).min()
    }

    /// The destinations of a time series' compaction rules. A rule is active only if its destination names this key as its source.
    pub fn rule_destinations(&self) -> impl Iterator<Item = &[u8]> {
        let rules = self.series().into_iter().flat_map(|series| &series.rules);
        rules.map(|rule| rule.destination.as_slice())
    }

    /// The source of the compaction rule that writes to this time series.
    pub fn rule_source(&self) -> Option<&[u8]> {
        self.series()?.source.as_deref()
    }

    /// Whether retention may have removed samples from a compaction rule's open bucket, or from a range that is within the retention again.
    /// [`rebuild`](Self::rebuild) would lose that state.
    pub fn has_trimmed_bucket(&self) -> bool {
        self.series().filter(|series| series.has_running_rules()).is_some_and(|series| {
            let newest = series.samples.newest().unwrap_or_default();
            let floor = series.floor();
            series
                .rules
                .iter()
                .any(|rule| rule.grid.bucket(newest.time).start < floor || rule.is_trimmed_beyond(floor))
        })
    }

    /// The type of a JSON document or a probabilistic value.
    pub fn module_kind(&self) -> Option<ModuleKind> {
        ModuleKind::of_encoding(self.form)
    }

    /// Whether the value is a time series.
    pub fn is_series(&self) -> bool {
        self.series().is_some()
    }

    /// The key under the name `name`. `rename` gives the new names of the keys that its compaction rules refer to.
    pub fn renamed<'b>(&'b self, name: &'b [u8], rename: impl Fn(&[u8]) -> Vec<u8>) -> StoredKey<'b> {
        let mut data = Cow::Borrowed(&*self.data);
        if let Some(mut series) = self.series().cloned() {
            series.source = series.source.as_deref().map(&rename);
            for rule in &mut series.rules {
                rule.destination = rename(&rule.destination);
            }
            data = Cow::Owned(series.into());
        }
        StoredKey { slot: crate::slot_of(name), name, data, ..*self }
    }

    /// Extends the TTLs of the key and of its hash fields.
    pub fn extend_ttls(&mut self, by_ms: u64) {
        /// The latest expiration time that HPEXPIREAT accepts in every version.
        const MAX_FIELD_DEADLINE: u64 = (1 << 46) - 1;
        let extended = |deadline: u64, limit: u64| deadline.saturating_add(by_ms).min(limit).max(deadline);
        self.deadline_ms = self.deadline_ms.map(|deadline| extended(deadline, super::MAX_DEADLINE));
        if matches!(self.value(), ValueRef::Hash(_)) {
            self.convert_value(&|deadline| extended(deadline, MAX_FIELD_DEADLINE));
        }
    }

    /// The key with wall times, if its shard's clock had this offset.
    #[must_use]
    pub fn in_wall_time(&self, offset: ClockOffset) -> StoredKey<'_> {
        let deadline_ms = self.deadline_ms.map(|deadline| offset.to_wall(deadline));
        let mut key = StoredKey { deadline_ms, data: Cow::Borrowed(&*self.data), ..*self };
        if offset.0 > 0 {
            key.convert_value(&|ms| offset.to_wall(ms));
        }
        key
    }

    /// Whether the key or one of its fields has a TTL.
    pub fn has_ttls(&self) -> bool {
        self.deadline_ms.is_some() || matches!(self.value(), value @ ValueRef::Hash(_) if has_times(value))
    }

    fn convert_value(&mut self, convert: &dyn Fn(u64) -> u64) {
        if has_times(self.value()) {
            self.form = convert_times(self.form, self.data.to_mut(), self.rules, convert);
        }
    }

    pub(super) fn value(&self) -> ValueRef<'_> {
        ValueRef::of(self.form, self.data.content())
    }

    pub(super) fn series(&self) -> Option<&Series> {
        Series::of(self.data.content())
    }
}

impl Keyspace {
    /// The name and source code of each function library.
    pub fn library_sources(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.scripts.libraries().iter().map(|(name, library)| (name.as_str(), &*library.source))
    }
}
