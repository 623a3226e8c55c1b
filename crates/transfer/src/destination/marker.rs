//! The state of an import, in one hash in each shard, and in each pinned database that it may write.
//!
//! The marker names the source, the importer that owns the shard, and for each stream of the source the last batch and the position behind it.
//! A script changes it together with the data. So a batch that is sent twice runs once, and a late batch of a killed importer does not run.
//! The script uses keys of any slot of the shard, which a transaction cannot.

use std::collections::BTreeSet;
use std::sync::Arc;

use kvorum_keyspace::DATABASES;

use super::{Leader, Target, import_mode};
use crate::error::{Result, TargetError};
use crate::net::connection::{Connection, integer};
use crate::net::slots::Slots;
use crate::selection::Selection;

pub(crate) const PREFIX: &str = "kvorum-import:{";
const PINNED_MARKER: &str = "kvorum-import:{0}";
const CLAIM: &str = include_str!("claim.lua");
const RELEASE: &str = "\
local owner = redis.call('HGET', KEYS[1], 'owner')
if owner and owner ~= ARGV[1] then return redis.error_reply('IMPORTLOST another importer has taken over') end
return redis.call('DEL', KEYS[1])";
/// Runs a command on the marker, unless the importer has lost it. ARGV: owner, command, arguments.
const AS_OWNER: &str = "\
if redis.call('HGET', KEYS[1], 'owner') ~= ARGV[1] then
  return redis.error_reply('IMPORTLOST another importer has taken over, or the import was abandoned')
end
return redis.call(ARGV[2], KEYS[1], unpack(ARGV, 3))";

/// Whether a key is the marker of some import. Such a key is not data.
pub(crate) fn is_marker(key: &[u8]) -> bool {
    key.starts_with(PREFIX.as_bytes())
}

pub(crate) fn marker_name(slots: &Slots, shard: usize) -> Result<String> {
    // These tags reach every slot.
    let mut names = (0..1 << 20).map(|tag| format!("{PREFIX}{tag}}}"));
    Ok(names.find(|name| slots.shard_of(0, name.as_bytes()) == shard).ok_or(TargetError::NoSlots(shard))?)
}

/// The keys that a script beside one marker can reach: a pinned database, or the rest of a shard.
#[derive(Clone)]
pub(super) struct Scope {
    pub(super) shard: usize,
    /// The database of the marker.
    pub(super) db: u32,
    pub(super) marker: String,
}

impl Scope {
    /// The scope of each shard, in their order, and then those of the pinned databases.
    fn all(target: &Target) -> Result<Vec<Scope>> {
        let mut scopes = Vec::new();
        for shard in 0..target.slots.shards() {
            scopes.push(Scope { shard, db: 0, marker: marker_name(&target.slots, shard)? });
        }
        let pinned = (1..DATABASES.into()).filter(|_| target.has_pinned_databases()).filter_map(|db| {
            Some(Scope { shard: target.slots.home_of(db)?, db, marker: PINNED_MARKER.to_owned() })
        });
        scopes.extend(pinned);
        Ok(scopes)
    }

    pub(super) fn reaches(&self, target: &Target, db: u32) -> bool {
        db == self.db || !target.has_pinned_databases()
    }

    pub(super) fn leader(&self, target: &Target) -> Leader {
        target.leader(self.shard).in_database(self.db)
    }
}

/// Whether a transfer into this server is unfinished. False also if the user may not read the marker.
pub(crate) fn has_marker(connection: &mut Connection, marker: &str) -> Result<bool> {
    let reply = connection.call_if_allowed(&["EXISTS", marker])?;
    Ok(reply.is_some_and(|reply| reply.integer::<u64>() == Some(1)))
}

