//! Expresses a value as a sequence of small commands, for values that are too large for one RESTORE.
//!
//! The commands build the value under a temporary name. Left out: the idle times of stream consumers, and the time at which a compaction
//! rule was created.

use super::StoredKey;
use crate::rdb;
use crate::value::series::MAX_TIME;
use crate::value::stream::{Group, Id};
use crate::value::{Encoding, Fields, ModuleRef, Series, Stream, ValueRef};
use std::collections::BTreeSet;

/// A command takes no further element once it has this many bytes or arguments.
const COMMAND_BYTES: usize = 128 << 10;
const COMMAND_WORDS: usize = 2000;

type Words = Vec<Vec<u8>>;

impl StoredKey<'_> {
    /// Passes to `emit` the commands that build the value under the name `temporary`, without the hash fields that have expired at `now_ms`.
    ///
    /// # Errors
    /// The first error of `emit`.
    pub fn rebuild<E>(
        &self,
        temporary: &[u8],
        now_ms: u64,
        emit: &mut dyn FnMut(Vec<Vec<u8>>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut out = Commands { key: temporary, emit };
        match self.value() {
            ValueRef::String(string) => out.string(string),
            ValueRef::List(list) => {
                out.variadic(&[b"RPUSH", temporary], list.iter(0).map(|it| [it.to_vec()]))
            }
            ValueRef::Set(set) => out.variadic(&[b"SADD", temporary], set.iter().map(|it| [it.to_vec()])),
            ValueRef::SortedSet(scored) => {
                let pairs = scored.iter(0).map(|(member, score)| [float(score), member.to_vec()]);
                out.variadic(&[b"ZADD", temporary], pairs)
            }
            ValueRef::Hash(fields) => out.hash(fields, now_ms),
            ValueRef::Stream(stream) => out.stream(stream),
            ValueRef::Module(value) => out.module(value),
            ValueRef::Series(series) => {
                // Retention and IGNORE would drop samples, and labels would expose the temporary key to queries.
                let mut empty = Series::default();
                empty.packing = series.packing;
                empty.on_duplicate = series.on_duplicate;
                empty.source.clone_from(&series.source);
                let dump = rdb::dump(
                    ValueRef::Series(&empty),
                    Encoding::Series,
                    rdb::DumpFormat::native(self.rules),
                    0,
                );
                out.command(&[b"RESTORE", temporary, b"0", &dump])?;
                let samples = series.samples.range(0, MAX_TIME);
                out.variadic(
                    &[b"TS.MADD"],
                    samples.map(|it| [temporary.to_vec(), text(it.time), float(it.value)]),
                )
            }
        }
    }

    /// The commands that complete a [rebuilt](Self::rebuild) value once it has its real name.
    pub fn finishing_commands(&self) -> Vec<Vec<Vec<u8>>> {
        let mut commands = self.series().map_or_else(Vec::new, |series| series_options(self.name, series));
        commands.push(match self.deadline_ms {
            Some(deadline_ms) => owned(&[b"PEXPIREAT", self.name, &text(deadline_ms)]),
            None => owned(&[b"PERSIST", self.name]),
        });
        commands
    }

    /// An upper bound for the arguments of one command of [`rebuild`](Self::rebuild). A stream entry cannot be split.
    pub fn longest_rebuild_command(&self) -> usize {
        /// More than a command's name and options, or one element, take.
        const SLACK_WORDS: usize = 8;
        let entry_words = match self.value() {
            ValueRef::Stream(stream) => stream.entries.iter().map(|entry| 2 * entry.len()).max(),
            _ => None,
        };
        entry_words.unwrap_or(0).max(COMMAND_WORDS) + SLACK_WORDS
    }
}

