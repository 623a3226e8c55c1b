//! Support for the web console: a way to ask the other servers, the time when each shard was last led, and the reasons of planned
//! leader transfers.
//!
//! The node does not read the questions and answers of the console. It only carries them over the peer port.

mod driver;

use kvorum_cluster::ShardId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Answers the console's questions of other servers.
pub trait AnswersConsole: Send + Sync {
    /// Answers a question.
    fn answer(&self, question: &str) -> String;
}

/// Why a leader transferred its leadership.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TransferReason {
    /// So that leaders are spread evenly, or the preferred replica leads.
    Balance,
    /// An operator or a client asked for it.
    Request,
    /// The server stops.
    Shutdown,
    /// The server's disk is full.
    DiskFull,
    /// The replica leaves its shard.
    Leaves,
}

/// The console's part of a node.
#[derive(Default)]
pub(crate) struct ConsoleHooks {
    host: OnceLock<Arc<dyn AnswersConsole>>,
    transfers: Mutex<BTreeMap<ShardId, (Duration, TransferReason)>>,
}
