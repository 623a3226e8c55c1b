//! A series as texts: a head, then its chunks. `crates/keyspace/FORMATS.md`, "Time series", describes them; they are persisted and frozen.

use super::aggregate::{Aggregator, Grid, Summary};
use super::rule::Running;
use super::samples::Packing;
use super::{
    Duplicate, MAX_LABELS, MAX_RULES, MAX_TIME, Rule, Sample, Series, canonical, chunk, is_chunk_size, labels,
};
use crate::argv::{put_text, put_varint, take_text, take_varint};

/// Added to the number of an aggregator if running aggregates follow the rule.
const RUNNING: u64 = 128;

impl Series {
    pub(crate) fn texts(&self) -> usize {
        1 + self.samples.chunk_count()
    }

    /// The texts with each rule's current result instead of its running aggregates, whose form depends on the history.
    pub(crate) fn visit_for_digest(&self, visit: &mut dyn FnMut(&[u8])) {
        let mut plain = self.clone();
        for rule in plain.rules.iter_mut().filter(|rule| rule.running.is_some()) {
            if let Some(latest) = rule.latest(&self.samples) {
                visit(&canonical(latest.value).to_le_bytes());
            }
            rule.running = None;
        }
        plain.visit(visit);
    }

    pub(crate) fn visit(&self, visit: &mut dyn FnMut(&[u8])) {
        let numbers =
            |head: &mut Vec<u8>, numbers: &[u64]| numbers.iter().for_each(|it| put_varint(head, *it));
        let (head, Packing { chunk_bytes, is_plain }) = (&mut Vec::new(), self.packing);
        numbers(head, &[chunk_bytes as u64, is_plain.into(), self.retention_ms, self.on_duplicate as u64]);
        numbers(head, &[self.ignore.0, self.ignore.1.to_bits(), self.labels.len() as u64]);
        self.labels.iter().flatten().for_each(|text| put_text(head, text));
        put_varint(head, self.rules.len() as u64);
        for rule @ Rule { destination, aggregator, grid, running, .. } in &self.rules {
            put_text(head, destination);
            let kind = *aggregator as u64 + if running.is_some() { RUNNING } else { 0 };
            numbers(head, &[kind, grid.duration, grid.align]);
            put_state(head, rule);
        }
        put_varint(head, self.source.is_some().into());
        self.source.iter().for_each(|source| put_text(head, source));
        self.samples
            .newest()
            .into_iter()
            .for_each(|newest| numbers(head, &[newest.time, newest.value.to_bits()]));
        visit(head);
        self.samples.chunks().for_each(|(_, bytes)| visit(bytes));
    }

    /// The state of a rule, for a copy of the series that has only the samples within the retention.
    pub(crate) fn rule_state(&self, rule: &Rule) -> Vec<u8> {
        let mut rule = self.upgraded(rule);
        if self.samples.first_time().is_some_and(|first| first < self.floor()) {
            rule.fold(&self.samples, self.floor());
        }
        let mut state = Vec::new();
        put_state(&mut state, &rule);
        state
    }

    /// Adds a rule with a [state](Self::rule_state); `None` if that is malformed.
    pub(crate) fn restore_rule(&mut self, mut rule: Rule, mut state: &[u8]) -> Option<()> {
        read_state(&mut state, &mut rule, true)?;
        self.rules.push(rule);
        self.cache_summaries();
        state.is_empty().then_some(())
    }
}

/// Builds a series from its texts.
#[derive(Default, Debug)]
pub(crate) struct Builder {
    series: Option<Series>,
    /// The lowest timestamp of the next chunk.
    next: u64,
}

impl Builder {
    /// Adds the next text; `None` when no series has it there.
    pub(crate) fn push(&mut self, text: &[u8]) -> Option<()> {
        let Some(series) = &mut self.series else {
            self.series = Some(read_head(text)?);
            return Some(());
        };
        let (encoder, last) = chunk::check(text)?;
        let is_in_order = encoder.chunk()?.0 >= self.next && last < series.samples.newest()?.time;
        self.next = last + 1;
        is_in_order.then(|| series.samples.push_chunk(encoder))
    }

    pub(crate) fn so_far(&self) -> Option<&Series> {
        self.series.as_ref()
    }

    /// Drops the chunks, for a caller that only checks the texts.
    pub(crate) fn forget_chunks(&mut self) {
        self.series.iter_mut().for_each(|series| series.samples.trim(MAX_TIME));
    }

