//! Opens connections to servers. Host names are resolved and TLS files are checked for every connection.

use super::STAGGER;
use crate::error::UpstreamError;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kvorum_cluster::Address;
use kvorum_config::UpstreamTls;
use kvorum_connection::client::counts::ClientReport;
use kvorum_connection::client::monitor::OUTBOX_BYTES;
use kvorum_connection::command::proxy_protocol::clients::claim_prefix;
use kvorum_connection::command::proxy_protocol::for_proxy::{POLL_MARK, POLL_TIME, Status};
use kvorum_keyspace::Error;
use kvorum_resp::client::{Client, ClientLimits, Reply};
use kvorum_tls::{Dialer, Stream, TlsError};
use parking_lot::Mutex;
use rand::seq::SliceRandom;
use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;
use tracing::{info, warn};

/// The timeout for each step of a handshake. It exceeds a server's longest pause after a wrong password.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(2);
/// A server counts as hung when the reply to a long poll is this late.
const POLL_GRACE: Duration = Duration::from_secs(1);
/// Keeps idle subscriptions alive in NAT tables.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// The TLS configuration for connections to servers.
pub(crate) struct ReloadingDialer {
    files: UpstreamTls,
    /// The last usable configuration, and the contents of the files when they were last tried.
    loaded: Mutex<(Dialer, Vec<Vec<u8>>)>,
}

impl ReloadingDialer {
    pub(crate) fn new(files: UpstreamTls) -> Result<ReloadingDialer, TlsError> {
        let contents = read_files(&files);
        Ok(ReloadingDialer { loaded: Mutex::new((load(&files)?, contents)), files })
    }

    pub(crate) fn current(&self) -> Dialer {
        let (dialer, tried) = &mut *self.loaded.lock();
        let contents = read_files(&self.files);
        if contents != *tried {
            *tried = contents;
            match load(&self.files) {
                Ok(reloaded) => {
                    *dialer = reloaded;
                    info!("reloaded the upstream TLS files");
                }
                Err(error) => {
                    warn!(%error, "cannot load the changed upstream TLS files; keeping the previous ones")
                }
            }
        }
        dialer.clone()
    }
}

fn load(files: &UpstreamTls) -> Result<Dialer, TlsError> {
    let identity = files.identity.as_ref().map(|(certificate, key)| (certificate.as_path(), key.as_path()));
    Dialer::load(files.authorities.as_deref(), identity)
}

fn read_files(files: &UpstreamTls) -> Vec<Vec<u8>> {
    let identity = files.identity.iter().flat_map(|(certificate, key)| [certificate, key]);
    files.authorities.iter().chain(identity).map(|path| std::fs::read(path).unwrap_or_default()).collect()
}

async fn dial(address: &Address, tls: Option<&ReloadingDialer>) -> io::Result<Stream> {
    let mut resolved: Vec<SocketAddr> = lookup_host((address.host(), address.port())).await?.collect();
    // A name may stand for several servers, and the first one may hang.
    resolved.shuffle(&mut rand::rng());
    let tcp = connect_first(&resolved).await?;
    tcp.set_nodelay(true)?;
    // Otherwise the kernel would keep retransmitting the requests of a connection that the proxy has abandoned.
    tcp.set_zero_linger()?;
    SockRef::from(&tcp)
        .set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE / 3))?;
    match tls {
        Some(tls) => tls.current().connect(tcp, address.host()).await,
        None => Ok(Stream::plain(tcp)),
    }
}

/// Connects to the first address that answers. It does not wait for a silent one, because Windows takes about two
/// seconds even to report a refusal, such as that of a host's IPv6 address.
async fn connect_first(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let mut addresses = addresses.iter();
    let mut attempts = FuturesUnordered::new();
    let mut last_error = io::Error::other("the name has no address");
    loop {
        attempts.extend(addresses.next().map(TcpStream::connect));
        match timeout(STAGGER, attempts.next()).await {
            Ok(Some(Ok(tcp))) => return Ok(tcp),
            Ok(Some(Err(error))) => last_error = error,
            Ok(None) => return Err(last_error),
            Err(_) => {}
        }
    }
}

/// A RESP2 connection to a client port of a server.
pub(crate) struct ServerConnection {
    pub(crate) address: Address,
    pub(crate) resp: Client,
    /// The last status that the server sent.
    pub(crate) status: Status,
    /// Identifies `status` in a long poll.
    digest: String,
}

impl ServerConnection {
    /// Connects, and reads the server's status. `reply_bytes` limits each reply.
    pub(crate) async fn open(
        address: Address,
        tls: Option<&ReloadingDialer>,
        reply_bytes: usize,
    ) -> Result<ServerConnection, UpstreamError> {
        let limits = ClientLimits { reply_bytes, line_bytes: OUTBOX_BYTES, io_timeout: None };
        let mut resp = Client::connect(dial(&address, tls), Some(STEP_TIMEOUT), limits).await?;
        let reply = timeout(STEP_TIMEOUT, resp.call(&["KVORUM", "STATUS"])).await?;
        let (digest, status) = parse_status(&reply.map_err(UpstreamError::of_first_reply)?)?;
        Ok(ServerConnection { address, resp, status, digest })
    }

