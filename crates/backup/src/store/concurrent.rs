//! Sends blocking requests concurrently, so that a store's latency is paid once per batch.

use anyhow::Result;
use std::thread;

/// The most requests of a batch.
pub(crate) const BATCH_REQUESTS: usize = 16;

/// Runs `request` for all items at once, and returns the outcomes in their order.
pub(crate) fn map<T: Sync, R: Send>(batch: &[T], request: impl Fn(&T) -> R + Sync) -> Vec<R> {
    thread::scope(|scope| {
        let threads: Vec<_> =
            batch.iter().map(|item| thread::Builder::new().spawn_scoped(scope, || request(item))).collect();
        let outcomes = threads.into_iter().zip(batch).map(|(thread, item)| match thread {
            Ok(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            // The process has reached its thread limit.
            Err(_) => request(item),
        });
        outcomes.collect()
    })
}

/// Runs `request` for any number of items. Stops after the first batch with an error.
pub(crate) fn try_for_each<T: Sync>(items: &[T], request: impl Fn(&T) -> Result<()> + Sync) -> Result<()> {
    items.chunks(BATCH_REQUESTS).try_for_each(|batch| map(batch, &request).into_iter().collect())
}

/// Concatenates the results of concurrent requests, in the order of `items`.
pub(crate) fn gather<T: Sync, R: IntoIterator + Send>(
    items: &[T],
    request: impl Fn(&T) -> Result<R> + Sync,
) -> Result<Vec<R::Item>> {
    let mut all = Vec::new();
    for outcome in items.chunks(BATCH_REQUESTS).flat_map(|batch| map(batch, &request)) {
        all.extend(outcome?);
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Barrier;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    #[test]
    fn a_batch_runs_at_once_and_an_error_stops_later_batches() {
        let items: Vec<_> = (0..3 * BATCH_REQUESTS).collect();
        let barrier = Barrier::new(BATCH_REQUESTS);
        let calls = AtomicUsize::new(0);
        let outcome = try_for_each(&items, |&item| {
            barrier.wait();
            calls.fetch_add(1, Relaxed);
            anyhow::ensure!(item < BATCH_REQUESTS, "{item}");
            Ok(())
        });
        assert_eq!(outcome.unwrap_err().to_string(), BATCH_REQUESTS.to_string());
        assert_eq!(calls.into_inner(), 2 * BATCH_REQUESTS);
    }
}
