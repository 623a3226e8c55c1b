//! The state of an import, in one hash in each shard.
//!
//! The marker names the source, the importer that owns the shard, and for each stream of the source the last batch and the position behind it.
//! A script changes it together with the data. So a batch that is sent twice runs once, and a late batch of a killed importer does not run.
//! The script uses keys of any slot of the shard, which a transaction cannot.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Target;
use crate::error::{Result, TargetError};
use crate::net::connection::integer;
use crate::report::warn;
use crate::selection::Selection;

const PREFIX: &str = "kvorum-import:{";
const CLAIM: &str = include_str!("claim.lua");
const RELEASE: &str = "\
local owner = redis.call('HGET', KEYS[1], 'owner')
if owner and owner ~= ARGV[1] then return redis.error_reply('IMPORTLOST another importer has taken over') end
return redis.call('DEL', KEYS[1])";
/// Returns 1 when the shard keeps a key whose deadline has passed.
const PROBE: &str = "redis.call('SET', KEYS[1], '', 'PXAT', 1) return redis.call('DEL', KEYS[1])";
/// How long a setting of the cluster may take to reach a shard.
const SETTING_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether a key is the marker of some import. Such a key is not data.
pub(crate) fn is_marker(key: &[u8]) -> bool {
    key.starts_with(PREFIX.as_bytes())
}

/// A text that no other importer has.
pub(crate) fn unique_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// The treatment of keys that the target has already.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Existing {
    Refuse,
    Replace,
    Flush,
}

/// A place in a stream of the source.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Place {
    pub(crate) position: u64,
    /// The database that the stream has selected there.
    pub(crate) db: u32,
}

/// The state of the target before an import writes.
pub(crate) struct Inspection {
    target: Arc<Target>,
    existing: Existing,
    selection: Selection,
    shards: Vec<Found>,
}

struct Found {
    marker: String,
    /// Empty without a marker, like `source` and `failure`.
    owner: String,
    source: String,
    failure: String,
    /// The keys inside the selection.
    keys: u64,
}

impl Inspection {
    pub(crate) fn of(target: &Arc<Target>, existing: Existing, selection: &Selection) -> Result<Inspection> {
        let mut shards = Vec::new();
        for (shard, mut leader) in target.leaders().into_iter().enumerate() {
            // These tags reach every slot.
            let mut names = (0..1 << 20).map(|tag| format!("{PREFIX}{tag}}}"));
            let marker = names.find(|name| target.slots.shard_of(name.as_bytes()) == shard);
            let marker = marker.ok_or(TargetError::NoSlots(shard))?;
            shards.push(leader.run(|connection| {
                let fields = connection.call(&["HMGET", &marker, "owner", "source", "failure"])?;
                let [owner, source, failure] = [0, 1, 2].map(|index| fields.element(index).text());
                let keys = selection.count_on_target(connection)?;
                Ok(Found { marker: marker.clone(), owner, source, failure, keys })
            })?);
        }
        Ok(Inspection { target: Arc::clone(target), existing, selection: selection.clone(), shards })
    }

    /// The source of the import that this one would continue.
    pub(crate) fn unfinished(&self) -> Option<&str> {
        let sources = self.shards.iter().map(|found| Selection::unqualified(&found.source));
        sources.filter(|_| self.existing != Existing::Flush).find(|source| !source.is_empty())
    }

    /// Makes sure that an import from this source overwrites nothing unasked.
    pub(crate) fn admit(&self, source: &str) -> Result<()> {
        if self.existing == Existing::Flush {
            return Ok(());
        }
        for found in self.shards.iter().filter(|found| !found.owner.is_empty()) {
            if Selection::unqualified(&found.source) != source {
                return Err(TargetError::OtherImport { source_id: found.source.clone() }.into());
            }
            if found.source != self.selection.qualify(source) {
                return Err(TargetError::OtherSelection.into());
            }
            if !found.failure.is_empty() {
                return Err(TargetError::FailedImport { recorded_reply: found.failure.clone() }.into());
            }
        }
        let keys: u64 =
            self.shards.iter().filter(|found| found.owner.is_empty()).map(|found| found.keys).sum();
        if keys > 0 && self.existing == Existing::Refuse {
            return Err(match self.selection.is_everything() {
                true => TargetError::NotEmpty(keys).into(),
                false => TargetError::SelectionNotEmpty(keys).into(),
            });
        }
        Ok(())
    }

    /// Takes over all shards, for a source with this number of streams. This is the first write.
    pub(crate) fn claim(self, source: &str, streams: usize) -> Result<Arc<Claim>> {
        self.admit(source)?;
        let source: &str = &self.selection.qualify(source);
        let (owner, streams) = (unique_id(), streams.to_string());
        let flush = if self.existing == Existing::Flush { "flush" } else { "keep" };
        let (mut markers, mut places) = (Vec::new(), Vec::new());
        for (found, mut leader) in self.shards.into_iter().zip(self.target.leaders()) {
            let command = ["EVAL", CLAIM, "1", &found.marker, &owner, source, &found.owner, &streams, flush];
            let reply = leader.run(|connection| connection.call(&command))?;
            let of_shard = reply.elements().iter().map(|place| {
                Ok(Place { position: integer(place.element(0))?, db: integer(place.element(1))? })
            });
            places.push(of_shard.collect::<Result<_>>()?);
            markers.push(found.marker);
        }
        Ok(Arc::new(Claim { target: self.target, owner, source: source.to_owned(), markers, places }))
    }
}

/// The right to write to all shards, until another importer claims them.
pub(crate) struct Claim {
    pub(crate) target: Arc<Target>,
    pub(super) owner: String,
    pub(super) source: String,
    pub(super) markers: Vec<String>,
    /// For each shard and stream, the place up to which earlier importers have come.
    pub(super) places: Vec<Vec<Place>>,
}

impl Claim {
    /// Stops expiry and eviction, and waits until every shard has the setting. Returns false when the target refuses it.
    pub(crate) fn enter_import_mode(&self) -> Result<bool> {
        if let Err(error) = self.set_import_mode("yes") {
            if !error.is_permanent_rejection() {
                return Err(error);
            }
            warn(format_args!(
                "cannot enable import-mode ({error}); keys may expire on the target before a TTL update arrives"
            ));
            return Ok(false);
        }
        let started = Instant::now();
        for (marker, mut leader) in self.markers.iter().zip(self.target.leaders()) {
            let probe = ["EVAL", PROBE, "1", &format!("{marker}:probe")];
            while leader.run(|connection| integer::<u64>(&connection.call(&probe)?))? == 0 {
                if started.elapsed() > SETTING_TIMEOUT {
                    return Err(TargetError::ImportModeTimeout(SETTING_TIMEOUT).into());
                }
                std::thread::sleep(Duration::from_millis(20));
            }
        }
        Ok(true)
    }

    /// Ends the import. The markers go last, so that an importer that is killed here can be started again.
    pub(crate) fn release(&self, has_import_mode: bool) -> Result<()> {
        if has_import_mode {
            self.set_import_mode("no")?;
        }
        for (marker, mut leader) in self.markers.iter().zip(self.target.leaders()) {
            leader.run(|connection| connection.call(&["EVAL", RELEASE, "1", marker, &self.owner]))?;
        }
        Ok(())
    }

    fn set_import_mode(&self, value: &str) -> Result<()> {
        self.target
            .leader(0)
            .run(|connection| connection.call(&["CONFIG", "SET", "import-mode", value]))
            .map(drop)
    }
}
