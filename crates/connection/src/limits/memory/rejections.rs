//! Counts the commands that a port rejects for lack of memory.
//!
//! They are recognized by their replies, which is the one place that all causes and all servers pass. Scripts
//! report the errors that they catch.

use kvorum_keyspace::Error;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::time::Instant;

/// For this long after a rejection, a server counts as rejecting commands.
pub const OOM_WINDOW: Duration = Duration::from_secs(10);

/// The limit that a command has met.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OomCause {
    /// The shard is full, or has too little room for the command.
    Data,
    /// A script needs too much memory.
    Script,
    /// One request or transaction is too large.
    Request,
    /// All client buffers together are too large.
    Clients,
    /// The database is above its quota.
    Quota,
}

impl OomCause {
    /// All causes.
    pub const ALL: [OomCause; 5] =
        [OomCause::Data, OomCause::Script, OomCause::Request, OomCause::Clients, OomCause::Quota];

    /// The cause of an error reply, if it is lack of memory.
    fn of(error: &[u8]) -> Option<OomCause> {
        const PREFIXES: [(&str, OomCause); 8] = [
            ("OOM command not allowed when the database's", OomCause::Quota),
            ("OOM The script", OomCause::Script),
            ("ERR The script was stopped and has changed nothing: its writes", OomCause::Script),
            ("OOM the request", OomCause::Request),
            ("OOM the transaction", OomCause::Request),
            ("OOM the clients", OomCause::Clients),
            ("OOM the reply", OomCause::Clients),
            ("OOM ", OomCause::Data),
        ];
        let error = without_abort(error);
        PREFIXES.iter().find(|(prefix, _)| error.starts_with(prefix.as_bytes())).map(|(_, cause)| *cause)
    }

    /// Its label in metrics and in the log.
    pub fn name(self) -> &'static str {
        match self {
            OomCause::Data => "data",
            OomCause::Script => "script",
            OomCause::Request => "request",
            OomCause::Clients => "clients",
            OomCause::Quota => "quota",
        }
    }

    /// What helps, other than more memory.
    pub fn remedy(self) -> &'static str {
        match self {
            OomCause::Data => "Delete keys, or write smaller values.",
            OomCause::Quota => "Delete keys of that database, or raise its database-maxmemory.",
            OomCause::Script => "Run fewer concurrent scripts, or process less data in each.",
            OomCause::Request => "Split the request or transaction.",
            OomCause::Clients => {
                "Send smaller requests and transactions, or fewer at a time. CLIENT LIST shows the buffers (tot-mem)."
            }
        }
    }
}

/// Whether a command did not run because its shard or its database is full. A script that fails halfway adds to the text.
pub(crate) fn is_over_data_limit(error: &[u8]) -> bool {
    [Error::OVER_MAX_MEMORY, Error::OVER_SERVER_MEMORY, Error::OVER_QUOTA]
        .iter()
        .any(|limit| limit.text() == without_abort(error))
}

pub(crate) fn without_abort(error: &[u8]) -> &[u8] {
    error.strip_prefix(b"EXECABORT Transaction discarded because of: ").unwrap_or(error)
}

/// For each cause: the rejections since the port opened, and the time of the last one.
#[derive(Debug, Default)]
pub struct OomRejections(Mutex<[(u64, Option<Instant>); OomCause::ALL.len()]>);

impl OomRejections {
    /// Counts an error reply, if its cause is lack of memory.
    pub(crate) fn record_reply(&self, error: &[u8]) {
        if let Some(cause) = OomCause::of(error) {
            self.record(cause, 1);
        }
    }

    pub fn record(&self, cause: OomCause, rejections: u64) {
        let (count, last) = &mut self.0.lock()[cause as usize];
        *count += rejections;
        *last = Some(Instant::now());
    }

    pub fn count(&self, cause: OomCause) -> u64 {
        self.0.lock()[cause as usize].0
    }

    /// The time since the last rejection.
    pub fn age(&self, cause: OomCause) -> Option<Duration> {
        self.0.lock()[cause as usize].1.map(|last| last.elapsed())
    }

    pub fn is_recent(&self, cause: OomCause) -> bool {
        self.age(cause).is_some_and(|age| age < OOM_WINDOW)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_lack_of_memory_counts_and_stays_recent_for_a_while() {
        let rejections = OomRejections::default();
        rejections.record_reply(b"ERR syntax error");
        rejections.record_reply(Error::OVER_MAX_MEMORY.text());
        rejections.record_reply(b"EXECABORT Transaction discarded because of: OOM command not allowed");
        assert!(rejections.is_recent(OomCause::Data));
        tokio::time::advance(OOM_WINDOW).await;
        assert!(!rejections.is_recent(OomCause::Data));
        assert_eq!(OomCause::ALL.map(|cause| rejections.count(cause)), [2, 0, 0, 0, 0]);
    }
}
