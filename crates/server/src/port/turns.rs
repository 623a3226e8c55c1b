//! Lets large requests arrive a few at a time while memory for clients is scarce. Otherwise all of them would grow
//! together, and none could finish. The others wait in their sockets.

use futures::future::BoxFuture;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const TURNS: usize = 4;

/// A request continues without a turn after this long, so that stalled senders cannot block it.
const LONGEST_WAIT: Duration = Duration::from_secs(3);

/// The turns of one server.
#[derive(Debug)]
pub(crate) struct ReceiveTurns(Arc<Semaphore>);

impl Default for ReceiveTurns {
    fn default() -> ReceiveTurns {
        ReceiveTurns(Arc::new(Semaphore::new(TURNS)))
    }
}

/// The turn of one connection. Dropping it lets the next one continue.
pub(crate) enum ReceiveTurn {
    Waiting(BoxFuture<'static, Option<OwnedSemaphorePermit>>),
    Receiving { _permit: Option<OwnedSemaphorePermit> },
}

impl ReceiveTurns {
    pub(crate) fn enqueue(&self) -> ReceiveTurn {
        let permit = tokio::time::timeout(LONGEST_WAIT, Arc::clone(&self.0).acquire_owned());
        ReceiveTurn::Waiting(Box::pin(async { permit.await.ok()?.ok() }))
    }
}

impl ReceiveTurn {
    /// Ready when the connection may read.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let ReceiveTurn::Waiting(permit) = self {
            *self = ReceiveTurn::Receiving { _permit: ready!(permit.as_mut().poll(cx)) };
        }
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;

    #[tokio::test(start_paused = true)]
    async fn stalled_senders_delay_another_only_for_a_while() {
        let turns = ReceiveTurns::default();
        let began = tokio::time::Instant::now();
        let mut all: Vec<_> = (0..=TURNS).map(|_| turns.enqueue()).collect();
        for (n, turn) in all.iter_mut().enumerate() {
            poll_fn(|cx| turn.poll(cx)).await;
            assert_eq!(began.elapsed() >= LONGEST_WAIT, n == TURNS);
        }
    }
}
