//! Lets large requests arrive a few at a time while memory for clients is scarce. Otherwise all of them would grow
//! together, and none could finish. The others wait in their sockets.

use futures::future::BoxFuture;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const TURNS: usize = 4;

/// A request continues without a turn when none was granted for this long, so that stalled senders cannot block it.
const LONGEST_WAIT: Duration = Duration::from_secs(3);

/// The turns of one server.
#[derive(Debug)]
pub struct ReceiveTurns {
    free: Arc<Semaphore>,
    granted: Arc<AtomicU64>,
}

impl Default for ReceiveTurns {
    fn default() -> ReceiveTurns {
        ReceiveTurns { free: Arc::new(Semaphore::new(TURNS)), granted: Arc::default() }
    }
}

/// The turn of one connection. Dropping it lets the next one continue.
pub enum ReceiveTurn {
    Waiting(BoxFuture<'static, Option<OwnedSemaphorePermit>>),
    Receiving { _permit: Option<OwnedSemaphorePermit> },
}

impl ReceiveTurns {
    pub fn enqueue(&self) -> ReceiveTurn {
        let permit = Arc::clone(&self.free).acquire_owned();
        let granted = Arc::clone(&self.granted);
        ReceiveTurn::Waiting(Box::pin(async move {
            let mut permit = pin!(permit);
            loop {
                let before = granted.load(Relaxed);
                if let Ok(permit) = tokio::time::timeout(LONGEST_WAIT, &mut permit).await {
                    granted.fetch_add(1, Relaxed);
                    return permit.ok();
                }
                if granted.load(Relaxed) == before {
                    return None;
                }
            }
        }))
    }
}

impl ReceiveTurn {
    /// Ready when the connection may read.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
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
    async fn a_long_queue_that_moves_keeps_its_order() {
        let turns = ReceiveTurns::default();
        let began = tokio::time::Instant::now();
        let send = async |_| {
            let mut turn = turns.enqueue();
            poll_fn(|cx| turn.poll(cx)).await;
            tokio::time::sleep(LONGEST_WAIT / 2).await;
        };
        futures::future::join_all((0..10 * TURNS).map(send)).await;
        assert_eq!(began.elapsed(), 5 * LONGEST_WAIT);
    }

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
