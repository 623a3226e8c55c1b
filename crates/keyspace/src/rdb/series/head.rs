//! The fields of a RedisTimeSeries value before its chunks. Import and export edit them, and pass the chunks on unchanged.

use super::rule::SeriesRule;
use crate::rdb::module::{ModuleId, ModuleWriter};
use crate::value::Rules;
use crate::value::series::{
    self, Duplicate, Labels, MAX_LABEL_BYTES, MAX_LABELS, MAX_RULES, MAX_TIME, Packing, Sample, Series,
};
use kvorum_value::{ModuleSink, ModuleSource};

/// The format of RedisTimeSeries 1.8 and 1.10.
const OLDEST: u16 = 7;
/// The format of 1.12 adds IGNORE.
const WITH_IGNORE: u16 = 8;
/// The newest format has NaN samples, and so a flag for whether a rule's bucket has a result.
pub(super) const WITH_NAN: u16 = 9;

const UNCOMPRESSED: u64 = 1;
const COMPRESSED: u64 = 2;

/// By the module's numbers. `None` stands for the server's setting.
const POLICIES: [Option<Duplicate>; 7] = [
    None,
    Some(Duplicate::Block),
    Some(Duplicate::Last),
    Some(Duplicate::First),
    Some(Duplicate::Min),
    Some(Duplicate::Max),
    Some(Duplicate::Sum),
];

/// The options, labels and compaction rules of a serialized time series.
#[derive(Debug)]
pub struct SeriesHead {
    /// The series' own key, which the module uses after loading a file.
    pub key: Vec<u8>,
    /// The key whose rule writes to this series.
    pub source: Option<Vec<u8>>,
    /// The rules that read this series.
    pub rules: Vec<SeriesRule>,
    pub(super) version: u16,
    pub(super) packing: Packing,
    pub(super) newest: Sample,
    pub(super) retention_ms: u64,
    samples: u64,
    on_duplicate: Option<Duplicate>,
    ignore: (u64, f64),
    labels: Labels,
}

impl SeriesHead {
    /// The head for DUMP.
    pub(crate) fn without_rules(key: &[u8], series: &Series) -> SeriesHead {
        SeriesHead {
            key: key.to_vec(),
            source: None,
            rules: Vec::new(),
            version: WITH_IGNORE,
            packing: series.packing,
            newest: series.samples.newest().unwrap_or_default(),
            retention_ms: series.retention_ms,
            samples: series.len() as u64,
            on_duplicate: Some(series.on_duplicate),
            ignore: series.ignore,
            labels: series.labels().clone(),
        }
    }

    /// The head for an RDB file.
    pub(crate) fn with_rules(key: &[u8], series: &Series) -> SeriesHead {
        SeriesHead {
            source: series.source.clone(),
            rules: series.rules.iter().map(|rule| SeriesRule::of(rule, series)).collect(),
            ..SeriesHead::without_rules(key, series)
        }
    }

    /// Reads the fields after `id`. `None` for another type or version, a malformed head, or one beyond Kvorum's limits.
    pub fn read(id: ModuleId, fields: &mut dyn ModuleSource) -> Option<SeriesHead> {
        let version = id.version();
        if !(id.is(ModuleId::SERIES) || id.is(ModuleId::NATIVE_SERIES))
            || !(OLDEST..=WITH_NAN).contains(&version)
        {
            return None;
        }
        Some(SeriesHead {
            version,
            key: fields.text()?,
            retention_ms: fields.at_most(MAX_TIME)?,
            packing: Packing {
                // A series that an early module created can have any size.
                chunk_bytes: fields.unsigned()?.clamp(48, 1 << 20).next_multiple_of(8) as usize,
                is_plain: fields.unsigned()? & UNCOMPRESSED != 0,
            },
            newest: Sample { time: fields.at_most(MAX_TIME)?, value: fields.double()? },
            samples: fields.unsigned()?,
            on_duplicate: *POLICIES.get(fields.unsigned()? as usize)?,
            source: if fields.at_most(1)? == 1 { Some(fields.text()?) } else { None },
            ignore: if version >= WITH_IGNORE {
                (fields.at_most(MAX_TIME)?, fields.double()?)
            } else {
                (0, 0.0)
            },
            labels: read_labels(fields)?,
            rules: read_rules(id, fields)?,
        })
    }

