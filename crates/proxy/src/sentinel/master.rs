//! SENTINEL at a proxy, which is itself the master of every name. It has no replicas, and never fails over.
//!
//! Contract: it reveals nothing but the proxy's address and the listed names, so it needs no password.

use super::replies::{self, Summary};
use super::session::{Masters, NO_SUCH_MASTER, Step};
use crate::port::Port;
use kvorum_cluster::Address;
use kvorum_keyspace::{Args, Command, Error, Sink};
use kvorum_resp::RespSink;

/// The state of a proxy at one moment.
pub(crate) struct ProxyFacts {
    /// The number of its port for clients.
    pub(crate) port: u16,
    /// What SENTINEL MASTERS lists. Some libraries search that list, and never send their name.
    pub(crate) names: Vec<String>,
    /// Whether a standby has replaced its cluster. It then names no master, so that clients ask another proxy.
    pub(crate) is_replaced: bool,
}

/// A proxy as one client of its Sentinel port reaches it.
pub(super) struct ProxyMaster<'a> {
    pub(super) port: &'a Port,
    pub(super) facts: ProxyFacts,
    pub(super) address: Address,
}

impl ProxyMaster<'_> {
    fn summary(&self, name: String) -> Summary {
        Summary { name, status: "ok", address: self.address.clone(), replicas: 0, sentinels: 1 }
    }
}

impl Masters for ProxyMaster<'_> {
    fn port(&self) -> &Port {
        self.port
    }

    fn summaries(&self) -> Vec<Summary> {
        let names = self.facts.names.iter().filter(|_| !self.facts.is_replaced);
        names.map(|name| self.summary(name.clone())).collect()
    }

    fn is_misnamed(&self, _: &[u8]) -> bool {
        false
    }

    fn run(&self, command: &Command, args: Args<'_>, out: &mut RespSink) -> Result<Step, Error> {
        let id = &self.port.server_hex;
        match command.subname() {
            "masters" => {
                let masters = self.summaries();
                out.array(masters.len());
                for master in &masters {
                    replies::lone_master(master, id, out);
                }
            }
            "myid" => out.bulk(id.as_bytes()),
            "get-master-addr-by-name" => {
                let address = (!self.facts.is_replaced).then(|| (self.address.host(), self.address.port()));
                replies::address(address, out);
            }
            _ if self.facts.is_replaced => return Err(NO_SUCH_MASTER),
            "master" => {
                replies::lone_master(&self.summary(String::from_utf8_lossy(args[2]).into_owned()), id, out)
            }
            "replicas" | "slaves" | "sentinels" => out.array(0),
            "ckquorum" => replies::quorum_reached(1, out),
            _ => {
                return Err(Error::owned(format!(
                    "ERR SENTINEL {} is not supported at a proxy; use the Sentinel port of a server",
                    command.subname().to_ascii_uppercase()
                )));
            }
        }
        Ok(Step::Again)
    }
}
