//! How a server connects to another one: which address it uses, how it looks that up, and how long this may take.
//!
//! Addresses are `host:port`, as servers announce them. A host name is looked up again for every connection, because a
//! restarted container may have another address. The system's look-up blocks a thread for as long as the name server
//! takes. So no connection waits for a look-up longer than its deadline, and each name has at most one running look-up:
//! a name server that hangs costs one thread per name, not one per attempt. Meanwhile the last known addresses are
//! tried. This is safe, because a server refuses requests that are meant for another one (see `PeerService::check`).

use std::{
    collections::{BTreeMap, HashMap},
    fmt, io,
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use futures::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use hyper_util::rt::TokioIo;
use kvorum_tls::{PeerTls, Stream};
use parking_lot::Mutex;
use tokio::{net::TcpStream, time::Instant};
use tonic::transport::Uri;

use super::{Ends, PlaintextGuard};

/// Connects to servers by their announced addresses. Clones share the results of look-ups.
#[derive(Clone)]
pub struct Connector {
    inner: Arc<Inner>,
    security: Security,
    guard: Option<Arc<dyn PlaintextGuard>>,
}

/// Whether connections have TLS.
#[derive(Clone)]
enum Security {
    Plain,
    /// Where the other server has it, or this one requires it.
    Preferred(Arc<PeerTls>),
    Always(Arc<PeerTls>),
}

/// Longest wait for a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

struct Inner {
    timeout: Duration,
    /// The addresses to use in place of announced ones.
    addresses: BTreeMap<String, String>,
    lookup: Box<Lookup>,
    names: Mutex<HashMap<String, Name>>,
    has_left_machine: AtomicBool,
}

type Lookup = dyn Fn(String) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> + Send + Sync;
type Answer = Shared<BoxFuture<'static, Result<Vec<SocketAddr>, Arc<str>>>>;

/// The running look-up of a name, and its last result.
#[derive(Default)]
struct Name {
    under_way: Option<Answer>,
    last: Vec<SocketAddr>,
}

impl Connector {
    /// Connects within `timeout`, including the look-up. `addresses` maps an announced address to the one to use
    /// instead.
    pub fn new(timeout: Duration, addresses: BTreeMap<String, String>) -> Connector {
        let lookup = |addr: String| async move { Ok(tokio::net::lookup_host(addr).await?.collect()) }.boxed();
        Connector::with_lookup(timeout, addresses, lookup)
    }

    /// Like [`Connector::new`], with another way to look up `host:port`.
    pub(crate) fn with_lookup(
        timeout: Duration,
        addresses: BTreeMap<String, String>,
        lookup: impl Fn(String) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> + Send + Sync + 'static,
    ) -> Connector {
        let inner = Inner {
            timeout,
            addresses,
            lookup: Box::new(lookup),
            names: Mutex::default(),
            has_left_machine: AtomicBool::new(false),
        };
        Connector { inner: Arc::new(inner), security: Security::Plain, guard: None }
    }

    /// Tries TLS first, if there are credentials. Until TLS is required, a server that speaks none gets a plain connection.
    #[must_use]
    pub fn preferring(self, tls: Option<Arc<PeerTls>>) -> Connector {
        Connector { security: tls.map_or(Security::Plain, Security::Preferred), ..self }
    }

    /// Connects only with TLS.
    #[must_use]
    pub fn requiring(self, tls: Arc<PeerTls>) -> Connector {
        Connector { security: Security::Always(tls), ..self }
    }

    /// Uses a connection without TLS only if the guard accepts its other end.
    #[must_use]
    pub fn guarded_by(self, guard: Arc<dyn PlaintextGuard>) -> Connector {
        Connector { guard: Some(guard), ..self }
    }

    /// Whether it or a clone has ever connected to another machine.
    pub fn has_left_machine(&self) -> bool {
        self.inner.has_left_machine.load(Ordering::SeqCst)
    }

    /// Whether it has credentials.
    pub fn has_tls(&self) -> bool {
        !matches!(self.security, Security::Plain)
    }

    /// Connects to the server that announces `addr`.
    ///
    /// # Errors
    /// The error of the look-up, of the last address tried, of the handshake or of the guard, or a time-out.
    pub async fn connect(&self, addr: &str) -> io::Result<Stream> {
        let stream = self.open(addr).await?;
        let ends = Ends::of(stream.tcp())?;
        self.inner.has_left_machine.fetch_or(!ends.is_local(), Ordering::SeqCst);
        if let Some(guard) = self.guard.as_ref().filter(|_| !stream.is_encrypted()) {
            guard.check_listener(ends).await?;
        }
        Ok(stream)
    }

    async fn open(&self, addr: &str) -> io::Result<Stream> {
        let tcp = self.dial(addr).await?;
        let (tls, may_be_plain) = match &self.security {
            Security::Plain => return Ok(Stream::plain(tcp)),
            Security::Preferred(tls) => (tls, !tls.is_required()),
            Security::Always(tls) => (tls, false),
        };
        let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host).trim_matches(['[', ']']);
        match tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.connect(tcp, host)).await? {
            Err(error) if error.kind() == io::ErrorKind::Unsupported && may_be_plain => {
                Ok(tls.tolerate(self.dial(addr).await?))
            }
            outcome => outcome,
        }
    }

    async fn dial(&self, addr: &str) -> io::Result<TcpStream> {
        let addr = self.inner.addresses.get(addr).map_or(addr, String::as_str);
        let deadline = Instant::now() + self.inner.timeout;
        let addresses = self.resolve(addr).await?;
        let mut failure = io::Error::new(io::ErrorKind::NotFound, format!("{addr} has no address"));
        for (at, address) in addresses.iter().enumerate() {
            // An address that does not answer must leave time for the others.
            let left = deadline.saturating_duration_since(Instant::now());
            let share = left / u32::try_from(addresses.len() - at).unwrap_or(u32::MAX);
            match tokio::time::timeout(share, TcpStream::connect(address)).await {
                Ok(Ok(stream)) => {
                    stream.set_nodelay(true)?;
                    return Ok(stream);
                }
                Ok(Err(error)) => failure = io::Error::new(error.kind(), format!("{address}: {error}")),
                Err(_) => {
                    failure =
                        io::Error::new(io::ErrorKind::TimedOut, format!("connection to {address} timed out"));
                }
            }
        }
        Err(failure)
    }

    async fn resolve(&self, addr: &str) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = addr.parse() {
            return Ok(vec![address]);
        }
        let answer = {
            let mut names = self.inner.names.lock();
            let name = names.entry(addr.to_owned()).or_default();
            name.under_way.get_or_insert_with(|| self.look_up(addr)).clone()
        };
        // The look-up gets half of the time, so that the other half is left to connect.
        let answered = tokio::time::timeout(self.inner.timeout / 2, answer.clone()).await;
        let mut names = self.inner.names.lock();
        let name = names.entry(addr.to_owned()).or_default();
        if answered.is_ok() && name.under_way.as_ref().is_some_and(|under_way| under_way.ptr_eq(&answer)) {
            name.under_way = None;
        }
        let (kind, reason) = match answered {
            Ok(Ok(addresses)) => {
                name.last.clone_from(&addresses);
                return Ok(addresses);
            }
            Ok(Err(reason)) => (io::ErrorKind::NotFound, reason),
            Err(_) => (io::ErrorKind::TimedOut, "DNS lookup timed out".into()),
        };
        if name.last.is_empty() {
            return Err(io::Error::new(kind, format!("looking up {addr}: {reason}")));
        }
        tracing::debug!(addr, %reason, "DNS lookup failed; using the last known addresses");
        Ok(name.last.clone())
    }

    fn look_up(&self, addr: &str) -> Answer {
        let looking_up = (self.inner.lookup)(addr.to_owned());
        looking_up.map(|answer| answer.map_err(|error| error.to_string().into())).boxed().shared()
    }
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector").field("timeout", &self.inner.timeout).finish_non_exhaustive()
    }
}

