//! Finds out whether a failover has replaced a Redis that was given by its own address.
//!
//! A replaced master keeps that role for some seconds, and knows nothing of its successor. That is one of its former
//! replicas, which the Sentinels also announce on a channel of the old master.

use std::time::{Duration, Instant};

use super::info::ServerInfo;
use super::threads::in_parallel;
use crate::error::{Result, SourceError};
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
    candidates: Vec<Candidate>,
    has_sentinels: bool,
    /// Subscribed to [`HELLO_CHANNEL`], if Sentinels watch the source and its user may listen to them.
    hellos: Option<Connection>,
    began: Instant,
}

#[derive(PartialEq)]
struct Candidate {
    address: Address,
    /// Otherwise a Sentinel has announced it, and it may be the source itself under another address.
    was_replica: bool,
}

impl Successors {
    pub(super) fn watch(mut source: Connection) -> Result<Successors> {
        let has_sentinels = match source.call_if_allowed(&["PUBSUB", "NUMSUB", HELLO_CHANNEL])? {
            Some(subscribers) => subscribers.element(1).integer::<u64>() > Some(0),
            None => {
                let subscribers = source.call(&["CLIENT", "LIST", "TYPE", "pubsub"]);
                subscribers.is_ok_and(|list| list.text().contains(" name=sentinel-"))
            }
        };
        let is_subscribed = has_sentinels && source.call_if_allowed(&["SUBSCRIBE", HELLO_CHANNEL])?.is_some();
        Ok(Successors {
            candidates: Vec::new(),
            has_sentinels,
            hellos: is_subscribed.then_some(source),
            began: Instant::now(),
        })
    }

    pub(super) fn has_sentinels(&self) -> bool {
        self.has_sentinels
    }

    /// Notes the replicas in a report of the source, and the masters that Sentinels have announced meanwhile.
    pub(super) fn learn(&mut self, source: &ServerInfo) {
        for address in replicas(source) {
            self.add(Candidate { address, was_replica: true });
        }
        while let Some(mut hellos) = self.hellos.take() {
            let Ok(has_message) = hellos.client.wait_for_input(Duration::from_millis(1)) else { return };
            if !has_message {
                self.hellos = Some(hellos);
                return;
            }
            let Ok(message) = hellos.client.read_reply() else { return };
            if let Some(address) = announced_master(&message.element(2).text()) {
                self.add(Candidate { address, was_replica: false });
            }
            self.hellos = Some(hellos);
        }
    }

    /// Fails if the history of another server has branched off the source's, or if Sentinels may have caused that unseen.
    pub(super) fn rule_out(
        &mut self,
        address: Address,
        source: &ServerInfo,
        access: &Access,
    ) -> Result<(), SourceError> {
        if self.hellos.is_some() {
            std::thread::sleep(HELLO_INTERVAL.saturating_sub(self.began.elapsed()));
        }
        self.learn(source);
        let history = source.text("master_replid");
        let attached = replicas(source);
        let reports = in_parallel(&self.candidates, |candidate| {
            ServerInfo::read(&mut Connection::open_within(&candidate.address, access, ANSWER_TIMEOUT)?)
        });
        // A master that was replaced before the import began has lost its replicas.
        let mut is_in_doubt = self.hellos.is_none() && attached.is_empty();
        for (candidate, report) in self.candidates.iter().zip(reports) {
            match report {
                Ok(info) if !history.is_empty() && info.text("master_replid2") == history => {
                    let successor = info.master().unwrap_or_else(|| candidate.address.clone());
                    return Err(SourceError::Replaced { address, successor });
                }
                Err(error) if !attached.contains(&candidate.address) => {
                    is_in_doubt |= candidate.was_replica || error.reply().is_some();
                }
                _ => {}
            }
        }
        if self.has_sentinels && is_in_doubt { Err(SourceError::MaybeReplaced(address)) } else { Ok(()) }
    }

    /// The oldest candidate makes room for a new one.
    fn add(&mut self, candidate: Candidate) {
        if !self.candidates.contains(&candidate) {
            self.candidates.insert(0, candidate);
            self.candidates.truncate(MAX_CANDIDATES);
        }
    }
}

/// Without the importer, which announces no port.
fn replicas(source: &ServerInfo) -> Vec<Address> {
    source.replicas().filter(|replica| replica.port != 0).collect()
}

/// A message has the Sentinel's host, port, ID and epoch, and then the master's name, host, port and epoch.
fn announced_master(hello: &str) -> Option<Address> {
    let mut fields = hello.rsplit(',').skip(1);
    let port = fields.next()?.parse().ok()?;
    Some(Address { host: fields.next()?.to_owned(), port })
}
