//! Takes the keys and commands of one stream of the source, and spreads them over the shards and pinned databases.
//!
//! The stream consists of units: a key, a command or a transaction. The position behind a unit grows from unit to unit. A batch holds whole
//! units. A shard does not get the units that it had before this importer started.

use std::sync::Arc;

use super::batch::Batch;
pub(crate) use super::batch::Delivery;
use super::lane::{Backlog, Lane};
use super::lease::WriteLease;
use super::marker::{Claim, Place, is_marker};
use crate::error::{Result, TargetError};
use crate::format::rdb::{Entry, Usage};
use crate::format::value::{Dump, Value};
use crate::net::keyspace::Scan;
use crate::selection::Selection;

/// Most bytes that all streams together have on their way.
const BACKLOG_BYTES: u64 = 16 << 20;
/// A batch is sent when it has this size, or less when many lanes share the memory.
const BATCH_BYTES: u64 = 128 << 10;

pub(crate) struct Sink {
    claim: Arc<Claim>,
    stream: usize,
    delivery: Delivery,
    /// One for each scope of the claim.
    outlets: Vec<Outlet>,
    backlog: Arc<Backlog>,
    backlog_bytes: u64,
    batch_bytes: u64,
    /// The place behind the current unit.
    place: Place,
    /// The place before the current unit, until the unit adds its first command.
    unit_start: Option<Place>,
}

struct Outlet {
    lane: Lane,
    batch: Batch,
    /// The number of the last script that was sent.
    sequence: u64,
    /// The place that the marker has when all scripts have run.
    recorded: Place,
}

impl Sink {
    pub(crate) fn open(claim: &Arc<Claim>, stream: usize, delivery: Delivery) -> Result<Sink> {
        let backlog = Arc::default();
        let mut outlets = Vec::new();
        for (scope, places) in claim.scopes.iter().zip(&claim.places) {
            let recorded = places.get(stream).copied().unwrap_or_default();
            let lease =
                (delivery == Delivery::Leased).then(|| WriteLease::acquire(claim, scope.shard, stream));
            let lane = Lane::start(&claim.target, scope, lease.transpose()?, &backlog)?;
            outlets.push(Outlet { lane, batch: Batch::new(delivery), sequence: 0, recorded });
        }
        let backlog_bytes = BACKLOG_BYTES / claim.places[0].len().max(1) as u64;
        let batch_bytes = BATCH_BYTES.min(backlog_bytes / outlets.len() as u64 / 2);
        let places = outlets.iter().map(|outlet| outlet.recorded);
        let place = places.min_by_key(|place| place.position).unwrap_or_default();
        Ok(Sink {
            claim: Arc::clone(claim),
            stream,
            delivery,
            outlets,
            backlog,
            backlog_bytes,
            batch_bytes,
            place,
            unit_start: None,
        })
    }

    /// The place behind the current unit. In a new sink, it is the place up to which all shards have the stream.
    pub(crate) fn place(&self) -> Place {
        self.place
    }

    /// Ends the current unit, and begins the one that ends at `place`. Waits while the shards are behind.
    pub(crate) fn begin(&mut self, place: Place) -> Result<()> {
        for scope in 0..self.outlets.len() {
            if self.outlets[scope].batch.len() >= self.batch_bytes {
                self.send(scope);
                self.backlog.wait(self.backlog_bytes)?;
            }
        }
        self.unit_start = Some(self.place);
        self.place = place;
        Ok(())
    }

    /// Begins a unit of a stream that has no positions, and so begins again with each importer.
    pub(crate) fn begin_next(&mut self) -> Result<()> {
        let recorded = self.outlets.iter().map(|outlet| outlet.recorded.position);
        let position = recorded.fold(self.place.position, u64::max) + 1;
        self.begin(Place { position, db: 0 })
    }

    pub(crate) fn command(&mut self, shard: usize, db: u32, words: &[&[u8]]) -> Result<()> {
        self.add(self.scope_of(shard, db)?, db, words);
        Ok(())
    }

    /// Runs FLUSHALL, or FLUSHDB in a database.
    pub(crate) fn flush(&mut self, db: u32, name: &[u8]) {
        for scope in 0..self.outlets.len() {
            let own_db = self.claim.scopes[scope].db;
            if !self.claim.target.has_pinned_databases() {
                self.add(scope, db, &[name]);
            } else if own_db == db || name == b"FLUSHALL" {
                // FLUSHALL would overtake or trail the batches of the shard's pinned databases.
                self.add(scope, own_db, &[b"FLUSHDB"]);
            }
        }
    }

    /// Replaces a key. An unsupported value is left out.
    pub(crate) fn key(&mut self, entry: Entry) -> Result<()> {
        let Entry { db, key, value, deadline_ms, usage } = entry;
        let slots = &self.claim.target.slots;
        let scope = self.scope_of(slots.shard_of(db, &key), db)?;
        let db = self.db_in_batch(scope, db);
        let has_slots = slots.is_cluster || self.delivery == Delivery::Leased;
        let Some(batch) = self.batch(scope).filter(|_| !is_marker(&key)) else { return Ok(()) };
        let mut digits = itoa::Buffer::new();
        // For RESTORE, 0 means no deadline.
        let deadline = digits.format(deadline_ms.map_or(0, |deadline| deadline.max(1))).as_bytes();
        let dump = match value {
            Value::Text(text) if usage.is_some() => Dump::of_text(&text),
            Value::Dump(dump) => dump,
            Value::Text(text) => {
                match deadline_ms {
                    Some(_) => batch.command(db, &[b"SET", &key, &text, b"PXAT", deadline]),
                    None if has_slots => batch.command(db, &[b"SET", &key, &text]),
                    None => batch.string(db, &key, &text),
                }
                return Ok(());
            }
            Value::Unsupported(_) => return Ok(()),
        };
        let mut digits = itoa::Buffer::new();
        let options: &[&[u8]] = match usage {
            Some(Usage::IdleSeconds(idle)) => {
                &[b"REPLACE", b"ABSTTL", b"IDLETIME", digits.format(idle).as_bytes()]
            }
            Some(Usage::Frequency(uses)) => &[b"REPLACE", b"ABSTTL", b"FREQ", digits.format(uses).as_bytes()],
            None => &[b"REPLACE", b"ABSTTL"],
        };
        Ok(batch.with_dump(db, &[b"RESTORE", &key, deadline], dump, options)?)
    }

