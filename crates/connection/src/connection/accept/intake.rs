//! Gives each accepted connection its generation.
//!
//! The kernel accepts connections and their requests while the process is paused. So a listener keeps giving out the
//! old generation until its queue has been empty once.

use crate::port::BACKLOG;
use kvorum_endpoint::{ClientGeneration, StallGuard};
use socket2::SockRef;
use std::io;
use std::sync::Arc;

/// The generation of a listener.
pub(super) struct Intake {
    stalls: Arc<StallGuard>,
    pub(super) generation: ClientGeneration,
}

impl Intake {
    pub(super) fn new(stalls: &Arc<StallGuard>) -> Intake {
        Intake { stalls: Arc::clone(stalls), generation: stalls.generation() }
    }

    /// Resolves when [`renew`](Self::renew) is due.
    pub(super) async fn outdated(&self) {
        self.stalls.outdated(self.generation).await;
    }

    /// Closes the connections that wait at these listeners, and takes the current generation. It asks the kernel,
    /// because the readiness that tokio has cached may be from before the pause.
    pub(super) fn renew<'a>(&mut self, listeners: impl IntoIterator<Item = SockRef<'a>>) -> io::Result<()> {
        let generation = self.stalls.generation();
        for listener in listeners {
            // The queue holds no more than these, so any further ones are new.
            for _ in 0..=BACKLOG {
                match listener.accept() {
                    Ok(_) => self.stalls.count_disconnection(),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    Err(error) => return Err(error),
                }
            }
        }
        self.generation = generation;
        Ok(())
    }
}