fn series_options(key: &[u8], series: &Series) -> Vec<Words> {
    let mut commands = Vec::new();
    // New rules must know that the oldest bucket is incomplete. A series of level 2 has kept all of it.
    if series.has_running_rules() {
        commands.push(owned(&[b"TS.ALTER", key, b"RETENTION", &text(series.retention_ms)]));
    }
    for rule in &series.rules {
        let mut create = owned(&[b"TS.CREATERULE", key, &rule.destination, b"AGGREGATION"]);
        create.extend([text(rule.aggregator.name()), text(rule.grid.duration), text(rule.grid.align)]);
        commands.push(create);
    }
    // A new rule ignores the existing samples of the open bucket until one of them is written again.
    if let Some(newest) = series.samples.newest()
        && series.rules.iter().any(|rule| rule.since <= newest.time)
    {
        commands.push(owned(&[
            b"TS.ADD",
            key,
            &text(newest.time),
            &float(newest.value),
            b"ON_DUPLICATE",
            b"FIRST",
        ]));
    }
    let mut alter = owned(&[b"TS.ALTER", key, b"RETENTION", &text(series.retention_ms)]);
    alter.extend([text("IGNORE"), text(series.ignore.0), float(series.ignore.1)]);
    if !series.labels().is_empty() {
        alter.push(text("LABELS"));
        alter.extend(series.labels().iter().flatten().map(|label| label.to_vec()));
    }
    commands.push(alter);
    commands
}

/// The output of commands for one key.
struct Commands<'a, E> {
    key: &'a [u8],
    emit: &'a mut dyn FnMut(Words) -> Result<(), E>,
}