/// Deletes the markers of all shards, wherever slot migrations have taken them. Returns their source, or nothing.
pub(crate) fn remove_all(target: &Target) -> Result<String> {
    let mut leaders = target.leaders();
    let mut source = String::new();
    let mut names = BTreeSet::new();
    for (shard, leader) in leaders.iter_mut().enumerate() {
        let marker = marker_name(&target.slots, shard)?;
        let fields = leader.run(|connection| connection.call(&["HMGET", &marker, "source", "markers"]))?;
        if source.is_empty() {
            source = fields.element(0).text();
        }
        names.extend(fields.element(1).text().split(' ').map(str::to_owned).chain([marker]));
    }
    for scope in Scope::all(target)?.iter().filter(|scope| scope.db != 0) {
        scope.leader(target).run(|connection| connection.call(&["DEL", &scope.marker]))?;
    }
    // Tag 0 goes last. Every slot map has that marker, so a repetition finds the others.
    for name in names.iter().rev().filter(|name| is_marker(name.as_bytes())) {
        leaders[target.slots.shard_of(0, name.as_bytes())]
            .run(|connection| connection.call(&["DEL", name]))?;
    }
    Ok(source)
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
    scopes: Vec<Found>,
}

struct Found {
    scope: Scope,
    /// Empty without a marker, like `source` and `failure`.
    owner: String,
    source: String,
    failure: String,
    /// The fingerprint of the slot map for which the positions hold. Empty also in markers of 0.2.0.
    slots: String,
    /// The keys inside the selection.
    keys: u64,
}

impl Inspection {
    pub(crate) fn of(target: &Arc<Target>, existing: Existing, selection: &Selection) -> Result<Inspection> {
        let mut scopes = Vec::new();
        let is_selected = |scope: &Scope| scope.db == 0 || selection.source_db(scope.db).is_some();
        for scope in Scope::all(target)?.into_iter().filter(is_selected) {
            scopes.push(scope.leader(target).run(|connection| {
                let fields =
                    connection.call(&["HMGET", &scope.marker, "owner", "source", "failure", "slots"])?;
                let [owner, source, failure, slots] = [0, 1, 2, 3].map(|index| fields.element(index).text());
                let keys = selection.count_on_target(connection, |db| scope.reaches(target, db))?;
                Ok(Found { scope: scope.clone(), owner, source, failure, slots, keys })
            })?);
        }
        Ok(Inspection { target: Arc::clone(target), existing, selection: selection.clone(), scopes })
    }

    /// The source of the import that this one would continue.
    pub(crate) fn unfinished(&self) -> Option<&str> {
        let sources = self.scopes.iter().map(|found| Selection::unqualified(&found.source));
        sources.filter(|_| self.existing != Existing::Flush).find(|source| !source.is_empty())
    }

    /// Makes sure that an import from this source overwrites nothing unasked.
    pub(crate) fn admit(&self, source: &str) -> Result<()> {
        if self.existing == Existing::Flush {
            return Ok(());
        }
        for found in self.scopes.iter().filter(|found| !found.owner.is_empty()) {
            if Selection::unqualified(&found.source) != source {
                return Err(TargetError::OtherImport { source_id: found.source.clone() }.into());
            }
            if found.source != self.selection.qualify(source) {
                return Err(TargetError::OtherSelection.into());
            }
            if !found.slots.is_empty() && found.slots != self.target.slots.fingerprint().to_string() {
                return Err(TargetError::SlotsChanged.into());
            }
            if !found.failure.is_empty() {
                return Err(TargetError::FailedImport { recorded_reply: found.failure.clone() }.into());
            }
        }
        let keys: u64 =
            self.scopes.iter().filter(|found| found.owner.is_empty()).map(|found| found.keys).sum();
        if keys > 0 && self.existing == Existing::Refuse {
            return Err(match self.selection.is_everything() {
                true => TargetError::NotEmpty(keys).into(),
                false => TargetError::SelectionNotEmpty(keys).into(),
            });
        }
        Ok(())
    }