    pub(crate) fn finish(self) -> Option<Series> {
        let mut series = self.series?;
        series.cache_summaries();
        Some(series)
    }
}

fn read_head(mut head: &[u8]) -> Option<Series> {
    let head = &mut head;
    let chunk_bytes = take_varint(head).ok().filter(|bytes| is_chunk_size(*bytes))? as usize;
    let mut series = Series {
        packing: Packing { chunk_bytes, is_plain: number(head, 1)? == 1 },
        retention_ms: number(head, MAX_TIME)?,
        on_duplicate: Duplicate::ALL.get(number(head, 255)? as usize)?.1,
        ignore: (number(head, MAX_TIME)?, float(head)?),
        ..Series::default()
    };
    let pairs = (0..number(head, MAX_LABELS as u64)?).map(|_| Some([take_text(head)?, take_text(head)?]));
    series.set_labels(labels(&pairs.collect::<Option<Vec<_>>>()?)?);
    for _ in 0..number(head, MAX_RULES as u64)? {
        let destination = take_text(head)?.to_vec();
        let kind = number(head, 255)?;
        let aggregator = Aggregator::ALL.get((kind % RUNNING) as usize)?.1;
        let grid =
            Grid { duration: number(head, MAX_TIME).filter(|ms| *ms > 0)?, align: number(head, MAX_TIME)? };
        let mut rule = Rule::new(destination, aggregator, grid);
        read_state(head, &mut rule, kind >= RUNNING)?;
        series.rules.push(rule);
    }
    if number(head, 1)? == 1 {
        series.source = Some(take_text(head)?.to_vec());
    }
    if !head.is_empty() {
        series.put(read_sample(head)?);
    }
    head.is_empty().then_some(series)
}

fn put_state(head: &mut Vec<u8>, rule: &Rule) {
    put_varint(head, rule.since);
    let Some(running) = &rule.running else { return };
    put_varint(head, running.horizon);
    put_summary(head, &running.expired);
    put_varint(head, running.before.is_some().into());
    if let Some(before) = running.before {
        put_sample(head, before);
    }
    put_varint(head, running.open.is_some().into());
    if let Some(open) = &running.open {
        put_summary(head, open);
    }
    put_varint(head, running.unverified_until);
    put_varint(head, rule.is_imported.into());
}

fn read_state(head: &mut &[u8], rule: &mut Rule, is_running: bool) -> Option<()> {
    rule.since = number(head, MAX_TIME + 1)?;
    if is_running {
        *rule.state_mut() = read_running(head)?;
        rule.is_imported = number(head, 1)? == 1;
    }
    Some(())
}

fn read_running(head: &mut &[u8]) -> Option<Running> {
    Some(Running {
        horizon: number(head, MAX_TIME)?,
        expired: read_summary(head)?,
        before: if number(head, 1)? == 1 { Some(read_sample(head)?) } else { None },
        open: if number(head, 1)? == 1 { Some(read_summary(head)?) } else { None },
        unverified_until: take_varint(head).ok()?,
    })
}

fn put_summary(head: &mut Vec<u8>, summary: &Summary) {
    let Summary { nans, count, first, last, min, max, sum, scaled_sum, distances, squares, area } = *summary;
    put_varint(head, nans);
    put_varint(head, count);
    put_sample(head, first);
    put_sample(head, last);
    for value in [min, max, sum, scaled_sum, distances, squares, area] {
        put_varint(head, canonical(value).to_bits());
    }
}

fn read_summary(head: &mut &[u8]) -> Option<Summary> {
    Some(Summary {
        nans: take_varint(head).ok()?,
        count: take_varint(head).ok()?,
        first: read_sample(head)?,
        last: read_sample(head)?,
        min: float(head)?,
        max: float(head)?,
        sum: float(head)?,
        scaled_sum: float(head)?,
        distances: float(head)?,
        squares: float(head)?,
        area: float(head)?,
    })
}

fn put_sample(head: &mut Vec<u8>, sample: Sample) {
    put_varint(head, sample.time);
    put_varint(head, canonical(sample.value).to_bits());
}

fn read_sample(head: &mut &[u8]) -> Option<Sample> {
    Some(Sample { time: number(head, MAX_TIME)?, value: float(head)? })
}

fn number(head: &mut &[u8], most: u64) -> Option<u64> {
    take_varint(head).ok().filter(|number| *number <= most)
}

fn float(head: &mut &[u8]) -> Option<f64> {
    take_varint(head).ok().map(f64::from_bits)
}
