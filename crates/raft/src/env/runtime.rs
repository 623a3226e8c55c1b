//! Timers that end together, and work that gives way to other tasks.

use std::{pin::Pin, sync::LazyLock, time::Duration};

pub use kvorum_memory::{block_in_place, copying};

use crate::env::clock::{BootClock, Clock, Environment};

/// Timers of a process that are at least [`SHORTEST_ROUNDED`] away end together, at multiples of this time, so that an idle server
/// with many groups wakes up seldom. The grid is half of the shortest default time, that of a heartbeat, so no timer is late by more
/// than that.
const GRID: Duration = Duration::from_millis(50);
const SHORTEST_ROUNDED: Duration = Duration::from_millis(15);

/// Where this process's grid begins. It is random, so that servers do not start elections at the same moment.
static GRID_BEGIN: LazyLock<Duration> =
    LazyLock::new(|| Duration::from_nanos(rand::random_range(0..GRID.as_nanos() as u64)));

/// How long a timer that is due at `deadline` sleeps from `now` on, with a grid that begins at `begin`.
fn rounded(deadline: Duration, now: Duration, begin: Duration) -> Duration {
    let remaining = deadline.saturating_sub(now);
    if remaining < SHORTEST_ROUNDED {
        return remaining;
    }
    let past = (deadline + GRID).saturating_sub(begin).as_nanos() % GRID.as_nanos();
    let rest = (GRID.as_nanos() - past) % GRID.as_nanos();
    remaining + Duration::from_nanos(rest as u64)
}

/// The next time for work that is done every `interval`. All work of this process with the same interval happens at the same moments,
/// and so does work with a multiple of it. So an idle server wakes up less often, and syncs its log once for all groups.
pub fn next_turn(interval: Duration) -> tokio::time::Instant {
    tokio::time::Instant::now() + turn_in(interval, BootClock.now(), *GRID_BEGIN)
}

impl Environment {
    /// The next time for work that is done every `interval`: see [`next_turn`]. A simulation has no common moments, because its
    /// servers share a process.
    pub fn next_turn(&self, interval: Duration) -> tokio::time::Instant {
        if self.is_simulated() { tokio::time::Instant::now() + interval } else { next_turn(interval) }
    }
}

/// The time from `now` to the multiple of `interval`, counted from `begin`, that is nearest to `now + interval`.
fn turn_in(interval: Duration, now: Duration, begin: Duration) -> Duration {
    let latest = interval + interval / 2;
    let past = (now + latest).saturating_sub(begin).as_nanos() % interval.as_nanos().max(1);
    latest - Duration::from_nanos(past as u64)
}

/// Runs work that blocks on the disk or takes long: on a thread of its own, or in a simulation on this thread.
pub async fn blocking<T: Send + 'static>(
    environment: &Environment,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    if environment.is_simulated() {
        return work();
    }
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

/// Sleeps until the environment's clock shows `deadline`, or a little longer, together with the other tasks of this process.
pub(crate) async fn sleep_until(environment: &Environment, deadline: Duration) {
    let now = environment.now();
    let left = match environment.is_simulated() {
        true => deadline.saturating_sub(now),
        false => rounded(deadline, now, *GRID_BEGIN),
    };
    if !left.is_zero() {
        tokio::time::sleep(left).await;
    }
}

/// A timer that is set anew only when it is needed earlier, because each change costs the runtime a wake-up.
#[derive(Default)]
pub(crate) struct Alarm {
    set: Option<(Duration, Pin<Box<tokio::time::Sleep>>)>,
}

impl Alarm {
    pub(crate) fn set(&mut self, now: Duration, due: Option<Duration>) {
        if let Some(due) = due.filter(|due| self.set.as_ref().is_none_or(|(set, _)| due < set)) {
            self.set = Some((due, Box::pin(tokio::time::sleep(due.saturating_sub(now)))));
        }
    }

    /// May end before the time that was set last.
    pub(crate) async fn rings(&mut self) {
        match &mut self.set {
            Some((_, sleep)) => sleep.as_mut().await,
            None => std::future::pending().await,
        }
        self.set = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn others_go_on_while_work_gives_way_to_them() {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let (ended, beats) = runtime.block_on(async {
            let (beat, mut beats) = tokio::sync::mpsc::unbounded_channel();
            tokio::spawn(async move {
                for _ in 0..3 {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                    let _ = beat.send(());
                }
            });
            // Ends only after the other task has sent all its messages, on the runtime's only thread.
            let work = move || {
                let all = (0..3).all(|_| beats.blocking_recv().is_some());
                (all, beats.is_empty())
            };
            tokio::spawn(async move { block_in_place(work) }).await.unwrap()
        });
        assert!(ended && beats);
    }

    #[test]
    fn turns_of_the_same_interval_are_at_the_same_moments() {
        let ms = Duration::from_millis;
        for late in 0..50 {
            assert_eq!(turn_in(ms(100), ms(1007 + late), ms(7)), ms(100 - late), "{late} ms late");
            assert_eq!(turn_in(ms(1000), ms(1007 + late), ms(7)), ms(1000 - late), "{late} ms late");
        }
        assert_eq!(turn_in(ms(100), ms(1007 + 51), ms(7)), ms(149), "the next moment is too near");
        let turns = [1300, 1507, 1742].map(|now| now + turn_in(ms(500), ms(now), ms(7)).as_millis() as u64);
        assert_eq!(turns, [2007, 2007, 2007]);
    }

    #[test]
    fn timers_end_on_the_lines_of_the_grid_unless_they_are_short() {
        let ms = Duration::from_millis;
        for (deadline, begin, end) in [
            (100, 0, 100),
            (101, 0, 150),
            (149, 0, 150),
            (150, 0, 150),
            (100, 7, 107),
            (107, 7, 107),
            (108, 7, 157),
        ] {
            for now in [50, 60, 80] {
                assert_eq!(
                    ms(now) + rounded(ms(deadline), ms(now), ms(begin)),
                    ms(end),
                    "{deadline} {begin}"
                );
            }
            let soon = ms(deadline) - SHORTEST_ROUNDED + Duration::from_nanos(1);
            assert_eq!(
                soon + rounded(ms(deadline), soon, ms(begin)),
                ms(deadline),
                "too short to be rounded"
            );
        }
        let fine = Duration::from_nanos(40_000_001);
        assert_eq!(rounded(fine, ms(0), ms(0)), ms(50));
        assert_eq!(rounded(ms(1), ms(2), ms(0)), ms(0), "it is over");
    }
}
