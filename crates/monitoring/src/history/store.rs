//! The records of the history in sled. See crates/monitoring/FORMATS.md.
//!
//! A key is the kind of record, a time and two numbers, all big-endian, so that the records of a kind lie in the order of time. Values are JSON.
//! Figures and slow commands are added to one record of each [`Span`] as they come: the longer the span, the longer the step of its records.

use super::{News, Past, Span, Summary};
use crate::details::{Details, Slow};
use crate::events::incidents::incidents;
use crate::events::journal::{Fact, Note, Notes};
use crate::samples::totals::Totals;
use crate::samples::{self, COLUMNS, Row, STEP_MS, Sample};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

pub(super) type Error = Box<dyn std::error::Error + Send + Sync>;
pub(super) type Result<T> = std::result::Result<T, Error>;

const FORMAT: u32 = 1;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;

/// Kinds of records. The number of its span is added to those of samples, slow commands and totals.
const OWNER: u8 = 0;
const MARKS: u8 = 1;
const NOTE: u8 = 2;
const SAMPLE: u8 = 0x10;
const SLOW: u8 = 0x20;
const TOTALS: u8 = 0x30;

/// Most notes, and most events of one answer.
const NOTES: usize = 5_000;
const EVENTS: usize = 500;

type Key = [u8; 25];

fn key(kind: u8, at_ms: u64, server: u64, id: u64) -> Key {
    let mut key = [kind; 25];
    for (place, number) in key[1..].chunks_mut(8).zip([at_ms, server, id]) {
        place.copy_from_slice(&number.to_be_bytes());
    }
    key
}

fn server_of(key: &[u8]) -> u64 {
    key.get(9..17).and_then(|bytes| bytes.try_into().ok()).map_or(0, u64::from_be_bytes)
}

impl Span {
    /// The steps of its figures, and of its slow commands.
    fn steps_ms(self) -> (u64, u64) {
        match self {
            Span::Minutes => (STEP_MS, MINUTE_MS),
            Span::Hour => (20_000, 5 * MINUTE_MS),
            Span::Day => (5 * MINUTE_MS, HOUR_MS),
            Span::Week => (30 * MINUTE_MS, 6 * HOUR_MS),
        }
    }
}

/// An open store.
pub(super) struct Store {
    db: sled::Db,
    days: u64,
    summary: Summary,
    /// When old records were last removed.
    tidied_ms: u64,
}

/// sled allocates zeroed histograms and page tables of this size, and writes hardly any of them.
const SLED_UNTOUCHED_BYTES: u64 = 26 << 20;

impl Store {
    pub(super) fn open(dir: &Path, cluster_id: &str, days: u64) -> Result<Store> {
        let config = sled::Config::new().path(dir).cache_capacity(1 << 20).flush_every_ms(Some(10_000));
        // A store that was just closed keeps its lock until its threads have ended.
        let is_locked = |error: &sled::Error| error.to_string().contains("could not acquire lock");
        let mut opened = config.open();
        for _ in 0..40 {
            if opened.as_ref().is_err_and(is_locked) {
                std::thread::sleep(Duration::from_millis(50));
                opened = config.open();
            }
        }
        let mut store = Store { db: opened?, days, summary: Summary::default(), tidied_ms: 0 };
        kvorum_frontend::set_untouched_bytes(SLED_UNTOUCHED_BYTES);
        let owner = (FORMAT, cluster_id.to_owned());
        match store.get::<(u32, String)>(&key(OWNER, 0, 0, 0))? {
            None => drop(store.db.insert(key(OWNER, 0, 0, 0), serde_json::to_vec(&owner)?)?),
            Some(found) if found != owner => {
                return Err("it belongs to another cluster or has an unknown format".into());
            }
            Some(_) => {}
        }
        let marks = store.get(&key(MARKS, 0, 0, 0))?.unwrap_or_default();
        (store.summary.samples, store.summary.notes, store.summary.slow_ms) = marks;
        Ok(store)
    }