    /// Runs a command that a healthy server answers promptly.
    pub(crate) async fn step(&mut self, args: &[&[u8]]) -> Result<Reply, UpstreamError> {
        self.resp.queue(args);
        Ok(timeout(STEP_TIMEOUT, self.resp.read_reply()).await??)
    }

    /// Sends the queued commands and reads one reply, which may be an error reply. Cancel-safe while no
    /// command is queued.
    pub(crate) async fn next_reply(&mut self) -> Result<Result<Reply, Error>, UpstreamError> {
        match self.resp.read_reply().await.map_err(UpstreamError::from) {
            Err(UpstreamError::Rejected(reply)) => Ok(Err(Error::one_line(reply.as_bytes().to_vec()))),
            outcome => outcome.map(Ok),
        }
    }

    /// Returns whether the server accepts the password. If so, `status` describes the user. ACL LOG shows a failure
    /// with the `client` that has supplied the password.
    pub(crate) async fn authenticate(
        &mut self,
        client: Option<&kvorum_connection::client::Client>,
        user: &[u8],
        password: &[u8],
    ) -> Result<bool, UpstreamError> {
        let prefix = client.map(claim_prefix).unwrap_or_default();
        let args: Vec<&[u8]> = prefix.iter().map(Vec::as_slice).chain([b"AUTH", user, password]).collect();
        match self.step(&args).await {
            Ok(_) => self.refresh().await.map(|()| true),
            Err(UpstreamError::Rejected(reply)) if reply.as_bytes().starts_with(b"WRONGPASS") => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Moves the connection to the server's endpoint.
    pub(crate) async fn attach(&mut self) -> Result<(), UpstreamError> {
        self.step(&[b"KVORUM", b"ATTACH"]).await.map(drop)
    }

    /// Reads the current status.
    pub(crate) async fn refresh(&mut self) -> Result<(), UpstreamError> {
        (self.digest, self.status) = parse_status(&self.step(&[b"KVORUM", b"STATUS"]).await?)?;
        Ok(())
    }

    /// The server must [take such reports](Status::takes_client_reports). It answers as promptly as after a poll.
    pub(crate) async fn report_clients(&mut self, report: ClientReport) -> Result<(), UpstreamError> {
        let json = serde_json::to_vec(&report).expect("it has only numbers");
        self.resp.queue(&[&b"KVORUM"[..], b"CLIENTS", &json]);
        timeout(POLL_TIME + POLL_GRACE, self.resp.read_reply()).await??;
        Ok(())
    }

    /// Waits until the status changes, the server has a question about this proxy's clients, or the poll time
    /// is over. `report` has the answer to the previous question and the number of clients. Returns the next
    /// question, which is empty if there is none. A connection with an empty report gets no questions.
    pub(crate) async fn poll(&mut self, report: &[&[u8]]) -> Result<Vec<u8>, UpstreamError> {
        let args = [&b"KVORUM"[..], b"STATUS", &[POLL_MARK, self.digest.as_bytes()].concat()];
        self.resp.queue(&[&args[..], report].concat());
        let reply = timeout(POLL_TIME + POLL_GRACE, self.resp.read_reply()).await??;
        if *reply.element(1) != Reply::Null {
            (self.digest, self.status) = parse_status(&reply)?;
        }
        Ok(reply.element(2).bytes().to_vec())
    }
}

fn parse_status(reply: &Reply) -> Result<(String, Status), UpstreamError> {
    let status = serde_json::from_slice(reply.element(1).bytes()).map_err(|_| UpstreamError::Unsupported)?;
    Ok((reply.element(0).text(), status))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt;

    #[tokio::test]
    async fn an_abandoned_connection_is_reset() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = dial(&Address::new("127.0.0.1", listener.local_addr().unwrap().port()), None).await;
        let (mut accepted, _) = listener.accept().await.unwrap();
        drop(stream);
        assert_eq!(accepted.read_u8().await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    }

    #[tokio::test]
    async fn a_silent_or_closed_address_does_not_hide_the_next_one() {
        let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
        let [full, open] = [0, 8].map(|backlog| kvorum_platform::net::listen(any_port, backlog).unwrap());
        let [silent, wanted] = [&full, &open].map(|listener| listener.local_addr().unwrap());
        // A listener whose queue is full ignores further attempts.
        let mut queued = Vec::new();
        while let Ok(Ok(tcp)) = timeout(STAGGER, TcpStream::connect(silent)).await {
            queued.push(tcp);
        }
        let connected = timeout(Duration::from_secs(60), connect_first(&[any_port, silent, wanted])).await;
        assert_eq!(connected.unwrap().unwrap().peer_addr().unwrap(), wanted);
        assert!(connect_first(&[any_port]).await.is_err());
    }
}
