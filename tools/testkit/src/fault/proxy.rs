//! A simulated network between servers that are processes of one machine, without privileges: a TCP proxy for each ordered pair.
//!
//! Server *a* reaches server *b* through a listener that only *a* uses (by its setting `peer-addresses`), so the proxy knows both ends.
//! A connection that *a* opened carries data in both directions; each direction follows the state for its sender and receiver. A cut
//! holds bytes back and delivers them when it heals, as TCP does. A connection that is opened during a cut is accepted, but not
//! forwarded until both directions work, like a connection whose SYN was lost.
//!
//! `kvorum proxy` reaches the data ports in the same way, as the party [`SIDECAR`].
//!
//! The proxies have a thread of their own, so that a busy test does not slow the network down.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::client::addresses::Map;
use crate::fault::{Fault, SIDECAR, pairs};

/// Most bytes that are read at once, and most such pieces that may be in transit in one direction of a connection.
/// Together they are about the largest window of TCP on Linux, so that a delay does not limit throughput more than a real one.
const PIECE_BYTES: usize = 64 << 10;
const PIECES: usize = 64;

/// The state of one direction between two servers.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
struct NetworkFaults {
    cut: bool,
    delay: Duration,
    /// Changes when connections must break.
    resets: u64,
}

/// The proxies of a cluster. Dropping this stops them.
#[derive(Debug)]
pub struct Proxies {
    /// For each ordered pair of servers, the state of the direction from the first to the second.
    directions: BTreeMap<(u16, u16), watch::Sender<NetworkFaults>>,
    listeners: BTreeMap<(u16, u16), SocketAddr>,
    /// For each data port, its address and the listener in front of it.
    data_ports: Vec<(String, SocketAddr)>,
    runtime: Option<Runtime>,
}

impl Proxies {
    /// Starts a proxy in front of each server's peer port for each other server.
    ///
    /// # Errors
    /// An error of the operating system.
    pub fn start(map: &Map) -> Result<Proxies> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("proxies")
            .enable_all()
            .build()
            .context("starting the proxies")?;
        let of_sidecar = map.numbers().flat_map(|server| [(SIDECAR, server), (server, SIDECAR)]);
        let directions: BTreeMap<(u16, u16), watch::Sender<NetworkFaults>> = pairs(map)
            .chain(of_sidecar)
            .map(|pair| (pair, watch::Sender::new(NetworkFaults::default())))
            .collect();
        let listen = |from: u16, to: u16, target: String| {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").context("listening")?;
            listener.set_nonblocking(true)?;
            let addr = listener.local_addr()?;
            let (there, back) = (directions[&(from, to)].subscribe(), directions[&(to, from)].subscribe());
            runtime.spawn(async move {
                let listener = TcpListener::from_std(listener).expect("a listener that works");
                while let Ok((client, _)) = listener.accept().await {
                    tokio::spawn(relay(client, target.clone(), there.clone(), back.clone()));
                }
            });
            anyhow::Ok(addr)
        };
        let mut listeners = BTreeMap::new();
        for (from, to) in pairs(map) {
            listeners.insert((from, to), listen(from, to, map.peer_addr(to))?);
        }
        let mut data_ports = Vec::new();
        for addr in map.addrs() {
            data_ports.push((addr.clone(), listen(SIDECAR, map.server_of(&addr), addr)?));
        }
        Ok(Proxies { directions, listeners, data_ports, runtime: Some(runtime) })
    }

    /// The value of `kvorum proxy --upstream-addresses` that routes its connections through this network.
    pub fn upstream_addresses(&self) -> String {
        let pairs: Vec<String> =
            self.data_ports.iter().map(|(port, relay)| format!("{port}={relay}")).collect();
        pairs.join(",")
    }

    /// The address by which a sidecar reaches a data port through this network.
    pub fn relay_of(&self, data_port: &str) -> Option<SocketAddr> {
        self.data_ports.iter().find(|(port, _)| port == data_port).map(|(_, relay)| *relay)
    }

    /// The address by which `from` reaches each other server.
    pub fn from(&self, from: u16) -> impl Iterator<Item = (u16, SocketAddr)> {
        self.listeners.iter().filter(move |((a, _), _)| *a == from).map(|((_, to), addr)| (*to, *addr))
    }

    /// Causes a fault between servers.
    ///
    /// # Errors
    /// When proxies do not support this fault.
    pub fn inflict(&mut self, fault: &Fault) -> Result<()> {
        match fault {
            Fault::Cut(pairs) => {
                for pair in pairs {
                    let direction =
                        self.directions.get(pair).with_context(|| format!("no servers {pair:?}"))?;
                    direction.send_modify(|faults| faults.cut = true);
                }
            }
            Fault::Delay(delay) => self.all(|faults| faults.delay = *delay),
            Fault::Reset => self.all(|faults| faults.resets += 1),
            other => bail!("proxies cannot do {other:?}"),
        }
        Ok(())
    }

    /// Ends all faults.
    pub fn heal(&mut self) {
        self.all(|faults| *faults = NetworkFaults { resets: faults.resets, ..NetworkFaults::default() });
    }

    fn all(&self, change: impl Fn(&mut NetworkFaults)) {
        self.directions.values().for_each(|direction| direction.send_modify(&change));
    }
}

