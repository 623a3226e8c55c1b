//! The connection's end of a command that waits for a key.

use crate::sink::ReplySink;
use kvorum_keyspace::{Command, Slot};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// A command that waits.
#[derive(Debug)]
pub struct Waiter {
    /// Its number in the shard.
    pub id: u64,
    /// How long it wants to wait; `None` for ever.
    pub timeout: Option<Duration>,
    /// The slot of its first key.
    pub slot: Slot,
    /// The outcome. An error means that it is unknown.
    pub served: oneshot::Receiver<Served>,
    /// Its row.
    pub command: &'static Command,
    /// Its database.
    pub db: u16,
    /// Its arguments, [packed](kvorum_keyspace::argv::pack).
    pub packed: Vec<u8>,
    /// Ends the wait from outside its task.
    pub revoker: Revoker,
}

/// Keeps later writes from serving a blocked command.
#[derive(Clone, Debug)]
pub struct Revoker {
    id: u64,
    revoked: Arc<Mutex<Vec<u64>>>,
}

impl Revoker {
    /// For the wait with this number. The leader takes the numbers from `revoked` before its next batch.
    pub fn new(id: u64, revoked: Arc<Mutex<Vec<u64>>>) -> Revoker {
        Revoker { id, revoked }
    }

    /// Ends the wait ahead of every batch that is submitted after this call. Its owner still learns the outcome
    /// from `Shard::stop_waiting`.
    pub fn revoke(&self) {
        self.revoked.lock().push(self.id);
    }
}

/// How a wait ended.
pub enum Served {
    /// The command has run, and this sink has its reply.
    Reply(Box<dyn ReplySink>),
    /// Definite: another leader began, the slot moved or the session was closed, before anything came for the command.
    Not,
}

impl std::fmt::Debug for Served {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Served::Reply(_) => "Reply",
            Served::Not => "Not",
        })
    }
}
