//! Connections of a client to the client ports of simulated servers: RESP over pipes in memory, served by the real server's code.

use crate::client::{Reply, Served, Told};
use crate::server::{Process, base_port, machine_at};
use kvorum_keyspace::slot_of;
use kvorum_testkit::client::reply;
use std::collections::BTreeMap;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

/// Most bytes in transit in each direction.
const PIPE_BYTES: usize = 64 << 10;

/// Open connections, by machine and port.
#[derive(Default)]
pub(crate) struct Lines(BTreeMap<(u64, u16), DuplexStream>);

impl Lines {
    /// Sends a command to the port of the shard that owns its key, or to another port when the server has no replica of that shard.
    pub(crate) async fn exchange(&mut self, machine: u64, process: &Process, argv: &[Vec<u8>]) -> Served {
        let Some(port) = port_for(process, crate::client::key_of(argv)) else { return Served::Hold };
        let line = (machine, port);
        let stream = self.0.entry(line).or_insert_with(|| {
            let (here, there) = tokio::io::duplex(PIPE_BYTES);
            process.environment.spawn(process.ports.clone().serve(port, there));
            here
        });
        let mut request = format!("*{}\r\n", argv.len()).into_bytes();
        for argument in argv {
            request.extend(format!("${}\r\n", argument.len()).bytes());
            request.extend(argument);
            request.extend(b"\r\n");
        }
        if stream.write_all(&request).await.is_err() {
            // The process at the other end had ended before.
            self.0.remove(&line);
            return Served::Hold;
        }
        match receive(stream).await {
            Some(reply) => served(reply),
            None => {
                self.0.remove(&line);
                Served::Told(Told::Unknown)
            }
        }
    }

    /// Closes the connections to a machine. Otherwise a late reply would be taken for that of the next command.
    pub(crate) fn hang_up(&mut self, machine: u64) {
        self.0.retain(|(to, _), _| *to != machine);
    }
}

fn port_for(process: &Process, key: &[u8]) -> Option<u16> {
    let view = process.node.view()?;
    let owner = view.topology.shards.iter().find(|shard| shard.slots.contains(slot_of(key)))?;
    let shards = process.node.shards().borrow().clone();
    let shard = shards.get(&owner.id).or_else(|| shards.values().next())?;
    Some(base_port() + shard.id().0)
}

/// The next reply; `None` when the connection ends before it.
async fn receive(stream: &mut DuplexStream) -> Option<reply::Reply> {
    let mut bytes = Vec::new();
    loop {
        if let Some((reply, _)) = reply::Reply::parse(&bytes).expect("the server speaks RESP") {
            return Some(reply);
        }
        if stream.read_buf(&mut bytes).await.ok()? == 0 {
            return None;
        }
    }
}

fn served(reply: reply::Reply) -> Served {
    let reply = match reply {
        reply::Reply::Simple(_) => Reply::Ok,
        reply::Reply::Int(value) => Reply::Int(value),
        reply::Reply::Bulk(bytes) => Reply::Bulk(bytes),
        reply::Reply::Null => Reply::Null,
        reply::Reply::Error(text) => {
            let text = String::from_utf8_lossy(&text).into_owned();
            let mut words = text.split(' ');
            return match words.next() {
                Some("MOVED") => {
                    let to = words.nth(1).and_then(|address| address.rsplit_once(':'));
                    Served::Moved(to.and_then(|(host, _)| machine_at(host)).unwrap_or(1))
                }
                Some("UNKNOWN") => Served::Told(Told::Unknown),
                Some("CLUSTERDOWN" | "TRYAGAIN" | "MISCONF" | "OOM") => Served::Told(Told::Refused),
                _ => Served::Told(Told::Reply(Reply::Error(text))),
            };
        }
        other => Reply::Error(format!("{other:?}")),
    };
    Served::Told(Told::Reply(reply))
}
