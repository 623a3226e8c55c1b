//! SENTINEL at a proxy, which is itself the master of every name. It has no replicas, and never fails over.
//!
//! Contract: it reveals nothing but the proxy's address and the listed names, so it needs no password.

use kvorum_cluster::Address;
use kvorum_connection::client::Client;
use kvorum_connection::command::role::Role;
use kvorum_connection::command::role::reach::Reach;
use kvorum_connection::command::{Answer, Call, service};
use kvorum_connection::port::{Port, REDIS_VERSION};
use kvorum_connection::route::addressing::Addressing;
use kvorum_connection::sentinel::connection::{Monitored, News};
use kvorum_connection::sentinel::replies::{self, Summary};
use kvorum_connection::sentinel::session::{Masters, NO_SUCH_MASTER, Session, Step, asks_for_section};
use kvorum_keyspace::{Args, Command, Error, Sink};
use kvorum_resp::RespSink;
use std::net::SocketAddr;
use std::sync::Arc;

/// The state of a proxy at one moment.
pub(crate) struct ProxyFacts {
    /// The number of its port for clients.
    pub(crate) port: u16,
    /// What SENTINEL MASTERS lists. Some libraries search that list, and never send their name.
    pub(crate) names: Vec<String>,
    /// Whether a standby has replaced its cluster. It then names no master, so that clients ask another proxy.
    pub(crate) is_replaced: bool,
}

/// One connection's view of the proxy.
pub(crate) struct MonitoredProxy {
    pub(crate) port: Arc<Port>,
    pub(crate) client: Arc<Client>,
    pub(crate) facts: Arc<dyn Fn() -> ProxyFacts + Send + Sync>,
}

impl Monitored for MonitoredProxy {
    fn role(&self) -> Arc<dyn Role> {
        Arc::new(SentinelRole)
    }

    fn turn(&mut self, session: &mut Session, out: &mut RespSink) -> Step {
        let facts = (self.facts)();
        let settings = &self.port.settings;
        let local = SocketAddr::new(self.client.local.ip(), facts.port);
        let address = Addressing::of(settings, self.client.peer).endpoint(settings, facts.port, local);
        session.turn(&ProxyMaster { port: &self.port, facts, address }, out)
    }

    /// A master that never fails over has no events.
    fn news(&mut self) -> impl Future<Output = News> + Send {
        std::future::pending()
    }
}

/// Runs the commands about a connection. None of them involves a server.
pub(crate) struct SentinelRole;

impl Role for SentinelRole {
    fn reach(&self) -> Reach {
        Reach::replica()
    }

    fn run(&self, call: Call<'_>) -> Answer {
        (service(call.command).ok_or(Error::SYNTAX)?.run)(call)
    }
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

    /// Only what libraries need of the section `server`.
    fn info(&self, args: Args<'_>) -> String {
        if !asks_for_section(args, "server") {
            return String::new();
        }
        let run_id = &self.port.run_id;
        format!("# Server\r\nredis_version:{REDIS_VERSION}\r\nredis_mode:sentinel\r\nrun_id:{run_id}\r\n")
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