    /// Deletes the selected keys of a database. Requires [`Delivery::ExactlyOnce`].
    pub(crate) fn purge(&mut self, db: u32, selection: &Selection) -> Result<()> {
        for scope in 0..self.outlets.len() {
            if !self.claim.scopes[scope].reaches(&self.claim.target, db) || self.batch(scope).is_none() {
                continue;
            }
            if let Some(unit_start) = self.unit_start {
                // These batches record the place before the unit, so an interrupted purge is repeated.
                let unit_end = std::mem::replace(&mut self.place, unit_start);
                self.purge_by_pages(scope, db, selection)?;
                self.place = unit_end;
            } else {
                // A transaction cannot span batches, so the script has to find the keys.
                for pattern in selection.target_patterns() {
                    self.add(scope, db, &[b"PURGE", &pattern]);
                }
            }
        }
        Ok(())
    }

    fn purge_by_pages(&mut self, scope: usize, db: u32, selection: &Selection) -> Result<()> {
        self.send(scope);
        self.backlog.wait(0)?;
        let mut leader = self.claim.scopes[scope].leader(&self.claim.target);
        let db_in_batch = self.db_in_batch(scope, db);
        let mut scan = Scan::new(db);
        while let Some(keys) = leader.run(|connection| scan.page(connection))? {
            for key in keys.iter().filter(|key| selection.to_source(db, key).is_some()) {
                self.outlets[scope].batch.command(db_in_batch, &[b"UNLINK", key]);
            }
            self.send(scope);
            self.backlog.wait(self.backlog_bytes)?;
        }
        Ok(())
    }

    /// Runs a subcommand of FUNCTION on every shard. No script can do that, so the command must bear repetition.
    pub(crate) fn function(&mut self, words: &[&[u8]]) -> Result<()> {
        for shard in 0..self.claim.target.slots.shards() {
            if self.batch(shard).is_none() {
                continue;
            }
            match self.claim.target.leader(shard).run(|connection| connection.call(words)) {
                Err(error) if error.is_permanent_rejection() && words[1].eq_ignore_ascii_case(b"DELETE") => {}
                outcome => drop(outcome?),
            }
        }
        Ok(())
    }

    /// Ends the current unit, and waits until every shard has all units and has recorded the place.
    pub(crate) fn settle(&mut self) -> Result<()> {
        if self.delivery != Delivery::ExactlyOnce {
            (0..self.outlets.len()).for_each(|scope| self.send(scope));
            self.backlog.wait(0)?;
        }
        for scope in 0..self.outlets.len() {
            if self.batch(scope).is_some() {
                let batch = match self.delivery {
                    Delivery::AtLeastOnce | Delivery::Leased => Batch::new(Delivery::ExactlyOnce),
                    Delivery::ExactlyOnce => self.take(scope),
                };
                self.send_script(scope, batch);
            }
        }
        self.backlog.wait(0)
    }

    fn scope_of(&self, shard: usize, db: u32) -> Result<usize> {
        if db == 0 || !self.claim.target.has_pinned_databases() {
            return Ok(shard);
        }
        let scope = self.claim.scopes.iter().position(|scope| scope.db == db);
        Ok(scope.ok_or(TargetError::UnclaimedDatabase(db))?)
    }

    /// A lane has selected the database of its marker, which a batch calls 0.
    fn db_in_batch(&self, scope: usize, db: u32) -> u32 {
        if db == self.claim.scopes[scope].db { 0 } else { db }
    }

    fn add(&mut self, scope: usize, db: u32, words: &[&[u8]]) {
        self.unit_start = None;
        let db = self.db_in_batch(scope, db);
        if let Some(batch) = self.batch(scope) {
            batch.command(db, words);
        }
    }

    /// The batch of a scope, unless the scope has the current unit already.
    fn batch(&mut self, scope: usize) -> Option<&mut Batch> {
        let outlet = &mut self.outlets[scope];
        (self.place.position > outlet.recorded.position).then_some(&mut outlet.batch)
    }

    fn take(&mut self, scope: usize) -> Batch {
        std::mem::replace(&mut self.outlets[scope].batch, Batch::new(self.delivery))
    }

    fn send(&mut self, scope: usize) {
        let batch = self.take(scope);
        match self.delivery {
            _ if batch.len() == 0 => {}
            Delivery::AtLeastOnce | Delivery::Leased => self.outlets[scope].lane.send(batch.into_pipeline()),
            Delivery::ExactlyOnce => self.send_script(scope, batch),
        }
    }

    fn send_script(&mut self, scope: usize, batch: Batch) {
        let (claim, outlet) = (&self.claim, &mut self.outlets[scope]);
        outlet.sequence += 1;
        outlet.recorded = self.place;
        let numbers = [self.stream as u64, outlet.sequence, self.place.position, self.place.db.into()];
        let [stream, sequence, position, db] = numbers.map(|number| number.to_string());
        let head =
            [&claim.scopes[scope].marker, &claim.owner, &claim.source, &stream, &sequence, &position, &db];
        outlet.lane.send(batch.into_script(&head.map(String::as_str)));
    }
}
