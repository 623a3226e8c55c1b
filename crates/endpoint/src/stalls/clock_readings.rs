//! Recent readings of the shard clocks. They reveal a time that the process's own clock has not counted.

use crate::wire::ShardClock;
use kvorum_cluster::ShardId;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// In a new term, a comparison uses the reading from this long before the last one. The newer ones may be from after
/// the freeze, because a former leader in this process answers for a moment longer.
const BASELINE_AGE: Duration = Duration::from_secs(10);
/// All routers of a process report readings, and one in this time is enough.
const SPACING: Duration = Duration::from_millis(500);
/// Two clocks may differ by one part in this many.
const DRIFT_DIVISOR: u32 = 10;

/// For each shard, the baseline and all later readings.
#[derive(Default)]
pub(super) struct ClockReadings(BTreeMap<ShardId, VecDeque<Reading>>);

struct Reading {
    shard_clock: ShardClock,
    own_clock: Duration,
}

impl ClockReadings {
    pub(super) fn record(&mut self, shard: ShardId, shard_clock: ShardClock, own_clock: Duration) {
        let readings = self.0.entry(shard).or_default();
        if readings.back().is_some_and(|last| own_clock < last.own_clock + SPACING) {
            return;
        }
        readings.push_back(Reading { shard_clock, own_clock });
        while readings.get(1).is_some_and(|next| next.own_clock + BASELINE_AGE <= own_clock) {
            readings.pop_front();
        }
    }

    /// How much further the shard's clock has advanced than the own one, if neither `limit` nor drift explains that.
    pub(super) fn missed_time(
        &self,
        shard: ShardId,
        shard_clock: ShardClock,
        own_clock: Duration,
        limit: Duration,
    ) -> Option<Duration> {
        let readings = self.0.get(&shard)?;
        // A jump that the same leader has reported in an open session was a step of the wall clocks.
        let of_same_leader = readings.back().filter(|last| last.shard_clock.term == shard_clock.term);
        let baseline = of_same_leader.or(readings.front())?;
        let advance = Duration::from_millis(shard_clock.time_ms.saturating_sub(baseline.shard_clock.time_ms));
        let interval = own_clock.saturating_sub(baseline.own_clock);
        let missed = advance.saturating_sub(interval);
        Some(missed).filter(|missed| *missed > limit + interval / DRIFT_DIVISOR)
    }
}
