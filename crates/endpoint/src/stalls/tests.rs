//! A guard on a paused clock.

use super::*;
use futures::FutureExt;
use tokio::time::advance;

const LIMIT: Duration = Duration::from_secs(4);
const SECOND: Duration = Duration::from_secs(1);
const SHARD: ShardId = ShardId(0);

fn cause(guard: &StallGuard) -> Option<StallCause> {
    guard.last_stall().map(|stall| stall.cause)
}

fn reading(guard: &StallGuard, term: u64, ahead: Duration) -> ShardClock {
    ShardClock { term, time_ms: (guard.now() + ahead).as_millis() as u64 }
}

/// Runs for some seconds, with a reading of a shard clock that is `ahead` of the own one in each.
async fn run(guard: &StallGuard, seconds: u32, ahead: Duration) {
    for _ in 0..seconds {
        advance(SECOND).await;
        guard.beat(Some(LIMIT));
        guard.record_shard_clock(SHARD, reading(guard, 1, ahead));
    }
}

#[tokio::test(start_paused = true)]
async fn a_pause_above_the_limit_starts_one_generation_before_the_next_beat() {
    let guard = StallGuard::default();
    guard.beat(Some(LIMIT));
    let first = guard.generation();
    advance(LIMIT).await;
    assert_eq!(guard.generation(), first);
    guard.beat(Some(LIMIT));
    advance(LIMIT + SECOND).await;
    let second = guard.generation();
    assert!(guard.is_outdated(Some(first)) && !guard.is_outdated(None));
    guard.beat(None);
    advance(10 * LIMIT).await;
    assert!(!guard.is_outdated(Some(second)));
    let stall = Stall { at: 2 * LIMIT + SECOND, cause: StallCause::Pause, duration: LIMIT + SECOND };
    assert_eq!(guard.last_stall(), Some(stall));
}

#[tokio::test(start_paused = true)]
async fn work_that_became_ready_during_a_pause_does_not_run() {
    let guard = StallGuard::default();
    guard.beat(Some(LIMIT));
    let work = pin!(tokio::time::sleep(SECOND));
    let mut guarded = pin!(guard.while_current(guard.generation(), work));
    assert_eq!(guarded.as_mut().now_or_never(), None);
    advance(2 * LIMIT).await;
    assert_eq!(guarded.now_or_never(), Some(None));
}

#[tokio::test(start_paused = true)]
async fn a_new_session_reveals_a_freeze_once_despite_readings_from_after_it() {
    for (frozen, is_revealed) in [(LIMIT, false), (LIMIT + 2 * SECOND, true)] {
        let guard = StallGuard::default();
        run(&guard, 60, Duration::ZERO).await;
        run(&guard, 2, frozen).await;
        assert_eq!(cause(&guard), None);
        guard.check_shard_clock(SHARD, reading(&guard, 2, frozen));
        assert_eq!(cause(&guard), is_revealed.then_some(StallCause::Freeze));
        let generation = guard.generation();
        guard.check_shard_clock(SHARD, reading(&guard, 2, frozen));
        assert_eq!(guard.generation(), generation);
    }
}

#[tokio::test(start_paused = true)]
async fn an_earlier_step_and_drift_are_no_freeze() {
    let guard = StallGuard::default();
    let hour = 3600 * SECOND;
    run(&guard, 60, Duration::ZERO).await;
    run(&guard, 11, hour).await;
    guard.check_shard_clock(SHARD, reading(&guard, 2, hour));
    for _ in 0..600 {
        advance(SECOND).await;
        guard.beat(Some(LIMIT));
    }
    guard.check_shard_clock(SHARD, reading(&guard, 2, hour + 30 * SECOND));
    assert_eq!(cause(&guard), None);
}

#[tokio::test(start_paused = true)]
async fn a_process_with_only_local_clients_ignores_freezes() {
    let guard = StallGuard::default();
    guard.ignore_freezes();
    run(&guard, 20, Duration::ZERO).await;
    guard.check_shard_clock(SHARD, reading(&guard, 2, 10 * LIMIT));
    assert_eq!(cause(&guard), None);
}

#[tokio::test(start_paused = true)]
async fn a_leader_drops_its_clients_only_if_it_is_replaced_soon_after_a_considerable_pause() {
    for (pause_s, later_s, drops) in [(2, 0, false), (3, 0, true), (3, 4, true), (3, 10, false)] {
        let guard = StallGuard::default();
        guard.beat(Some(LIMIT));
        let generation = guard.generation();
        advance(pause_s * SECOND).await;
        if later_s > 0 {
            guard.beat(Some(LIMIT));
            run(&guard, later_s, Duration::ZERO).await;
        }
        assert_eq!(guard.drops_client_of_replaced_leader(), drops, "{pause_s} s, {later_s} s ago");
        assert_eq!(guard.disconnections(StallCause::Pause), u64::from(drops));
        assert_eq!(guard.generation(), generation);
    }
}

#[tokio::test(start_paused = true)]
async fn with_the_same_leader_only_a_jump_that_no_open_session_has_seen_is_a_freeze() {
    let guard = StallGuard::default();
    let hour = 3600 * SECOND;
    run(&guard, 60, Duration::ZERO).await;
    run(&guard, 1, hour).await;
    guard.check_shard_clock(SHARD, reading(&guard, 1, hour));
    assert_eq!(cause(&guard), None);
    guard.check_shard_clock(SHARD, reading(&guard, 1, hour + LIMIT + SECOND));
    assert_eq!(cause(&guard), Some(StallCause::Freeze));
}