    pub(super) fn summary(&self) -> Summary {
        self.summary.clone()
    }

    pub(super) fn bytes(&self) -> Result<u64> {
        Ok(self.db.size_on_disk()?)
    }

    /// When a span begins. The longest one reaches as far as the history.
    fn begin_ms(&self, span: Span, now_ms: u64) -> u64 {
        now_ms.saturating_sub(match span {
            Span::Minutes => samples::SAMPLES as u64 * STEP_MS,
            Span::Hour => HOUR_MS,
            Span::Day => DAY_MS,
            Span::Week => self.days * DAY_MS,
        })
    }

    fn get<T: DeserializeOwned>(&self, key: &Key) -> Result<Option<T>> {
        Ok(self.db.get(key)?.map(|bytes| serde_json::from_slice(&bytes)).transpose()?)
    }

    /// The records of a kind from a time on, each with its server.
    fn since<T: DeserializeOwned>(&self, kind: u8, from_ms: u64) -> Result<Vec<(u64, T)>> {
        self.records(key(kind, from_ms, 0, 0)..key(kind + 1, 0, 0, 0))
    }

    fn records<T: DeserializeOwned>(&self, keys: Range<Key>) -> Result<Vec<(u64, T)>> {
        self.db
            .range(keys)
            .map(|record| {
                record
                    .map_err(Error::from)
                    .and_then(|(key, value)| Ok((server_of(&key), serde_json::from_slice(&value)?)))
            })
            .collect()
    }

