//! Remembers the last client that needs an operator's attention, for the log and for
//! `cluster status`. The client itself gets no error, or may have ignored it.

use super::clock;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::{Duration, Instant};
use tracing::warn;

/// How long `cluster status` shows a notice.
const SHOWN_FOR: Duration = Duration::from_secs(600);

/// Only one notice of a kind is recorded in this time, because the cause usually recurs with every request.
const INTERVAL: Duration = Duration::from_secs(10);

/// A longer description of a client is cut.
const MAX_BYTES: usize = 512;

/// The most clients with a rejected SELECT that are remembered.
const MAX_SELECTING: usize = 32;

/// What is wrong with a client.
#[derive(Clone, Copy, Debug)]
pub enum Notice {
    /// Its SELECT was rejected, so it may use another database than it thinks.
    RejectedSelect,
    /// Its request has failed only because its keys are on several shards.
    RefusedAcrossSlots,
    /// The Sentinel port has rejected its password, or the lack of one.
    SentinelLogin,
    /// It has asked the Sentinel port for a master that does not exist.
    SentinelName,
    /// It is a proxy of a version that this server rejects.
    OldProxy,
}

impl Notice {
    /// The subcommand of KVORUM with which a proxy reports it. A proxy's Sentinel port rejects nobody.
    pub fn subcommand(self) -> Option<&'static [u8]> {
        match self {
            Notice::RejectedSelect => Some(b"REJECTED-SELECT"),
            Notice::RefusedAcrossSlots => Some(b"REFUSED-ACROSS-SLOTS"),
            Notice::SentinelLogin | Notice::SentinelName | Notice::OldProxy => None,
        }
    }

    fn log(self, client: &str) {
        match self {
            Notice::RejectedSelect => warn!(
                client,
                "rejected a SELECT; the client stays in its previous database, so check its database number"
            ),
            Notice::RefusedAcrossSlots => {
                warn!(client, "refused a request across slots; the error names the remedy")
            }
            Notice::OldProxy => warn!(client, "rejected a proxy of Kvorum 0.3; upgrade it"),
            Notice::SentinelLogin => warn!(
                client,
                "rejected a Sentinel client; set its Sentinel user and password to those of the data, or point it \
                 at a proxy's --sentinel-port"
            ),
            Notice::SentinelName => warn!(
                client,
                "a Sentinel client has asked for an unknown master; set sentinel-master-name to that name, or point \
                 it at a proxy's --sentinel-port"
            ),
        }
    }
}

/// The time and the client of the last notice of each kind.
#[derive(Debug, Default)]
pub struct Notices {
    last: [Mutex<Option<(Instant, String)>>; 5],
    /// The distinct clients whose SELECT was rejected, oldest first. They never expire, because a connection selects
    /// only once.
    selecting: Mutex<VecDeque<String>>,
}

impl Notices {
    /// Logs a notice, unless another one of its kind was just logged. Returns whether it did, or has learned of
    /// another client.
    pub fn record(&self, notice: Notice, client: &[u8]) -> bool {
        let client = client[..client.len().min(MAX_BYTES)].escape_ascii().to_string();
        let is_new = matches!(notice, Notice::RejectedSelect) && self.add_selecting(&client);
        let mut last = self.last[notice as usize].lock();
        if last.as_ref().is_some_and(|(at, _)| clock::since(*at) < INTERVAL) {
            return is_new;
        }
        notice.log(&client);
        *last = Some((clock::now(), client));
        true
    }

    /// Returns whether the list has grown. A full one drops its oldest client.
    fn add_selecting(&self, client: &str) -> bool {
        let mut known = self.selecting.lock();
        if known.iter().any(|other| without_port(other) == without_port(client)) {
            return false;
        }
        let is_full = known.len() == MAX_SELECTING;
        if is_full {
            known.pop_front();
        }
        known.push_back(client.to_owned());
        !is_full
    }

    /// The distinct clients whose SELECT was rejected, oldest first.
    pub fn rejected_selects(&self) -> Vec<String> {
        self.selecting.lock().iter().cloned().collect()
    }

    /// The client of the last notice of this kind, if that is recent.
    pub fn recent(&self, notice: Notice) -> Option<String> {
        self.last[notice as usize]
            .lock()
            .as_ref()
            .filter(|(at, _)| clock::since(*at) < SHOWN_FOR)
            .map(|(_, client)| client.clone())
    }
}

/// The parts of a client's description around its port, which each of its connections changes.
fn without_port(client: &str) -> (&str, &str) {
    let (address, rest) = client.split_once(" user=").unwrap_or((client, ""));
    (address.rsplit_once(':').map_or(address, |(host, _)| host), rest)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    #[tokio::test(start_paused = true)]
    async fn each_kind_is_rate_limited_and_expires() {
        let notices = Notices::default();
        assert!(notices.record(Notice::RefusedAcrossSlots, b"first"));
        advance(Duration::from_secs(9)).await;
        assert!(!notices.record(Notice::RefusedAcrossSlots, b"second"));
        assert!(notices.record(Notice::RejectedSelect, b"other"));
        advance(Duration::from_secs(1)).await;
        assert!(notices.record(Notice::RefusedAcrossSlots, b"third\n"));
        advance(SHOWN_FOR - Duration::from_secs(1)).await;
        assert_eq!(notices.recent(Notice::RefusedAcrossSlots).as_deref(), Some("third\\n"));
        assert_eq!(notices.recent(Notice::RejectedSelect), None);
        advance(Duration::from_secs(1)).await;
        assert_eq!(notices.recent(Notice::RefusedAcrossSlots), None);
        assert_eq!(notices.rejected_selects(), ["other"]);
    }

    #[tokio::test(start_paused = true)]
    async fn each_client_with_a_rejected_select_is_listed_once() {
        let notices = Notices::default();
        let record = |client: &str| notices.record(Notice::RejectedSelect, client.as_bytes());
        assert!(record("addr=[::1]:1 user=a") && record("addr=[::1]:2 user=b"));
        assert!(!record("addr=[::1]:3 user=a"));
        assert_eq!(notices.rejected_selects(), ["addr=[::1]:1 user=a", "addr=[::1]:2 user=b"]);
        let reported = (0..100).filter(|user| record(&format!("addr=[::1]:4 user={user}"))).count();
        assert_eq!(reported, MAX_SELECTING - 2);
        assert_eq!(notices.rejected_selects()[MAX_SELECTING - 1..], ["addr=[::1]:4 user=99"]);
    }
}
