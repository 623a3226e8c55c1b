//! The options of the commands that create or change a series.

use super::{WRONG_PARAMETERS, named, next, number, unsigned};
use crate::value::double;
use crate::value::series::{self, Duplicate, Labels, MAX_LABEL_BYTES, MAX_LABELS, Series};
use crate::{Args, Error};

const BAD_LABELS: Error = Error::new("ERR TSDB: Couldn't parse LABELS");

/// In upper case, these words end the labels: client libraries send options behind them.
const BEHIND_LABELS: [&[u8]; 7] = [
    b"IGNORE",
    b"ON_DUPLICATE",
    b"DUPLICATE_POLICY",
    b"UNCOMPRESSED",
    b"ENCODING",
    b"CHUNK_SIZE",
    b"RETENTION",
];

/// The options that were given.
#[derive(Default)]
pub(super) struct Options<'a> {
    retention_ms: Option<u64>,
    is_plain: Option<bool>,
    chunk_bytes: Option<usize>,
    policy: Option<Duplicate>,
    ignore: Option<(u64, f64)>,
    labels: Option<Labels>,
    /// The policy for the sample of this command.
    pub(super) on_duplicate: Option<Duplicate>,
    pub(super) timestamp: Option<&'a [u8]>,
}

impl<'a> Options<'a> {
    pub(super) fn parse(mut rest: Args<'a>) -> Result<Options<'a>, Error> {
        let (mut options, rest) = (Options::default(), &mut rest);
        while let Some(word) = next(rest) {
            match word.to_ascii_lowercase().as_slice() {
                b"retention" => {
                    let ms = next(rest).and_then(unsigned);
                    options.retention_ms = Some(ms.ok_or(Error::new("ERR TSDB: Couldn't parse RETENTION"))?);
                }
                b"encoding" => {
                    let is_plain = next(rest)
                        .and_then(|name| named(&[("compressed", false), ("uncompressed", true)], name));
                    options.is_plain =
                        Some(is_plain.ok_or(Error::new("ERR TSDB: unknown ENCODING parameter"))?);
                }
                b"compressed" => options.is_plain = Some(false),
                b"uncompressed" => options.is_plain = Some(true),
                b"chunk_size" => options.chunk_bytes = Some(chunk_size(rest)?),
                b"duplicate_policy" => options.policy = Some(policy(rest)?),
                b"on_duplicate" => options.on_duplicate = Some(policy(rest)?),
                b"ignore" => options.ignore = Some(ignore(rest)?),
                b"labels" => options.labels = Some(labels(rest)?),
                b"timestamp" => options.timestamp = Some(next(rest).unwrap_or_default()),
                _ => return Err(WRONG_PARAMETERS),
            }
        }
        Ok(options)
    }

    pub(super) fn apply(&self, series: &mut Series) {
        series.retention_ms = self.retention_ms.unwrap_or(series.retention_ms);
        series.packing.is_plain = self.is_plain.unwrap_or(series.packing.is_plain);
        series.packing.chunk_bytes = self.chunk_bytes.unwrap_or(series.packing.chunk_bytes);
        series.on_duplicate = self.policy.unwrap_or(series.on_duplicate);
        series.ignore = self.ignore.unwrap_or(series.ignore);
        series.former_labels = self.labels.clone().map(|labels| series.set_labels(labels));
    }

    /// An empty series with these options.
    pub(super) fn series(&self) -> Series {
        let mut series = Series::default();
        self.apply(&mut series);
        series.former_labels = None;
        series
    }
}

fn chunk_size(rest: &mut Args<'_>) -> Result<usize, Error> {
    match next(rest).and_then(number::parse).map(i64::cast_unsigned) {
        Some(bytes) if series::is_chunk_size(bytes) => Ok(bytes as usize),
        Some(_) => {
            Err(Error::new("ERR TSDB: CHUNK_SIZE value must be a multiple of 8 in the range [48 .. 1048576]"))
        }
        None => Err(Error::new("ERR TSDB: Couldn't parse CHUNK_SIZE")),
    }
}

fn policy(rest: &mut Args<'_>) -> Result<Duplicate, Error> {
    let name = next(rest).ok_or(Error::new("ERR TSDB: Couldn't parse DUPLICATE_POLICY"))?;
    named(&Duplicate::ALL, name).ok_or(Error::new("ERR TSDB: Unknown DUPLICATE_POLICY"))
}

fn ignore(rest: &mut Args<'_>) -> Result<(u64, f64), Error> {
    match (next(rest).and_then(number::parse), next(rest).and_then(double::parse)) {
        (Some(ms @ 0..), Some(value @ 0.0..)) => Ok((ms.cast_unsigned(), value)),
        (Some(_), Some(_)) => Err(Error::new("ERR TSDB: IGNORE arguments cannot be negative")),
        _ => Err(Error::new("ERR TSDB: Couldn't parse IGNORE")),
    }
}

fn labels(rest: &mut Args<'_>) -> Result<Labels, Error> {
    let count = rest.iter().step_by(2).take_while(|name| !BEHIND_LABELS.contains(name)).count();
    let texts = rest.split_off(..2 * count).ok_or(BAD_LABELS)?;
    if count > MAX_LABELS || texts.iter().any(|text| text.len() > MAX_LABEL_BYTES) {
        return Err(Error::owned(format!(
            "ERR TSDB: a series has at most {MAX_LABELS} labels, with names and values of at most {MAX_LABEL_BYTES} bytes"
        )));
    }
    series::labels(texts.as_chunks().0).ok_or(BAD_LABELS)
}