    /// The record that a write is about to change.
    fn changed<'a, T: DeserializeOwned + Default>(
        &self,
        changes: &'a mut BTreeMap<Key, T>,
        key: Key,
    ) -> Result<&'a mut T> {
        Ok(match changes.entry(key) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(place) => place.insert(self.get(&key)?.unwrap_or_default()),
        })
    }

    /// The totals that change when these samples are written. A step of the last minutes is a single time, and needs none.
    fn changed_totals(&self, samples: &BTreeMap<Key, Sample>) -> Result<BTreeMap<Key, Totals>> {
        let finest = |at_ms| key(SAMPLE + Span::Minutes as u8, at_ms, 0, 0);
        let times: BTreeSet<u64> =
            samples.range(finest(0)..finest(u64::MAX)).map(|(_, sample)| sample.at_ms).collect();
        let mut changes: BTreeMap<Key, Totals> = BTreeMap::new();
        for at_ms in times {
            let keys = finest(at_ms)..finest(at_ms + 1);
            let stored = self.records::<Sample>(keys.clone())?;
            let mut servers: BTreeMap<u64, &Sample> =
                stored.iter().map(|(server, sample)| (*server, sample)).collect();
            servers.extend(samples.range(keys).map(|(key, sample)| (server_of(key), sample)));
            let part = Totals::of(&Vec::from_iter(servers.into_values()));
            for span in [Span::Hour, Span::Day, Span::Week] {
                let step = key(TOTALS + span as u8, at_ms.next_multiple_of(span.steps_ms().0), 0, 0);
                self.changed(&mut changes, step)?.add(part, stored.is_empty());
            }
        }
        Ok(changes)
    }

    /// Writes the news and the marks at once, so that nothing counts twice.
    pub(super) fn write(&mut self, news: News, now_ms: u64) -> Result<()> {
        let (mut samples, mut notes, mut slow) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        let mut marks = self.summary.clone();
        for (server, new) in news.samples {
            // A clock that was set back must not silence a server.
            let known =
                marks.samples.get(&server).copied().filter(|at_ms| *at_ms < now_ms + HOUR_MS).unwrap_or(0);
            for sample in new.iter().filter(|sample| sample.at_ms > known) {
                for span in Span::ALL {
                    let at_ms = sample.at_ms.next_multiple_of(span.steps_ms().0);
                    let sum: &mut Sample =
                        self.changed(&mut samples, key(SAMPLE + span as u8, at_ms, server, 0))?;
                    sum.add(sample, at_ms);
                }
                marks.samples.insert(server, sample.at_ms);
            }
        }
        for (server, new) in news.notes {
            for note in new {
                marks.notes.insert(server, note.id);
                // Snapshots are too frequent.
                if !matches!(note.fact, Fact::Snapshot { .. }) {
                    notes.insert(key(NOTE, note.at_ms, server, note.id), note);
                }
            }
        }
        for command in news.slow.into_iter().filter(|command| command.last_ms > self.summary.slow_ms) {
            marks.slow_ms = marks.slow_ms.max(command.last_ms);
            for span in Span::ALL {
                let at_ms = command.last_ms.next_multiple_of(span.steps_ms().1);
                let all: &mut Vec<Slow> = self.changed(&mut slow, key(SLOW + span as u8, at_ms, 0, 0))?;
                *all = worst([std::mem::take(all), vec![command.clone()]]);
            }
        }
        let mut batch = sled::Batch::default();
        put(&mut batch, &samples)?;
        put(&mut batch, &self.changed_totals(&samples)?)?;
        put(&mut batch, &notes)?;
        put(&mut batch, &slow)?;
        put(&mut batch, &[(key(MARKS, 0, 0, 0), (&marks.samples, &marks.notes, marks.slow_ms))].into())?;
        self.db.apply_batch(batch)?;
        self.summary = marks;
        let is_due = now_ms.abs_diff(self.tidied_ms) >= MINUTE_MS;
        if is_due {
            self.tidy(now_ms)?;
        }
        if is_due || !slow.is_empty() {
            for span in Span::ALL {
                let records = self.since(SLOW + span as u8, self.begin_ms(span, now_ms))?;
                self.summary.slow.insert(span, worst(records.into_iter().map(|(_, all)| all)));
            }
        }
        // This reaches the kernel. sled's own thread syncs the file.
        self.db.flush()?;
        Ok(())
    }

    /// Removes the records that are too old, or too many.
    fn tidy(&mut self, now_ms: u64) -> Result<()> {
        self.tidied_ms = now_ms;
        let of_span =
            |span| [SAMPLE, SLOW, TOTALS].map(|kind| (kind + span as u8, self.begin_ms(span, now_ms)));
        for (kind, from_ms) in
            Span::ALL.into_iter().flat_map(of_span).chain([(NOTE, self.begin_ms(Span::Week, now_ms))])
        {
            for old in self.db.range(key(kind, 0, 0, 0)..key(kind, from_ms, 0, 0)).keys() {
                self.db.remove(old?)?;
            }
        }
        let notes = || self.db.scan_prefix([NOTE]).keys();
        for old in notes().take(notes().take_while(sled::Result::is_ok).count().saturating_sub(NOTES)) {
            self.db.remove(old?)?;
        }
        Ok(())
    }

    /// The figures of each server.
    pub(super) fn samples(&self, span: Span, now_ms: u64) -> Result<BTreeMap<u64, Vec<Sample>>> {
        let mut servers: BTreeMap<u64, Vec<Sample>> = BTreeMap::new();
        for (server, sample) in self.since(SAMPLE + span as u8, self.begin_ms(span, now_ms))? {
            servers.entry(server).or_default().push(sample);
        }
        Ok(servers)
    }

    /// The rows of the steps that are over.
    fn rows(&self, span: Span, now_ms: u64) -> Result<Vec<Row>> {
        let records = self.since::<Sample>(SAMPLE + span as u8, self.begin_ms(span, now_ms))?;
        let over: Vec<&Sample> =
            records.iter().map(|(_, sample)| sample).filter(|sample| sample.at_ms <= now_ms).collect();
        let row = |step: &[&Sample]| {
            let at_ms = step[0].at_ms;
            let totals = self.get(&key(TOTALS + span as u8, at_ms, 0, 0))?;
            Ok(samples::row(at_ms, step, totals.unwrap_or_else(|| Totals::of(step))))
        };
        over.chunk_by(|one, next| one.at_ms == next.at_ms).map(row).collect()
    }

    pub(super) fn past(&self, span: Span, mut notes: Notes, now_ms: u64) -> Result<Past> {
        // An event may have begun before the span.
        for (server, note) in self.since::<Note>(NOTE, 0)? {
            notes.entry(server).or_default().push(note);
        }
        for own in notes.values_mut() {
            own.sort_by_key(|note| note.id);
            own.dedup_by_key(|note| note.id);
        }
        let from_ms = self.begin_ms(span, now_ms);
        let events = incidents(&notes)
            .into_iter()
            .filter(|event| event.until_ms.is_none_or(|until_ms| until_ms >= from_ms));
        Ok(Past {
            step_ms: span.steps_ms().0,
            columns: &COLUMNS,
            rows: self.rows(span, now_ms)?,
            events: events.take(EVENTS).collect(),
        })
    }
}