    /// Appends the module ID and the fields.
    pub fn write(&self, out: &mut Vec<u8>) {
        let version = self.version.max(self.needed_version());
        let mut out = ModuleWriter(out);
        let has_states = self.rules.iter().any(|rule| !rule.state.is_empty());
        let id = if has_states { ModuleId::NATIVE_SERIES } else { ModuleId::SERIES };
        out.id(id.with_version(version));
        out.text(&self.key);
        let encoding = if self.packing.is_plain { UNCOMPRESSED } else { COMPRESSED };
        out.unsigned(&[self.retention_ms, self.packing.chunk_bytes as u64, encoding, self.newest.time]);
        out.double(self.newest.value);
        let policy =
            POLICIES.iter().position(|it| *it == self.on_duplicate).expect("all policies are listed");
        out.unsigned(&[self.samples, policy as u64, self.source.is_some().into()]);
        if let Some(source) = &self.source {
            out.text(source);
        }
        if version >= WITH_IGNORE {
            out.unsigned(&[self.ignore.0]);
            out.double(self.ignore.1);
        }
        out.unsigned(&[self.labels.len() as u64]);
        for text in self.labels.iter().flatten() {
            out.text(text);
        }
        out.unsigned(&[self.rules.len() as u64]);
        for rule in &self.rules {
            rule.write(version, &mut out);
            if has_states {
                out.text(&rule.state);
            }
        }
    }

    /// The oldest version of the format that is certain to hold the series.
    pub fn needed_version(&self) -> u16 {
        if self.version == WITH_NAN || self.rules.iter().any(SeriesRule::needs_nan) {
            WITH_NAN
        } else if self.ignore == (0, 0.0) {
            OLDEST
        } else {
            WITH_IGNORE
        }
    }

    /// Makes [`write`](Self::write) use no later version than this one, unless the series needs it.
    pub fn limit_version(&mut self, version: u16) {
        self.version = self.version.min(version).max(self.needed_version());
    }

    /// The size of a chunk, which the module allocates at once.
    pub fn chunk_bytes(&self) -> usize {
        self.packing.chunk_bytes
    }

    pub(super) fn empty_series(&self, rules: &Rules) -> Series {
        let mut series = Series::default();
        series.packing = self.packing;
        series.retention_ms = self.retention_ms;
        series.on_duplicate = self.on_duplicate.unwrap_or(rules.limits.series.on_duplicate);
        series.ignore = self.ignore;
        series.source.clone_from(&self.source);
        series.set_labels(self.labels.clone());
        series
    }
}

fn read_labels(fields: &mut dyn ModuleSource) -> Option<Labels> {
    let mut texts = Vec::new();
    for _ in 0..2 * fields.at_most(MAX_LABELS as u64)? {
        texts.push(fields.text().filter(|text| text.len() <= MAX_LABEL_BYTES)?);
    }
    let texts: Vec<&[u8]> = texts.iter().map(Vec::as_slice).collect();
    series::labels(texts.as_chunks().0)
}

fn read_rules(id: ModuleId, fields: &mut dyn ModuleSource) -> Option<Vec<SeriesRule>> {
    let mut rules: Vec<SeriesRule> = Vec::new();
    for _ in 0..fields.at_most(MAX_RULES as u64)? {
        let mut rule = SeriesRule::read(id.version(), fields)?;
        if id.is(ModuleId::NATIVE_SERIES) {
            rule.state = fields.text()?;
        }
        if rules.iter().any(|other| other.destination == rule.destination) {
            return None;
        }
        rules.push(rule);
    }
    Some(rules)
}