    /// Takes over all shards, for a source with this number of streams. This is the first write. Pinned databases
    /// other than `databases` get no marker, because their clients could delete it.
    pub(crate) fn claim(
        mut self,
        source: &str,
        streams: usize,
        databases: &BTreeSet<u32>,
    ) -> Result<Arc<Claim>> {
        self.admit(source)?;
        self.target.check_slots()?;
        let source: &str = &self.selection.qualify(source);
        let (owner, streams) = (unique_id(), streams.to_string());
        let flushes = self.existing == Existing::Flush;
        self.scopes.retain(|Found { scope, owner, .. }| {
            scope.db == 0 || databases.contains(&scope.db) || !owner.is_empty() && !flushes
        });
        let scopes: Vec<_> = self.scopes.iter().map(|found| found.scope.clone()).collect();
        let of_shards = scopes.iter().filter(|scope| scope.db == 0);
        let markers: Vec<_> = of_shards.map(|scope| scope.marker.as_str()).collect();
        let layout = ["slots", &self.target.slots.fingerprint().to_string(), "markers", &markers.join(" ")];
        let mut places = Vec::new();
        for Found { scope, owner: seen_owner, .. } in &self.scopes {
            let (seen_owner, flush) = match (flushes, scope.db) {
                (false, _) => (seen_owner.as_str(), "keep"),
                (true, 0) => (seen_owner.as_str(), "flush"),
                // It was flushed with its shard.
                (true, _) => ("", "keep"),
            };
            let command = ["EVAL", CLAIM, "1", &scope.marker, &owner, source, seen_owner, &streams, flush];
            let mut leader = scope.leader(&self.target);
            let reply = leader.run(|connection| connection.call(&[&command[..], &layout].concat()))?;
            let of_shard = reply.elements().iter().map(|place| {
                Ok(Place { position: integer(place.element(0))?, db: integer(place.element(1))? })
            });
            places.push(of_shard.collect::<Result<_>>()?);
        }
        Ok(Arc::new(Claim { target: self.target, owner, source: source.to_owned(), scopes, places }))
    }
}

/// The right to write to all shards, until another importer claims them.
#[derive(Clone)]
pub(crate) struct Claim {
    pub(crate) target: Arc<Target>,
    pub(super) owner: String,
    pub(super) source: String,
    /// Those of the shards come first.
    pub(super) scopes: Vec<Scope>,
    /// For each scope and stream, the place up to which earlier importers have come.
    pub(super) places: Vec<Vec<Place>>,
}

impl Claim {
    /// Takes the shards over from this claim, whose batches no longer run, and clears the failure of a command.
    pub(crate) fn renew(&self) -> Result<Arc<Claim>> {
        let owner = unique_id();
        let streams = self.places[0].len().to_string();
        for scope @ Scope { marker, .. } in &self.scopes {
            scope.leader(&self.target).run(|connection| {
                connection.call(&[
                    "EVAL",
                    CLAIM,
                    "1",
                    marker,
                    &owner,
                    &self.source,
                    &self.owner,
                    &streams,
                    "keep",
                ])?;
                connection.call(&["EVAL", AS_OWNER, "1", marker, &owner, "HDEL", "failure"])
            })?;
        }
        Ok(Arc::new(Claim { owner, ..self.clone() }))
    }

    /// The identity that an earlier importer has recorded for a stream; empty if there is none.
    pub(crate) fn source_identity(&self, stream: usize) -> Result<String> {
        self.as_owner(&mut self.target.leader(0), 0, &["HGET", &format!("identity:{stream}")])
    }

    /// `leader` is that of the first shard.
    pub(crate) fn record_source_identity(
        &self,
        leader: &mut Leader,
        stream: usize,
        identity: &str,
    ) -> Result<()> {
        self.as_owner(leader, 0, &["HSET", &format!("identity:{stream}"), identity]).map(drop)
    }

    /// Ends the import and `import-mode`. The markers go last, so that an importer that is killed here can be started again.
    pub(crate) fn release(&self) -> Result<()> {
        let mut leaders: Vec<_> = self.scopes.iter().map(|scope| scope.leader(&self.target)).collect();
        // A shard without the marker may have been flushed, and another importer still needs the mode.
        for (scope, leader) in leaders.iter_mut().enumerate() {
            self.as_owner(leader, scope, &["EXISTS"])?;
        }
        import_mode::end(&self.target)?;
        // Only the markers of the shards tell an export that the import is unfinished.
        for (Scope { marker, .. }, leader) in self.scopes.iter().zip(&mut leaders).rev() {
            leader.run(|connection| connection.call(&["EVAL", RELEASE, "1", marker, &self.owner]))?;
        }
        Ok(())
    }

    fn as_owner(&self, leader: &mut Leader, scope: usize, command: &[&str]) -> Result<String> {
        let script: [&str; 5] = ["EVAL", AS_OWNER, "1", &self.scopes[scope].marker, &self.owner];
        let words = [&script[..], command].concat();
        Ok(leader.run(|connection| connection.call(&words))?.text())
    }
}
