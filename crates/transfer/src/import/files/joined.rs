//! The slots that commands of an AOF use together, as RENAME and LMOVE do.
//!
//! A shard records an import's position atomically with its own writes, and a command across shards has no place in
//! that. So the rehearsal replays everything on these slots, and the target gets only their final keys, behind the end
//! of the files. The keys are the same in every run, so an import can resume among them.

use crate::destination::marker::Place;
use crate::destination::model::{KeyVerdict, ShardModel};
use crate::destination::route::Router;
use crate::destination::sink::Sink;
use crate::error::Result;
use crate::format::rdb::Entry;
use crate::import::findings::Findings;

/// The final keys of the joined slots, in the order of their names.
#[derive(Default)]
pub(super) struct JoinedKeys(Vec<Entry>);

impl JoinedKeys {
    /// Takes the keys out of the rehearsal's model, and checks them like those of a snapshot.
    pub(super) fn take(joined: ShardModel, router: &Router, findings: &mut Findings) -> Result<JoinedKeys> {
        let mut model = ShardModel::new(router.value_limits, 1);
        let mut entries = Vec::new();
        let mut keys = joined.into_entries()?;
        keys.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        for entry in keys {
            match model.measure(&entry)? {
                KeyVerdict::Accepted(size) | KeyVerdict::Unchecked(size) => {
                    findings.footprint.add_key(router.shard_of(entry.db, &entry.key), &entry, size);
                    findings.permissions.require_key(router, &entry)?;
                    entries.push(entry);
                }
                KeyVerdict::Rejected(reason) => _ = findings.add(reason, &entry.key),
            }
        }
        Ok(JoinedKeys(entries))
    }

    /// Writes the keys that the target lacks. `end` is the position behind the files.
    pub(super) fn write(self, sink: &mut Sink, end: u64) -> Result<()> {
        let start = sink.place().position;
        for (position, entry) in (end + 1..).zip(self.0).filter(|(position, _)| *position > start) {
            sink.begin(Place { position, db: 0 })?;
            sink.key(entry)?;
        }
        sink.settle()
    }
}