impl Drop for Proxies {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Forwards one connection. `there` is the state for bytes of the client, `back` for bytes of the server.
async fn relay(
    client: TcpStream,
    target: String,
    mut there: watch::Receiver<NetworkFaults>,
    mut back: watch::Receiver<NetworkFaults>,
) {
    let resets = (there.borrow().resets, back.borrow().resets);
    let reset = {
        let (mut there, mut back) = (there.clone(), back.clone());
        async move {
            tokio::select! {
                _ = there.wait_for(|faults| faults.resets != resets.0) => {}
                _ = back.wait_for(|faults| faults.resets != resets.1) => {}
            }
        }
    };
    let relayed = async {
        loop {
            if there.wait_for(|faults| !faults.cut).await.is_err() {
                return;
            }
            let Ok(faults) = back.wait_for(|faults| !faults.cut).await.map(|faults| *faults) else {
                return;
            };
            let clear = !there.borrow().cut;
            if clear {
                tokio::time::sleep(faults.delay).await;
                break;
            }
        }
        let Ok(server) = TcpStream::connect(&target).await else { return };
        let _ = (client.set_nodelay(true), server.set_nodelay(true));
        let (client_reads, client_writes) = client.into_split();
        let (server_reads, server_writes) = server.into_split();
        let forth = carry(client_reads, server_writes, there);
        let back = carry(server_reads, client_writes, back);
        tokio::join!(forth, back);
    };
    tokio::select! {
        () = relayed => {}
        () = reset => {}
    }
}

/// Forwards bytes in one direction until the source ends, then closes the target.
async fn carry(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, faults: watch::Receiver<NetworkFaults>) {
    let (pieces, mut waiting) = mpsc::channel::<(Instant, Bytes)>(PIECES);
    let arrivals = faults.clone();
    let reads = async move {
        let mut buffer = vec![0; PIECE_BYTES];
        while let Ok(count) = from.read(&mut buffer).await {
            let due = Instant::now() + arrivals.borrow().delay;
            // An empty piece stands for the end, which is delayed, too.
            let piece = Bytes::copy_from_slice(&buffer[..count]);
            if pieces.send((due, piece)).await.is_err() || count == 0 {
                return;
            }
        }
    };
    let mut gate = faults;
    let writes = async move {
        while let Some((due, piece)) = waiting.recv().await {
            tokio::time::sleep_until(due).await;
            if gate.wait_for(|faults| !faults.cut).await.is_err() || piece.is_empty() {
                break;
            }
            if to.write_all(&piece).await.is_err() {
                return;
            }
        }
        let _ = to.shutdown().await;
    };
    // When the target accepts no more data, the connection is closed, which the source notices.
    tokio::select! {
        () = writes => {}
        () = async { reads.await; std::future::pending::<()>().await } => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two servers; the second answers every byte with the next higher one.
    async fn network() -> (Proxies, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        // The second server has the peer port 198 above the first server's base port.
        let port = listener.local_addr().unwrap().port();
        let map = Map::new(vec!["127.0.0.1".to_owned(); 2], 1, false, port - 198);
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                tokio::spawn(async move {
                    while let Ok(byte) = stream.read_u8().await {
                        let _ = stream.write_u8(byte + 1).await;
                    }
                });
            }
        });
        let proxies = Proxies::start(&map).unwrap();
        let address = proxies.from(1).find(|(to, _)| *to == 2).unwrap().1;
        (proxies, address)
    }

    async fn ask(stream: &mut TcpStream, byte: u8) -> Option<u8> {
        stream.write_u8(byte).await.ok()?;
        tokio::time::timeout(crate::wait::TIMEOUT, stream.read_u8()).await.ok()?.ok()
    }

    async fn is_unanswered(stream: &mut TcpStream, byte: u8) -> bool {
        stream.write_u8(byte).await.unwrap();
        tokio::time::timeout(Duration::from_millis(100), stream.read_u8()).await.is_err()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn bytes_pass_in_both_directions_and_so_does_the_end() {
        let (_proxies, address) = network().await;
        let mut stream = TcpStream::connect(address).await.unwrap();
        assert_eq!(ask(&mut stream, 1).await, Some(2));
        stream.shutdown().await.unwrap();
        assert_eq!(stream.read(&mut [0]).await.unwrap(), 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_cut_holds_back_one_direction_and_delivers_when_it_heals() {
        let (mut proxies, address) = network().await;
        for direction in [(1, 2), (2, 1)] {
            let mut stream = TcpStream::connect(address).await.unwrap();
            assert_eq!(ask(&mut stream, 1).await, Some(2));
            proxies.inflict(&Fault::Cut(vec![direction])).unwrap();
            assert!(is_unanswered(&mut stream, 3).await, "{direction:?}");
            // A new connection is cut, too.
            let mut second = TcpStream::connect(address).await.unwrap();
            assert!(is_unanswered(&mut second, 5).await, "{direction:?}");
            proxies.heal();
            assert_eq!(stream.read_u8().await.unwrap(), 4);
            assert_eq!(second.read_u8().await.unwrap(), 6);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn delays_count_per_direction_and_keep_the_order() {
        let (mut proxies, address) = network().await;
        let mut stream = TcpStream::connect(address).await.unwrap();
        assert_eq!(ask(&mut stream, 1).await, Some(2));
        proxies.inflict(&Fault::Delay(Duration::from_millis(30))).unwrap();
        let began = Instant::now();
        stream.write_all(&[10, 20, 30]).await.unwrap();
        for byte in [11, 21, 31] {
            assert_eq!(stream.read_u8().await.unwrap(), byte);
        }
        assert!(began.elapsed() >= Duration::from_millis(60), "{:?}", began.elapsed());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_reset_breaks_only_open_connections() {
        let (mut proxies, address) = network().await;
        let mut stream = TcpStream::connect(address).await.unwrap();
        assert_eq!(ask(&mut stream, 1).await, Some(2));
        proxies.inflict(&Fault::Reset).unwrap();
        assert!(!matches!(stream.read(&mut [0]).await, Ok(1..)));
        let mut again = TcpStream::connect(address).await.unwrap();
        assert_eq!(ask(&mut again, 1).await, Some(2));
    }
}
