//! What the keyspace does when its clock differs from the wall clocks.

use crate::copies::Mutation;
use crate::keyspace::checksum::Change;
use crate::value::wall_time::{convert_times, has_times};
use crate::{ClockOffset, Key, Keyspace, Slot};

/// The keys whose names are copied at once.
const BATCH_KEYS: usize = 1024;

impl Keyspace {
    /// The lead of the shard's clock over the wall time of clients.
    pub fn clock_offset(&self) -> ClockOffset {
        self.rules.limits.clock_offset
    }

    /// Adds to all TTLs and idle times, because the clock jumps by as much, to `now_ms`. This visits every key.
    pub fn shift_times(&mut self, by_ms: u64, now_ms: u64) {
        self.sequence += 1;
        self.checksum.note(0, self.sequence, &Change { number: Some(by_ms), ..Change::of("shift", b"") });
        for db in 0..self.databases() {
            for slot in self.tables(db).slots().collect::<Vec<Slot>>() {
                let mut from = Some(0);
                while let Some(hash) = from {
                    let names;
                    (names, from) = self.keys_with_times(db, slot, hash);
                    for bytes in &names {
                        self.shift_key(db, Key { bytes, at: self.locate(bytes) }, ClockOffset(by_ms), now_ms);
                    }
                }
            }
        }
    }

    /// A batch of keys from this hash on, and the hash at which the next batch starts.
    fn keys_with_times(&self, db: u16, slot: Slot, from: u64) -> (Vec<Vec<u8>>, Option<u64>) {
        let mut names = Vec::new();
        let mut last = from;
        let mut next = None;
        self.tables(db).visit_slot(slot, from, &mut |hash, name, record| {
            if names.len() >= BATCH_KEYS && hash != last {
                next = Some(hash);
            } else if record.deadline_ms.is_some() || has_times(record.value) {
                names.push(name.to_vec());
                last = hash;
            }
            next.is_none()
        });
        (names, next)
    }

    fn shift_key(&mut self, db: u16, key: Key<'_>, by: ClockOffset, now_ms: u64) {
        let Some(record) = self.tables(db).get(key.bytes, key.at) else { return };
        let deadline_ms = record.deadline_ms.map(|deadline| by.to_shard(deadline));
        if has_times(record.value) {
            self.before_change(db, key, Mutation::Edit);
            self.edit(db, key, (self.sequence, now_ms), |form, data, rules| {
                Some(convert_times(form?, data, rules, &|ms| by.to_shard(ms)))
            });
            self.schedule_claims(db, key.bytes);
        }
        self.before_change(db, key, Mutation::Retime);
        self.databases[usize::from(db)].set_deadline(key.bytes, key.at, self.sequence, deadline_ms);
    }
}
