//! Which time series a target can hold, and which commands on them cannot be replayed.

use kvorum_resp::client::Reply;

use super::modules;
use super::route::is_any;
use crate::format::value::Value;

/// The first release of RedisTimeSeries that reads each version of its format, as HELLO reports it.
const FORMATS: [(u32, u16); 3] = [(80_600, 9), (11_200, 8), (10_800, 7)];

/// A target's support for the format of RedisTimeSeries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SeriesSupport {
    /// The text names series in the plural, with the reason.
    Missing(&'static str),
    UpTo(u16),
}

impl SeriesSupport {
    pub(crate) const FULL: SeriesSupport = SeriesSupport::UpTo(FORMATS[0].1);
    const NO_MODULE: SeriesSupport = SeriesSupport::Missing("time series (require RedisTimeSeries 1.8)");

    pub(crate) fn of_redis(hello: &Reply) -> SeriesSupport {
        let release = modules::release(hello, "timeseries");
        let format = FORMATS.into_iter().find(|(first, _)| release >= *first);
        format.map_or(SeriesSupport::NO_MODULE, |(_, version)| SeriesSupport::UpTo(version))
    }

    pub(crate) fn version(self) -> Option<u16> {
        if let SeriesSupport::UpTo(version) = self { Some(version) } else { None }
    }

    /// Why the target cannot hold this value, if it is a series.
    pub(crate) fn refusal(self, value: &Value) -> Option<&'static str> {
        let needed = value.series()?.head.needed_version();
        match self {
            SeriesSupport::Missing(reason) => Some(reason),
            SeriesSupport::UpTo(version) => (needed > version)
                .then_some("time series with IGNORE, NaN or aggregators that the target's module lacks"),
        }
    }
}

/// Whether the command takes its timestamp from the server that runs it. Some releases of the module replicate such commands verbatim.
pub(super) fn uses_clock(words: &[&[u8]]) -> bool {
    match words {
        [b"TS.ADD", _, time, ..] => *time == b"*",
        [b"TS.MADD", samples @ ..] => samples.as_chunks::<3>().0.iter().any(|sample| sample[1] == b"*"),
        [b"TS.INCRBY" | b"TS.DECRBY", _, _, options @ ..] => {
            options.windows(2).find(|pair| is_any(pair[0], &["TIMESTAMP"])).is_none_or(|pair| pair[1] == b"*")
        }
        _ => false,
    }
}
