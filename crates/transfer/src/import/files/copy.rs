//! The pass that writes to the target.

use super::walk::{Files, Unit};
use crate::destination::model::{KeyVerdict, ShardModel};
use crate::error::Result;
use crate::format::rdb::Record;
use crate::format::value::{Value, Values};
use crate::import::replay::{self, Replay};

/// The shards record the position at least once in this number of bytes.
const CHECKPOINT_BYTES: u64 = 64 << 20;

/// The result of a pass. The counts cover the selected keys, including those that an earlier run has written.
#[derive(Default)]
pub(in crate::import) struct Copied {
    pub(super) checksum: u64,
    /// The position behind the files.
    pub(super) end: u64,
    pub(super) keys: u64,
    /// The keys that cannot expire.
    pub(super) lasting_keys: u64,
    pub(super) expired_keys: u64,
    pub(super) unsupported_keys: u64,
}

impl Files {
    /// Gives the target the units that it lacks, including expired keys, whose TTL a later command may extend.
    pub(in crate::import) fn copy(&self, replay: &mut Replay) -> Result<Copied> {
        self.copy_unexpired(replay, None)
    }

    /// Like [`copy`](Self::copy), without the keys that have expired by `now_ms`.
    pub(super) fn copy_unexpired(&self, replay: &mut Replay, now_ms: Option<u64>) -> Result<Copied> {
        let gauge = replay.gauge.clone();
        let router = replay.router.clone();
        // Without --skip-unsupported, the check has accepted every value.
        let mut model = replay.may_skip().then(|| ShardModel::new(router.value_limits, 1));
        let start = replay.sink.place().position;
        let mut settled = start;
        let mut copied = Copied::default();
        let checksum = self.walk(Values::Keep, &gauge, |_, place, mut unit| {
            copied.end = place.position;
            match &mut unit {
                Unit::Record(Record::Key(entry)) if router.selection().contains(entry.db, &entry.key) => {
                    if now_ms.is_some_and(|now_ms| entry.has_expired(now_ms)) {
                        copied.expired_keys += 1;
                        return Ok(());
                    }
                    if let Some(model) = &mut model
                        && let KeyVerdict::Rejected(reason) = model.measure(entry)?
                    {
                        entry.value = Value::Unsupported(reason);
                    }
                    if replay::refusal(&router, entry).is_some() {
                        copied.unsupported_keys += 1;
                    } else {
                        copied.keys += 1;
                        copied.lasting_keys += u64::from(!entry.may_expire_by(u64::MAX));
                    }
                }
                Unit::Record(Record::Library(source)) if router.selection().has_functions() => {
                    if let Some(reason) = model.as_mut().and_then(|model| model.load_library(source)) {
                        return replay.skip(reason, source);
                    }
                }
                _ => {}
            }
            if place.position <= start {
                return Ok(());
            }
            replay.sink.begin(place)?;
            match unit {
                Unit::Record(record) => replay.record(record)?,
                Unit::Commands(commands) => {
                    commands.iter().try_for_each(|command| replay.command(command))?
                }
                Unit::Ending(_) => {}
            }
            if place.position - settled >= CHECKPOINT_BYTES {
                settled = place.position;
                replay.sink.settle()?;
            }
            Ok(())
        })?;
        replay.sink.settle()?;
        Ok(Copied { checksum, ..copied })
    }
}