/// tonic calls this whenever it needs a connection.
impl tower_service::Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<TokioIo<Stream>>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move {
            let addr = uri.authority().map_or("", |authority| authority.as_str());
            connector.connect(addr).await.map(TokioIo::new)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_testkit::os::ports::PortBlock;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tokio::net::TcpListener;

    const TIMEOUT: Duration = Duration::from_millis(400);

    async fn listener() -> (TcpListener, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        (listener, address)
    }

    /// A connector that resolves every name to the addresses in the returned cell, and the number of look-ups. While
    /// the cell is empty, a look-up never ends.
    fn connector() -> (Connector, Arc<Mutex<Vec<SocketAddr>>>, Arc<AtomicUsize>) {
        let (addresses, asked) = (Arc::new(Mutex::new(Vec::new())), Arc::new(AtomicUsize::new(0)));
        let (known, count) = (Arc::clone(&addresses), Arc::clone(&asked));
        let lookup = move |_| {
            count.fetch_add(1, Ordering::SeqCst);
            let answer: Vec<SocketAddr> = known.lock().clone();
            if answer.is_empty() { futures::future::pending().boxed() } else { async { Ok(answer) }.boxed() }
        };
        (Connector::with_lookup(TIMEOUT, BTreeMap::new(), lookup), addresses, asked)
    }

