//! A set of futures for the few requests that are in flight at a time.

use std::{collections::VecDeque, future::poll_fn, task::Poll};

use futures::FutureExt;

/// Polls all of its futures, oldest first. Unlike `FuturesUnordered`, it allocates nothing per future, and does not wake its
/// own task after a pass.
pub struct FutureSet<F>(VecDeque<F>);

impl<F> Default for FutureSet<F> {
    fn default() -> Self {
        FutureSet(VecDeque::new())
    }
}

impl<F: Future + Unpin> FutureSet<F> {
    /// Adds a future. It is first polled by [`FutureSet::next`].
    pub fn push(&mut self, future: F) {
        self.0.push_back(future);
    }

    /// The number of unfinished futures.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether all futures have finished.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The output of the oldest future that is ready, or `None` if the set is empty. Cancel-safe.
    pub async fn next(&mut self) -> Option<F::Output> {
        poll_fn(|cx| {
            for (index, future) in self.0.iter_mut().enumerate() {
                if let Poll::Ready(output) = future.poll_unpin(cx) {
                    self.0.remove(index);
                    return Poll::Ready(Some(output));
                }
            }
            if self.0.is_empty() { Poll::Ready(None) } else { Poll::Pending }
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn a_pending_future_does_not_delay_later_ones() {
        let mut set = FutureSet::default();
        let [first, second, third] = [(); 3].map(|()| {
            let (sender, receiver) = oneshot::channel();
            set.push(receiver.map(Result::unwrap));
            sender
        });
        let mut next = || set.next().now_or_never();
        third.send(3).unwrap();
        second.send(2).unwrap();
        assert_eq!([next(), next(), next()], [Some(Some(2)), Some(Some(3)), None]);
        first.send(1).unwrap();
        assert_eq!([next(), next()], [Some(Some(1)), Some(None)]);
    }
}
