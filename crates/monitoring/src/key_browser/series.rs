//! A range of a time series, aggregated into enough buckets for a plot.

use super::error::BrowseError;
use super::query::{BrowseQuery, QueryError};
use super::session::UserSession;
use super::value::call;
use serde::Serialize;

const MAX_BUCKETS: u64 = 500;
/// Round bucket sizes, so that regular samples fill all buckets alike. Larger ones are whole days.
const ROUND_MILLIS: [u64; 7] = [1, 2, 5, 10, 50, 100, 500];
const ROUND_SECONDS: [u64; 14] = [1, 2, 5, 10, 30, 60, 120, 300, 600, 1800, 3600, 7200, 21_600, 43_200];
const DAY_MS: u64 = 86_400_000;

/// The response of `/console/series`.
#[derive(Default, Serialize)]
pub(crate) struct SeriesPlot {
    bucket_ms: u64,
    /// The start and the value of each bucket that has samples, newest first.
    buckets: Vec<[String; 2]>,
}

/// The range ends at the newest sample, or at the last one up to the cursor.
pub(crate) async fn aggregate_series(
    session: &mut UserSession<'_>,
    query: &BrowseQuery,
) -> Result<SeriesPlot, BrowseError> {
    let key = query.key.as_deref().ok_or(QueryError::MissingKey)?;
    let end = if query.cursor.is_some() { query.offset()?.to_string() } else { "+".to_owned() };
    let mut first_timestamp = async |command, from: u64| {
        let reply = call(session, command, key, &format!("{from} {end} COUNT 1")).await?;
        Ok::<Option<u64>, BrowseError>(reply.element(0).element(0).integer())
    };
    let Some(last) = first_timestamp("TS.REVRANGE", 0).await? else { return Ok(SeriesPlot::default()) };
    let from = query.span_ms.map_or(0, |span_ms| last.saturating_sub(span_ms));
    let first = first_timestamp("TS.RANGE", from).await?.unwrap_or(last).min(last);
    let bucket_ms = bucket_ms(last - first);
    let aggregation = query.aggregation.unwrap_or("avg");
    let options = format!("{first} {last} AGGREGATION {aggregation} {bucket_ms}");
    let reply = call(session, "TS.REVRANGE", key, &options).await?;
    let buckets = reply.elements().iter().map(|bucket| {
        [bucket.element(0).integer::<u64>().unwrap_or(first).to_string(), bucket.element(1).text()]
    });
    Ok(SeriesPlot { bucket_ms, buckets: buckets.collect() })
}

/// The range can begin and end within a bucket.
fn bucket_ms(range_ms: u64) -> u64 {
    let least = range_ms.div_ceil(MAX_BUCKETS - 1);
    let mut round = ROUND_MILLIS.into_iter().chain(ROUND_SECONDS.map(|seconds| 1000 * seconds));
    round.find(|ms| *ms >= least).unwrap_or_else(|| least.next_multiple_of(DAY_MS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_round_and_few() {
        let ranges = [0, 499, 500, 3_600_000, DAY_MS, 1000 * DAY_MS];
        assert_eq!(ranges.map(bucket_ms), [1, 1, 2, 10_000, 300_000, 3 * DAY_MS]);
        assert!(i64::MAX as u64 / bucket_ms(i64::MAX as u64) < MAX_BUCKETS);
    }
}
