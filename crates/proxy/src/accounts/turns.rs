//! Limits how many server connections one application's commands and logins take at a time.
//!
//! Leaked clients keep sending INFO, and all log in again at the same moment. Without a limit, each would open a
//! connection, and together they would fill a server. Instead they wait behind each other.

use crate::Shared;
use crate::error::{Retries, UpstreamError};
use kvorum_connection::client::Client;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

/// How often a waiting client checks whether waiting still makes sense.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A queue that has not moved for this long admits one more client. Otherwise CLIENT UNPAUSE or SCRIPT KILL could
/// wait for ever behind the commands that it would release.
const STALL_TIME: Duration = Duration::from_secs(1);

/// Who waits in one queue.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) enum Party {
    /// The server commands of the clients with one address and name.
    Application(IpAddr, Vec<u8>),
    /// All server commands of a user, against leaks that have many names.
    User(Vec<u8>),
    /// The logins with one user and password hash. A server's pause after a wrong one must not delay others.
    Login(Vec<u8>, String),
}

impl Party {
    pub(crate) fn of(client: &Client) -> Party {
        Party::Application(client.peer.ip(), client.name())
    }

    fn turns(&self) -> usize {
        match self {
            Party::Application(..) => 8,
            Party::User(_) => 32,
            Party::Login(..) => 16,
        }
    }
}

#[derive(Default)]
pub(crate) struct Turns(Mutex<HashMap<Party, Weak<Queue>>>);

struct Queue {
    free: Arc<Semaphore>,
    created: Instant,
    /// When a client last got its turn, in milliseconds since `created`.
    moved_ms: AtomicU64,
}

/// Dropping it lets the next client continue.
pub(crate) struct Turn {
    _queue: Arc<Queue>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl Turns {
    /// Waits for a turn, in the order of arrival.
    async fn take(&self, party: Party) -> Turn {
        let queue = self.queue_of(party);
        let mut waiting = pin!(Arc::clone(&queue.free).acquire_owned());
        let permit = loop {
            match timeout(STALL_TIME, &mut waiting).await {
                Ok(permit) => break permit.ok(),
                Err(_) if queue.is_stalled() => break None,
                Err(_) => {}
            }
        };
        queue.moved_ms.store(queue.age_ms(), Ordering::Relaxed);
        Turn { _queue: queue, _permit: permit }
    }

    fn queue_of(&self, party: Party) -> Arc<Queue> {
        let mut queues = self.0.lock();
        queues.get(&party).and_then(Weak::upgrade).unwrap_or_else(|| {
            let free = Arc::new(Semaphore::new(party.turns()));
            let queue = Arc::new(Queue { free, created: Instant::now(), moved_ms: AtomicU64::new(0) });
            queues.insert(party, Arc::downgrade(&queue));
            queue
        })
    }

    pub(crate) fn forget_unused(&self) {
        self.0.lock().retain(|_, queue| queue.strong_count() > 0);
    }
}

impl Queue {
    fn age_ms(&self) -> u64 {
        self.created.elapsed().as_millis() as u64
    }

    fn is_stalled(&self) -> bool {
        self.age_ms() >= self.moved_ms.load(Ordering::Relaxed) + STALL_TIME.as_millis() as u64
    }
}

impl Shared {
    /// Waits for a turn. Gives up only if the hold time is over and no server answers.
    pub(crate) async fn await_turn(&self, party: Party, retries: &Retries) -> Result<Turn, UpstreamError> {
        let mut turn = pin!(self.turns.take(party));
        loop {
            if let Ok(turn) = timeout(CHECK_INTERVAL, &mut turn).await {
                return Ok(turn);
            }
            let failures = self.contact.lock().as_ref().err().cloned();
            if let Some(failures) = failures.filter(|_| retries.are_over()) {
                return Err(failures.into());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use futures::future::join_all;

    fn application(name: &str) -> Party {
        Party::Application(IpAddr::from([127, 0, 0, 1]), name.into())
    }

    #[tokio::test(start_paused = true)]
    async fn an_application_waits_only_for_itself() {
        let turns = Turns::default();
        let mut held = join_all((0..8).map(|_| turns.take(application("job")))).await;
        let mut next = Box::pin(turns.take(application("job")));
        assert!((&mut next).now_or_never().is_none());
        assert!(turns.take(application("web")).now_or_never().is_some());
        held.pop();
        assert!(next.now_or_never().is_some());
        drop(held);
        turns.forget_unused();
        assert!(turns.0.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_queue_admits_one_client_at_a_time() {
        let turns = Turns::default();
        let began = Instant::now();
        let _held = join_all((0..8 + 3).map(|_| turns.take(application("job")))).await;
        assert_eq!(began.elapsed(), 3 * STALL_TIME);
    }
}