impl<E> Commands<'_, E> {
    fn command(&mut self, words: &[&[u8]]) -> Result<(), E> {
        (self.emit)(owned(words))
    }

    /// Spreads elements over commands that begin with `head`.
    fn variadic<const N: usize>(
        &mut self,
        head: &[&[u8]],
        elements: impl Iterator<Item = [Vec<u8>; N]>,
    ) -> Result<(), E> {
        let mut elements = elements.peekable();
        while elements.peek().is_some() {
            let mut words = owned(head);
            let mut bytes = 0;
            while bytes < COMMAND_BYTES
                && words.len() < COMMAND_WORDS
                && let Some(element) = elements.next()
            {
                bytes += element.iter().map(Vec::len).sum::<usize>();
                words.extend(element);
            }
            (self.emit)(words)?;
        }
        Ok(())
    }

    fn string(&mut self, string: &[u8]) -> Result<(), E> {
        let key = self.key;
        self.command(&[b"SET", key, b""])?;
        // The end comes first, because extending a string needs free memory for a copy of it.
        for (index, chunk) in string.chunks(COMMAND_BYTES).enumerate().rev() {
            self.command(&[b"SETRANGE", key, &text(index * COMMAND_BYTES), chunk])?;
        }
        Ok(())
    }

    fn module(&mut self, value: ModuleRef<'_>) -> Result<(), E> {
        let key = self.key;
        let mut outcome = Ok(());
        value.visit_chunks(&mut |chunk| {
            if outcome.is_ok() {
                outcome = self.command(&[b"RPUSH", key, chunk]);
            }
        });
        outcome?;
        self.command(&[b"RESTORE-CHUNKS", key, value.kind().name().as_bytes()])
    }

    fn hash(&mut self, fields: Fields<'_>, now_ms: u64) -> Result<(), E> {
        let key = self.key;
        let deadline_of = |name: &[u8]| fields.deadline_of(name).flatten();
        let alive = || fields.iter().filter(|(name, _)| deadline_of(name).is_none_or(|at| at > now_ms));
        self.variadic(&[b"HSET", key], alive().map(|(name, value)| [name.to_vec(), value.to_vec()]))?;
        for (name, _) in alive() {
            if let Some(deadline_ms) = deadline_of(name) {
                self.command(&[b"HPEXPIREAT", key, &text(deadline_ms), b"FIELDS", b"1", name])?;
            }
        }
        Ok(())
    }

    fn stream(&mut self, stream: &Stream) -> Result<(), E> {
        let key = self.key;
        let entries = &stream.entries;
        // XCLAIM accepts only existing entries, so pending entries that were deleted get placeholders.
        let pending = stream.groups().flat_map(|(_, group)| group.pending(Id::MIN));
        // The same holds for XIDMPRECORD.
        let idempotent = stream.idempotency().producers().flat_map(|(_, producer)| producer.iter());
        let idempotent = idempotent.map(|(_, id)| id).filter(|id| *id <= entries.last);
        let deleted: BTreeSet<Id> =
            pending.map(|it| it.id).chain(idempotent).filter(|id| entries.get(*id).is_none()).collect();
        let mut placeholders = deleted.iter().peekable();
        for entry in entries.iter() {
            while let Some(id) = placeholders.next_if(|id| **id < entry.id) {
                self.command(&[b"XADD", key, &text(id), b"", b""])?;
            }
            let mut words = owned(&[b"XADD", key, &text(entry.id)]);
            words.extend(entry.fields().flat_map(|(name, value)| [name.to_vec(), value.to_vec()]));
            (self.emit)(words)?;
        }
        for id in placeholders {
            self.command(&[b"XADD", key, &text(id), b"", b""])?;
        }
        for (name, group) in stream.groups() {
            self.group(name, group)?;
        }
        self.idempotency(stream)?;
        // Unlike XDEL, trimming leaves the highest deleted ID alone, which XSETID cannot reset to zero.
        let inner = deleted.iter().filter(|id| entries.len() > 0 && **id > entries.first());
        self.variadic(&[b"XDEL", key], inner.map(|id| [text(id)]))?;
        self.command(&[b"XTRIM", key, b"MAXLEN", &text(entries.len())])?;
        let mut counters =
            owned(&[b"XSETID", key, &text(entries.last), b"ENTRIESADDED", &text(entries.added)]);
        counters.extend([text("MAXDELETEDID"), text(entries.deleted.min(entries.last))]);
        (self.emit)(counters)?;
        // ENTRIESREAD is capped at the number of added entries, so it comes last.
        for (name, group) in stream.groups() {
            let read = text(group.read.map_or(-1, u64::cast_signed));
            self.command(&[b"XGROUP", b"SETID", key, name, &text(group.last), b"ENTRIESREAD", &read])?;
        }
        Ok(())
    }

    /// No command sets the counters `iids-added` and `iids-duplicates`.
    fn idempotency(&mut self, stream: &Stream) -> Result<(), E> {
        let key = self.key;
        let state = stream.idempotency();
        if state.is_unused() {
            return Ok(());
        }
        let duration = text(state.window().duration_s);
        let size = text(state.window().size);
        self.command(&[b"XCFGSET", key, b"IDMP-DURATION", &duration, b"IDMP-MAXSIZE", &size])?;
        for (name, producer) in state.producers() {
            for (iid, id) in producer.iter().filter(|(_, id)| *id <= stream.entries.last) {
                self.command(&[b"XIDMPRECORD", key, name, iid, &text(id)])?;
            }
        }
        Ok(())
    }

    fn group(&mut self, name: &[u8], group: &Group) -> Result<(), E> {
        let key = self.key;
        self.command(&[b"XGROUP", b"CREATE", key, name, &text(group.last), b"MKSTREAM"])?;
        for (consumer, _) in group.consumers() {
            self.command(&[b"XGROUP", b"CREATECONSUMER", key, name, consumer])?;
        }
        for pending in group.pending(Id::MIN) {
            let consumer = group.name(pending.consumer);
            let mut claim =
                owned(&[b"XCLAIM", key, name, consumer, b"0", &text(pending.id), b"FORCE", b"JUSTID"]);
            claim.extend([
                text("TIME"),
                text(pending.delivered_ms),
                text("RETRYCOUNT"),
                text(pending.deliveries),
            ]);
            (self.emit)(claim)?;
        }
        Ok(())
    }
}

fn owned(words: &[&[u8]]) -> Words {
    words.iter().map(|word| word.to_vec()).collect()
}

fn text(value: impl ToString) -> Vec<u8> {
    value.to_string().into_bytes()
}

/// The shortest text that parses to the same number.
fn float(value: f64) -> Vec<u8> {
    format!("{value:?}").into_bytes()
}
