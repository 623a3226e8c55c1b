//! Finds out whether a failover has replaced a Redis that was given by its own address.
//!
//! A replaced master keeps that role for some seconds, and knows nothing of its successor. That is one of its former
//! replicas, which the Sentinels also announce on a channel of the old master.

use std::time::{Duration, Instant};

use super::info::ServerInfo;
use super::threads::in_parallel;
use crate::error::Result;
use crate::net::access::{Access, Address};
use crate::net::connection::Connection;

const HELLO_CHANNEL: &str = "__sentinel__:hello";
/// Each Sentinel announces its master within this time.
const HELLO_INTERVAL: Duration = Duration::from_millis(2500);
/// Managed services list replicas that clients cannot reach, and the cutover waits this long for them.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_CANDIDATES: usize = 32;

/// The servers that may succeed the source.
pub(super) struct Successors {
    candidates: Vec<Address>,
    /// Subscribed to [`HELLO_CHANNEL`], if Sentinels watch the source.
    hellos: Option<Connection>,
    began: Instant,
}

impl Successors {
    pub(super) fn watch(mut source: Connection) -> Result<Successors> {
        let subscribers = source.call_if_allowed(&["PUBSUB", "NUMSUB", HELLO_CHANNEL])?;
        let has_sentinels = subscribers.is_some_and(|reply| reply.element(1).integer::<u64>() > Some(0));
        let is_subscribed = has_sentinels && source.call_if_allowed(&["SUBSCRIBE", HELLO_CHANNEL])?.is_some();
        Ok(Successors {
            candidates: Vec::new(),
            hellos: is_subscribed.then_some(source),
            began: Instant::now(),
        })
    }

    pub(super) fn has_sentinels(&self) -> bool {
        self.hellos.is_some()
    }

    /// Notes the replicas in a report of the source, and the masters that Sentinels have announced meanwhile.
    pub(super) fn learn(&mut self, source: &ServerInfo) {
        for replica in source.replicas().filter(|replica| replica.port != 0) {
            self.add(replica);
        }
        while let Some(mut hellos) = self.hellos.take() {
            let Ok(has_message) = hellos.client.wait_for_input(Duration::from_millis(1)) else { return };
            if !has_message {
                self.hellos = Some(hellos);
                return;
            }
            let Ok(message) = hellos.client.read_reply() else { return };
            if let Some(master) = announced_master(&message.element(2).text()) {
                self.add(master);
            }
            self.hellos = Some(hellos);
        }
    }

    /// A server whose history has branched off the source's.
    pub(super) fn find(&mut self, source: &ServerInfo, access: &Access) -> Option<Address> {
        if self.has_sentinels() {
            std::thread::sleep(HELLO_INTERVAL.saturating_sub(self.began.elapsed()));
        }
        self.learn(source);
        let history = source.text("master_replid");
        let as_successor = |candidate: &Address| {
            let info = ServerInfo::read(&mut Connection::open_within(candidate, access, ANSWER_TIMEOUT)?)?;
            let has_branched = !history.is_empty() && info.text("master_replid2") == history;
            Ok(has_branched.then(|| info.master().unwrap_or_else(|| candidate.clone())))
        };
        in_parallel(&self.candidates, as_successor).into_iter().find_map(|outcome| outcome.ok()?)
    }

    /// The oldest candidate makes room for a new one.
    fn add(&mut self, candidate: Address) {
        if !self.candidates.contains(&candidate) {
            self.candidates.insert(0, candidate);
            self.candidates.truncate(MAX_CANDIDATES);
        }
    }
}

/// A message has the Sentinel's host, port, ID and epoch, and then the master's name, host, port and epoch.
fn announced_master(hello: &str) -> Option<Address> {
    let mut fields = hello.rsplit(',').skip(1);
    let port = fields.next()?.parse().ok()?;
    Some(Address { host: fields.next()?.to_owned(), port })
}