    #[tokio::test]
    async fn a_name_is_looked_up_again_for_every_connection() {
        let ((_first, first), (_second, second)) = (listener().await, listener().await);
        let (connector, addresses, asked) = connector();
        for (turn, address) in [first, second, first].into_iter().enumerate() {
            *addresses.lock() = vec![address];
            assert_eq!(connector.connect("name:1").await.unwrap().tcp().peer_addr().unwrap(), address);
            assert_eq!(asked.load(Ordering::SeqCst), turn + 1);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_look_up_that_hangs_blocks_no_caller_and_is_not_repeated() {
        let (connector, addresses, asked) = connector();
        let began = Instant::now();
        for _ in 0..3 {
            let error = connector.connect("name:1").await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::TimedOut, "{error}");
        }
        assert!(began.elapsed() < 3 * TIMEOUT, "{:?}", began.elapsed());
        assert_eq!(asked.load(Ordering::SeqCst), 1, "each attempt took another thread");
        tokio::time::resume();
        // The hanging look-up does not hold up another name.
        let (_listener, address) = listener().await;
        addresses.lock().push(address);
        connector.connect("other:1").await.unwrap();
    }

    #[tokio::test]
    async fn while_the_look_up_hangs_the_last_addresses_are_tried() {
        let (_listener, address) = listener().await;
        let (connector, addresses, _) = connector();
        *addresses.lock() = vec![address];
        connector.connect("name:1").await.unwrap();
        addresses.lock().clear();
        let stream = connector.connect("name:1").await.unwrap();
        assert_eq!(stream.tcp().peer_addr().unwrap(), address);
    }

    #[tokio::test]
    async fn every_address_of_a_name_is_tried() {
        let ports = PortBlock::take().unwrap();
        let closed = SocketAddr::from(([127, 0, 0, 1], ports.base()));
        let (_listener, address) = listener().await;
        let (connector, addresses, _) = connector();
        *addresses.lock() = vec![closed, address];
        assert_eq!(connector.connect("name:1").await.unwrap().tcp().peer_addr().unwrap(), address);
    }

    #[tokio::test]
    async fn an_address_in_the_table_is_used_in_place_of_the_announced_one() {
        let (_listener, address) = listener().await;
        let addresses = BTreeMap::from([("announced:7198".to_owned(), address.to_string())]);
        let connector = Connector::new(TIMEOUT, addresses);
        assert_eq!(connector.connect("announced:7198").await.unwrap().tcp().peer_addr().unwrap(), address);
    }

    #[tokio::test]
    async fn the_system_knows_localhost_and_not_everything() {
        let (_listener, address) = listener().await;
        let connector = Connector::new(kvorum_testkit::wait::TIMEOUT, BTreeMap::new());
        connector.connect(&format!("localhost:{}", address.port())).await.unwrap();
        // The resolver rejects an empty label without a DNS query.
        assert!(connector.connect("no-such-name..invalid:1").await.is_err());
    }
}
