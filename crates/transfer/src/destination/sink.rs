//! Takes the keys and commands of one stream of the source, and spreads them over the shards.
//!
//! The stream consists of units: a key, a command or a transaction. The position behind a unit grows from unit to unit. A batch holds whole
//! units. A shard does not get the units that it had before this importer started.

use std::sync::Arc;

use super::batch::Batch;
pub(crate) use super::batch::Delivery;
use super::lane::{Backlog, Lane};
use super::lease::WriteLease;
use super::marker::{Claim, Place, is_marker};
use crate::error::Result;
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
    shards: Vec<Shard>,
    backlog: Arc<Backlog>,
    backlog_bytes: u64,
    batch_bytes: u64,
    /// The place behind the current unit.
    place: Place,
    /// The place before the current unit, until the unit adds its first command.
    unit_start: Option<Place>,
}

struct Shard {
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
        let mut shards = Vec::new();
        for (shard, places) in claim.places.iter().enumerate() {
            let recorded = places.get(stream).copied().unwrap_or_default();
            let lease = (delivery == Delivery::Leased).then(|| WriteLease::acquire(claim, shard, stream));
            let lane = Lane::start(&claim.target, shard, lease.transpose()?, &backlog)?;
            shards.push(Shard { lane, batch: Batch::new(delivery), sequence: 0, recorded });
        }
        let backlog_bytes = BACKLOG_BYTES / claim.places[0].len().max(1) as u64;
        let batch_bytes = BATCH_BYTES.min(backlog_bytes / shards.len() as u64 / 2);
        let places = shards.iter().map(|shard| shard.recorded);
        let place = places.min_by_key(|place| place.position).unwrap_or_default();
        Ok(Sink {
            claim: Arc::clone(claim),
            stream,
            delivery,
            shards,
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
        for shard in 0..self.shards.len() {
            if self.shards[shard].batch.len() >= self.batch_bytes {
                self.send(shard);
                self.backlog.wait(self.backlog_bytes)?;
            }
        }
        self.unit_start = Some(self.place);
        self.place = place;
        Ok(())
    }

    /// Begins a unit of a stream that has no positions, and so begins again with each importer.
    pub(crate) fn begin_next(&mut self) -> Result<()> {
        let recorded = self.shards.iter().map(|shard| shard.recorded.position);
        let position = recorded.fold(self.place.position, u64::max) + 1;
        self.begin(Place { position, db: 0 })
    }

    pub(crate) fn command(&mut self, shard: usize, db: u32, words: &[&[u8]]) {
        self.unit_start = None;
        if let Some(batch) = self.batch(shard) {
            batch.command(db, words);
        }
    }

    /// Replaces a key. An unsupported value is left out.
    pub(crate) fn key(&mut self, entry: Entry) -> Result<()> {
        let Entry { db, key, value, deadline_ms, usage } = entry;
        let slots = &self.claim.target.slots;
        let shard = slots.shard_of(&key);
        let has_slots = slots.is_cluster || self.delivery == Delivery::Leased;
        let Some(batch) = self.batch(shard).filter(|_| !is_marker(&key)) else { return Ok(()) };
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
        for shard in 0..self.shards.len() {
            if self.batch(shard).is_none() {
                continue;
            }
            if let Some(unit_start) = self.unit_start {
                // These batches record the place before the unit, so an interrupted purge is repeated.
                let unit_end = std::mem::replace(&mut self.place, unit_start);
                self.purge_by_pages(shard, db, selection)?;
                self.place = unit_end;
            } else {
                // A transaction cannot span batches, so the script has to find the keys.
                for pattern in selection.target_patterns() {
                    self.command(shard, db, &[b"PURGE", &pattern]);
                }
            }
        }
        Ok(())
    }

    fn purge_by_pages(&mut self, shard: usize, db: u32, selection: &Selection) -> Result<()> {
        self.send(shard);
        self.backlog.wait(0)?;
        let mut leader = self.claim.target.leader(shard);
        let mut scan = Scan::new(db);
        while let Some(keys) = leader.run(|connection| scan.page(connection))? {
            for key in keys.iter().filter(|key| selection.to_source(db, key).is_some()) {
                self.shards[shard].batch.command(db, &[b"UNLINK", key]);
            }
            self.send(shard);
            self.backlog.wait(self.backlog_bytes)?;
        }
        Ok(())
    }

    /// Runs a subcommand of FUNCTION on every shard. No script can do that, so the command must bear repetition.
    pub(crate) fn function(&mut self, words: &[&[u8]]) -> Result<()> {
        for shard in 0..self.shards.len() {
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
            (0..self.shards.len()).for_each(|shard| self.send(shard));
            self.backlog.wait(0)?;
        }
        for shard in 0..self.shards.len() {
            if self.batch(shard).is_some() {
                let batch = match self.delivery {
                    Delivery::AtLeastOnce | Delivery::Leased => Batch::new(Delivery::ExactlyOnce),
                    Delivery::ExactlyOnce => self.take(shard),
                };
                self.send_script(shard, batch);
            }
        }
        self.backlog.wait(0)
    }

    /// The batch of a shard, unless the shard has the current unit already.
    fn batch(&mut self, shard: usize) -> Option<&mut Batch> {
        let shard = &mut self.shards[shard];
        (self.place.position > shard.recorded.position).then_some(&mut shard.batch)
    }

    fn take(&mut self, shard: usize) -> Batch {
        std::mem::replace(&mut self.shards[shard].batch, Batch::new(self.delivery))
    }

    fn send(&mut self, shard: usize) {
        let batch = self.take(shard);
        match self.delivery {
            _ if batch.len() == 0 => {}
            Delivery::AtLeastOnce | Delivery::Leased => self.shards[shard].lane.send(batch.into_pipeline()),
            Delivery::ExactlyOnce => self.send_script(shard, batch),
        }
    }

    fn send_script(&mut self, index: usize, batch: Batch) {
        let (claim, shard) = (&self.claim, &mut self.shards[index]);
        shard.sequence += 1;
        shard.recorded = self.place;
        let numbers = [self.stream as u64, shard.sequence, self.place.position, self.place.db.into()];
        let [stream, sequence, position, db] = numbers.map(|number| number.to_string());
        let head = [&claim.markers[index], &claim.owner, &claim.source, &stream, &sequence, &position, &db];
        shard.lane.send(batch.into_script(&head.map(String::as_str)));
    }
}