fn put<T: Serialize>(batch: &mut sled::Batch, records: &BTreeMap<Key, T>) -> Result<()> {
    for (key, value) in records {
        batch.insert(&key[..], serde_json::to_vec(value)?);
    }
    Ok(())
}

/// Joins lists of slow commands, and keeps the slowest.
fn worst(lists: impl IntoIterator<Item = Vec<Slow>>) -> Vec<Slow> {
    let mut all = Details::default();
    lists.into_iter().for_each(|slow| all.add(Details { slow, ..Details::default() }));
    all.slow
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;
    use std::fs;

    /// Records expire, so this test reads them at the time of their recording, which a server cannot do.
    #[test]
    fn the_history_of_each_release_shows_what_that_release_showed() {
        check_history_of("0021cce");
        check_history_of("9df63f1");
        check_history_of("ffd3d35");
    }

    fn check_history_of(commit: &str) {
        let recorded =
            Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../tests/released/{commit}-history"));
        let read = |name: &str| fs::read(recorded.join(name)).unwrap();
        let dir = tempfile::tempdir().unwrap();
        for name in ["conf", "db"] {
            fs::write(dir.path().join(name), read(name)).unwrap();
        }
        // The labels of events are not stored, and 0.2 words these two differently.
        let expected = String::from_utf8(read("expected.json"))
            .unwrap()
            .replace("leads instead of", "took over from")
            .replace(
                "because an operator or a client asked for it",
                "at the request of an operator or client",
            );
        let expected: Value = serde_json::from_str(&expected).unwrap();
        let now_ms = expected["now_ms"].as_u64().unwrap();
        let mut store = Store::open(dir.path(), expected["cluster_id"].as_str().unwrap(), 7).unwrap();
        for span in [Span::Minutes, Span::Hour] {
            let mut past = store.past(span, Notes::new(), now_ms).unwrap();
            // The shutdown added events after the responses were recorded.
            past.events.retain(|event| event.at_ms <= now_ms);
            assert!(!past.rows.is_empty() && !past.events.is_empty());
            // Both sides are parsed from text, so that floats are rounded in the same way.
            let mut shown: Value = serde_json::from_str(&serde_json::to_string(&past).unwrap()).unwrap();
            // No release has this column, so it must be empty.
            assert_eq!(shown["columns"].as_array_mut().unwrap().pop().unwrap(), "proxy_hit_ratio");
            for row in shown["rows"].as_array_mut().unwrap() {
                assert_eq!(row.as_array_mut().unwrap().pop(), Some(Value::Null));
            }
            assert_eq!(shown, expected["spans"][span.name()], "{span:?}");
        }
        store.write(News::default(), now_ms).unwrap();
        for span in Span::ALL {
            assert_eq!(store.samples(span, now_ms).unwrap().len(), 3, "{span:?}");
            assert!(store.summary.slow[&span].iter().any(|slow| slow.command == "KEYS"), "{span:?}");
        }
    }
}
