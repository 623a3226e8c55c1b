//! Tests of connections with a scripted replica.
//!
//! They run over in-memory streams on a paused clock. Only tests of the listener and of kernel behavior use
//! TCP and real time.

mod bulk;
mod checkpoint;
mod drain;
mod early;
mod flow;
mod guards;
mod hold;
mod memory;
mod order;
mod promotion;
mod retries;
mod tracking;

use crate::serve::clients::listen;
use crate::serve::handover::serve_client;
use crate::testing::port;
use kvorum_cluster::Mode;
use kvorum_connection::connection::accept::listener::check_admission;
use kvorum_connection::connection::transport::wire::GOODBYE_TIMEOUT;
use kvorum_connection::port::Port;
use kvorum_connection::port::state::PortState;
use kvorum_connection::testing::{Scripted, Step};
use kvorum_replica::ReadError;
use kvorum_testkit::wait::{self, TIMEOUT, eventually};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Time after which a test concludes that nothing happens.
const SILENCE: Duration = Duration::from_millis(100);
/// Bytes that an in-memory stream buffers in each direction.
const BUFFER_BYTES: usize = 256 << 10;
/// The source port of in-memory clients.
const CLIENT_PORT: u16 = 50_000;

/// A port in front of a replica.
struct Server {
    shared: Arc<PortState<Scripted>>,
    address: SocketAddr,
    stop: watch::Sender<()>,
    task: JoinHandle<()>,
}

impl Server {
    async fn start(replica: Option<&Scripted>) -> Server {
        Server::on(port(), replica).await
    }

    async fn on(port: Port, replica: Option<&Scripted>) -> Server {
        let shared = Arc::new(PortState::new(port));
        if let Some(replica) = replica {
            shared.set_replica(replica.clone());
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = watch::channel(());
        let task = tokio::spawn(listen(listener, Arc::clone(&shared), stopped));
        Server { shared, address, stop, task }
    }

    async fn client(&self) -> Client {
        self.client_from(1).await
    }

    /// An in-memory connection from 127.0.0.`host`. Only 127.0.0.1 is trusted.
    async fn client_from(&self, host: u8) -> Client {
        self.client_at([127, 0, 0, host]).await
    }

    async fn client_at(&self, address: [u8; 4]) -> Client {
        let peer = SocketAddr::from((address, CLIENT_PORT));
        let (client_end, mut server_end) = tokio::io::duplex(BUFFER_BYTES);
        match check_admission(&self.shared.port, peer) {
            Ok(()) => {
                let client = self.shared.port.clients.enter(peer, self.address, 0);
                tokio::spawn(serve_client(Arc::clone(&self.shared), server_end, client));
            }
            Err(error) => server_end.write_all(format!("-{error}\r\n").as_bytes()).await.unwrap(),
        }
        Client(client_end)
    }

    async fn tcp_client(&self) -> Client<TcpStream> {
        Client(TcpStream::connect(self.address).await.unwrap())
    }

    fn held(&self) -> u64 {
        self.shared.port.stats.holds.load(Ordering::Relaxed)
    }
}

struct Client<S = DuplexStream>(S);

impl<S: AsyncRead + AsyncWrite + Unpin> Client<S> {
    async fn send(&mut self, requests: &str) {
        self.0.write_all(requests.as_bytes()).await.unwrap();
    }

    /// Checks that exactly these bytes follow.
    async fn expect(&mut self, replies: &str) {
        let mut got = vec![0; replies.len()];
        let read = tokio::time::timeout(TIMEOUT, self.0.read_exact(&mut got)).await;
        let got = String::from_utf8_lossy(&got).into_owned();
        assert!(read.is_ok(), "expected {replies:?}, got {got:?} so far");
        read.unwrap().unwrap();
        assert_eq!(got, replies);
    }

    async fn expect_silence(&mut self) {
        let mut byte = [0];
        let read = tokio::time::timeout(SILENCE, self.0.read(&mut byte)).await;
        assert!(read.is_err(), "expected nothing yet, got {read:?} {byte:?}");
    }

    async fn expect_end(&mut self) {
        let mut rest = Vec::new();
        let read = tokio::time::timeout(TIMEOUT, self.0.read_to_end(&mut rest)).await.unwrap();
        // A reset ends the connection, too.
        assert!(rest.is_empty() && !matches!(read, Ok(1..)), "{:?}", String::from_utf8_lossy(&rest));
    }
}

const DOWN: &str = "-CLUSTERDOWN The cluster is down\r\n";

#[tokio::test(start_paused = true)]
async fn shutdown_blocks_its_client_until_it_is_aborted_or_the_port_closes() {
    let server = Server::start(Some(&Scripted::leading(Mode::Cluster))).await;
    let (mut client, mut other) = (server.client().await, server.client().await);
    client.send("SET bar 1\r\nSHUTDOWN\r\nGET bar\r\n").await;
    client.expect("+OK\r\n").await;
    eventually("the wish arrives", || server.shared.port.server.control.is_asked()).await;
    client.expect_silence().await;
    other.send("SHUTDOWN ABORT\r\nSET bar 2\r\n").await;
    other.expect("+OK\r\n+OK\r\n").await;
    client.expect("-ERR Errors trying to SHUTDOWN. Check logs.\r\n$1\r\n2\r\n").await;

    other.send("SHUTDOWN NOW\r\nGET bar\r\n").await;
    eventually("the wish arrives", || server.shared.port.server.control.is_asked()).await;
    server.shared.port.server.control.commit(false);
    drop(server.stop);
    other.expect_end().await;
    tokio::time::timeout(TIMEOUT, server.task).await.unwrap().unwrap();
}

/// StackExchange.Redis sends its whole handshake at once. A missing reply would shift all later ones.
#[tokio::test(start_paused = true)]
async fn a_wrong_password_within_a_pipeline_costs_no_reply() {
    const NO_AUTH: &str = "-NOAUTH Authentication required.\r\n";
    const WRONG: &str = "-WRONGPASS invalid username-password pair or user is disabled.\r\n";
    let server = Server::start(Some(&Scripted::leading(Mode::Cluster))).await;
    server.shared.port.settings.requirepass.set("secret".parse().unwrap());
    let mut client = server.client().await;
    client
        .send(
            "AUTH wrong\r\nHELLO 3\r\nCLIENT SETNAME x\r\nCONFIG GET timeout\r\nGET bar\r\nSET bar 1\r\nECHO tracer\r\n\
             NOPE\r\nAUTH secret\r\nSET bar 1\r\nAUTH wrong\r\nGET bar\r\nECHO tracer\r\n",
        )
        .await;
    client.expect(WRONG).await;
    client.expect("-NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol version at the same time\r\n").await;
    client.expect(&NO_AUTH.repeat(5)).await;
    client.expect("-ERR unknown command 'NOPE'\r\n+OK\r\n+OK\r\n").await;
    client.expect(WRONG).await;
    client.expect("$1\r\n1\r\n$6\r\ntracer\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn an_unauthenticated_client_may_send_only_small_requests() {
    let server = Server::start(Some(&Scripted::leading(Mode::Cluster))).await;
    server.shared.port.settings.requirepass.set("secret".parse().unwrap());
    let mut client = server.client().await;
    client.send("PING\r\n*11\r\n").await;
    client
        .expect(
            "-NOAUTH Authentication required.\r\n-ERR Protocol error: unauthenticated multibulk length\r\n",
        )
        .await;
    client.expect_end().await;
    // The limits end with AUTH, even for requests that arrive in the same bytes.
    let mut client = server.client().await;
    client.send("*2\r\n$4\r\nAUTH\r\n$6\r\nsecret\r\n*12\r\n$3\r\nDEL\r\n").await;
    client.send(&"$3\r\nbar\r\n".repeat(11)).await;
    client.expect("+OK\r\n:0\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn replies_can_be_turned_off() {
    let replica = Scripted::leading(Mode::Cluster);
    let server = Server::start(Some(&replica)).await;
    let mut client = server.client().await;
    client
        .send(
            "CLIENT REPLY OFF\r\nSET bar 1\r\nGET bar\r\nPING\r\nNOPE\r\nGET foo\r\nCLIENT REPLY ON\r\n\
             CLIENT REPLY SKIP\r\nINCR bar\r\nINCR bar\r\n",
        )
        .await;
    client.expect("+OK\r\n:3\r\n").await;
    client.expect_silence().await;
}

#[tokio::test(start_paused = true)]
async fn hello_switches_the_protocol_of_later_replies() {
    let replica = Scripted::leading(Mode::Cluster);
    let server = Server::start(Some(&replica)).await;
    let decide = replica.expect_later();
    let mut client = server.client().await;
    client.send("SET bar 1 GET\r\nHELLO 3\r\nGET nosuch{bar}\r\n").await;
    client.expect_silence().await;
    assert!(decide.send(Step::Run).is_ok());
    client
        .expect(
            "$-1\r\n%7\r\n$6\r\nserver\r\n$5\r\nredis\r\n$7\r\nversion\r\n$5\r\n8.6.0\r\n$5\r\nproto\r\n:3\r\n\
             $2\r\nid\r\n:1\r\n$4\r\nmode\r\n$7\r\ncluster\r\n$4\r\nrole\r\n$6\r\nmaster\r\n$7\r\nmodules\r\n",
        )
        .await;
    client.expect(kvorum_connection::testing::MODULE_LIST).await;
    client.expect("_\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn bytes_that_are_no_request_end_the_connection_after_earlier_replies() {
    let replica = Scripted::leading(Mode::Cluster);
    let server = Server::start(Some(&replica)).await;
    let mut client = server.client().await;
    client.send("SET bar 1\r\nGET bar\r\n*1\r\n:1\r\nGET bar\r\n").await;
    client.expect("+OK\r\n$1\r\n1\r\n-ERR Protocol error: expected '$', got ':'\r\n").await;
    client.expect_end().await;
    let mut client = server.client().await;
    client.send("INCR bar\r\nQUIT\r\nINCR bar\r\n").await;
    client.expect(":2\r\n+OK\r\n").await;
    client.expect_end().await;
    assert_eq!(replica.log().last().unwrap(), "INCR bar");
    assert_eq!(replica.log().iter().filter(|command| *command == "INCR bar").count(), 1);
}

#[tokio::test]
async fn too_many_clients_are_turned_away() {
    let replica = Scripted::leading(Mode::Cluster);
    let server = Server::start(Some(&replica)).await;
    server.shared.port.settings.maxclients.set(1);
    let mut first = server.tcp_client().await;
    first.send("PING\r\n").await;
    first.expect("+PONG\r\n").await;
    let mut second = server.tcp_client().await;
    second.expect("-ERR max number of clients reached\r\n").await;
    second.expect_end().await;
    drop(first);
    eventually("the first is gone", || server.shared.port.clients.is_empty()).await;
    let mut third = server.tcp_client().await;
    third.send("PING\r\n").await;
    third.expect("+PONG\r\n").await;
    assert_eq!(server.shared.port.stats.connections_rejected.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn silent_clients_are_ended_after_the_timeout() {
    let replica = Scripted::leading(Mode::Cluster);
    let server = Server::start(Some(&replica)).await;
    let mut client = server.client().await;
    client.send("CONFIG SET timeout 1\r\n").await;
    client.expect("+OK\r\n").await;
    client.expect_end().await;
}

#[tokio::test(start_paused = true)]
async fn clients_can_be_killed() {
    let replica = Scripted::leading(Mode::Cluster);
    let server = Server::start(Some(&replica)).await;
    let (mut victim, mut killer) = (server.client().await, server.client().await);
    victim.send("CLIENT ID\r\n").await;
    victim.expect(":1\r\n").await;
    killer.send("CLIENT KILL ID 1\r\nCLIENT KILL ID 1 SKIPME no\r\n").await;
    killer.expect(":1\r\n").await;
    victim.expect_end().await;
    killer.send("CLIENT KILL ID 2 SKIPME no\r\n").await;
    let mut rest = String::new();
    killer.0.read_to_string(&mut rest).await.unwrap();
    assert!(rest.ends_with(":1\r\n"), "{rest}");
}

#[tokio::test]
async fn stopping_finishes_the_requests_that_were_sent() {
    let replica = Scripted::leading(Mode::Cluster);
    let Server { shared, address, stop, task } = Server::start(Some(&replica)).await;
    let decide = replica.expect_later();
    let mut busy = Client(TcpStream::connect(address).await.unwrap());
    let mut idle = Client(TcpStream::connect(address).await.unwrap());
    busy.send("SET bar 1\r\nGET bar\r\n").await;
    eventually("both are there", || shared.port.clients.len() == 2).await;
    eventually("the write is submitted", || replica.expected() == 0).await;
    busy.expect_silence().await;
    drop(stop);
    idle.expect_end().await;
    assert!(decide.send(Step::Run).is_ok());
    busy.expect("+OK\r\n$1\r\n1\r\n").await;
    busy.expect_end().await;
    tokio::time::timeout(TIMEOUT, task).await.unwrap().unwrap();
    assert!(TcpStream::connect(address).await.is_err(), "nobody listens any more");
}

#[tokio::test(start_paused = true)]
async fn a_server_without_a_cluster_looks_like_an_empty_node() {
    let server = Server::start(None).await;
    let mut client = server.client().await;
    client.send("PING\r\nGET bar\r\nMGET a b\r\nDBSIZE\r\nKEYS *\r\nFLUSHALL\r\nWAIT 0 0\r\n").await;
    let not_served = "-CLUSTERDOWN Hash slot not served\r\n";
    client.expect(&format!("+PONG\r\n{not_served}{not_served}:0\r\n*0\r\n{not_served}:0\r\n")).await;
}

#[tokio::test(start_paused = true)]
async fn a_standalone_leader_takes_keys_of_all_slots() {
    let replica = Scripted::leading(Mode::Standalone);
    let server = Server::start(Some(&replica)).await;
    let mut client = server.client().await;
    client.send("MSET a 1 b 2\r\nMGET a b foo\r\nSELECT 3\r\nCLUSTER INFO\r\n").await;
    client
        .expect(
            "+OK\r\n*3\r\n$1\r\n1\r\n$1\r\n2\r\n$-1\r\n+OK\r\n\
             -ERR This instance has cluster support disabled\r\n",
        )
        .await;
    replica.elect(0, 2, 2);
    client.send("GET a\r\nSELECT 0\r\nGET a\r\n").await;
    client.expect("$-1\r\n+OK\r\n$1\r\n1\r\n").await;
    tokio::time::sleep(Duration::from_millis(1100)).await;
    let mut client = server.client().await;
    client.send("SELECT 0\r\nSET a 1\r\nGET a\r\n").await;
    client.expect("+OK\r\n-READONLY You can't write against a read only replica.\r\n$1\r\n1\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn wait_answers_in_its_place() {
    let replica = Scripted::leading(Mode::Cluster);
    let server = Server::start(Some(&replica)).await;
    let decide = replica.expect_later();
    let mut client = server.client().await;
    client.send("SET bar 1\r\nWAIT 5 100\r\nPING\r\n").await;
    client.expect_silence().await;
    assert!(decide.send(Step::Run).is_ok());
    client.expect("+OK\r\n:2\r\n+PONG\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn waiting_for_ever_ends_with_the_client() {
    let replica = Scripted::leading(Mode::Cluster);
    replica.wait_for_ever();
    let server = Server::start(Some(&replica)).await;
    let mut client = server.client().await;
    client.send("WAIT 3 0\r\n").await;
    eventually("it is there", || server.shared.port.clients.len() == 1).await;
    client.expect_silence().await;
    drop(client);
    eventually("it is gone", || server.shared.port.clients.is_empty()).await;
}

/// The line of CLIENT LIST for this connection.
fn described(server: &Server, id: u64) -> String {
    server
        .shared
        .port
        .clients
        .get(id)
        .map(|client| client.describe(Instant::now().into_std()))
        .unwrap_or_default()
}

#[tokio::test(start_paused = true)]
async fn debug_sleep_is_answered_at_its_end_and_pauses_the_port_meanwhile() {
    let server = Server::start(Some(&Scripted::leading(Mode::Cluster))).await;
    let (mut sleeper, mut client) = (server.client().await, server.client().await);
    let start = Instant::now();
    sleeper.send("PING\r\nDEBUG SLEEP 0.3\r\nPING\r\n").await;
    sleeper.expect("+PONG\r\n").await;
    client.send("NOPE\r\n").await;
    sleeper.expect_silence().await;
    client.expect("-ERR unknown command 'NOPE'\r\n").await;
    assert!(start.elapsed() >= Duration::from_millis(300), "{:?}", start.elapsed());
    sleeper.expect("+OK\r\n+PONG\r\n").await;
    let stats = &server.shared.port.stats;
    eventually("the time it slept is counted", || {
        stats
            .commands()
            .any(|stats| stats.name == "debug|sleep" && stats.calls == 1 && stats.micros >= 300_000)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_wait_can_be_ended_by_others() {
    let replica = Scripted::leading(Mode::Cluster);
    replica.wait_for_ever();
    let server = Server::start(Some(&replica)).await;
    let (mut admin, mut client) = (server.client().await, server.client().await);
    client.send("PING\r\n").await;
    client.expect("+PONG\r\n").await;
    for (how, reply) in [
        ("", ":2\r\n"),
        (" TIMEOUT", ":2\r\n"),
        (" ERROR", "-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n"),
    ] {
        client.send("WAIT 3 0\r\nPING\r\n").await;
        eventually("it waits", || described(&server, 2).contains(" flags=b ")).await;
        admin.send(&format!("CLIENT UNBLOCK 2{how}\r\n")).await;
        admin.expect(":1\r\n").await;
        client.expect(reply).await;
        client.expect("+PONG\r\n").await;
    }
    eventually("it waits no more", || !described(&server, 2).contains(" flags=b ")).await;
    admin.send("CLIENT UNBLOCK 2\r\n").await;
    admin.expect(":0\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn monitors_see_the_commands_that_run() {
    let server = Server::start(Some(&Scripted::leading(Mode::Cluster))).await;
    let (mut monitor, mut client) = (server.client().await, server.client().await);
    monitor.send("MONITOR\r\n").await;
    monitor.expect("+OK\r\n").await;
    client
        .send(
            "SET bar \"a b\"\r\nGET foo\r\nNOPE\r\nGET\r\nAUTH default secret\r\nCONFIG GET timeout\r\nECHO x\r\n",
        )
        .await;
    client.expect("+OK\r\n-MOVED 12182 10.0.0.3:7002\r\n").await;
    let address = format!("127.0.0.1:{CLIENT_PORT}");
    let mut seen = String::new();
    while !seen.contains("ECHO") {
        let mut bytes = [0; 1024];
        let read = tokio::time::timeout(TIMEOUT, monitor.0.read(&mut bytes)).await.unwrap().unwrap();
        seen += std::str::from_utf8(&bytes[..read]).unwrap();
    }
    let shown: Vec<&str> = seen.lines().map(|line| line.split_once(' ').unwrap().1).collect();
    let expected = [
        format!("[0 {address}] \"SET\" \"bar\" \"a b\""),
        format!("[0 {address}] \"AUTH\" \"(redacted)\" \"(redacted)\""),
        format!("[0 {address}] \"ECHO\" \"x\""),
    ];
    assert_eq!(shown, expected);
    // After RESET the client gets no more lines.
    monitor.send("RESET\r\nGET bar\r\n").await;
    monitor.expect("+RESET\r\n$3\r\na b\r\n").await;
    client.send("PING\r\n").await;
    monitor.expect_silence().await;
}

#[tokio::test(start_paused = true)]
async fn a_refused_client_gets_the_reason_and_operators_still_get_in() {
    let server = Server::start(Some(&Scripted::leading(Mode::Cluster))).await;
    let port = &server.shared.port;
    port.settings.maxclients.set(200);
    port.settings.maxclients_per_address.set("2".parse().unwrap());
    port.settings.maxclients_per_name.set("2".parse().unwrap());
    let (mut first, mut second) = (server.client_from(2).await, server.client_from(2).await);
    for client in [&mut first, &mut second] {
        client.send("CLIENT SETNAME web\r\nPING\r\n").await;
        client.expect("+OK\r\n+PONG\r\n").await;
    }
    let mut third = server.client_from(2).await;
    third.expect("-ERR max number of clients of this address reached (maxclients-per-address)\r\n").await;
    third.expect_end().await;
    // A client whose name is refused gets the error and is disconnected, whatever else it has sent.
    let name = "-ERR max number of clients of this name reached (maxclients-per-name)\r\n";
    for greeting in ["CLIENT SETNAME web", "HELLO 3 SETNAME web"] {
        let mut third = server.client_from(3).await;
        third.send(&format!("PING\r\n{greeting}\r\nPING\r\n")).await;
        third.expect(&format!("+PONG\r\n{name}")).await;
        third.expect_end().await;
    }
    let mut other = server.client_from(3).await;
    other.send("CLIENT SETNAME batch\r\n").await;
    other.expect("+OK\r\n").await;
    drop(first);
    eventually("its place is free", || port.clients.len() == 2).await;
    let mut third = server.client_from(2).await;
    third.send("HELLO 2 SETNAME web\r\nCLIENT GETNAME\r\n").await;
    eventually("it has the name", || {
        port.clients.all().iter().any(|client| client.id > 5 && client.name() == b"web")
    })
    .await;
    // The last connections are reserved for operators.
    port.settings.maxclients_per_address.set(kvorum_config::Quota::None);
    port.settings.maxclients_fair_reserve.set(kvorum_config::Quota::None);
    let mut all = Vec::new();
    while port.clients.len() < 198 {
        let mut client = server.client_from(4).await;
        client.send("PING\r\n").await;
        client.expect("+PONG\r\n").await;
        all.push(client);
    }
    let full = "-ERR max number of clients reached\r\n";
    server.client_from(5).await.expect(full).await;
    let mut operator = server.client().await;
    operator.send("PING\r\n").await;
    operator.expect("+PONG\r\n").await;
    port.settings.accept_rate_per_address.set(1);
    drop(all);
    eventually("they are gone", || port.clients.len() < 10).await;
    let rate = "-ERR too many new connections from this address, try again in a second (accept-rate-per-address)\r\n";
    server.client_from(6).await.expect_silence().await;
    server.client_from(6).await.expect(rate).await;
    let refused: Vec<_> = port.limits.refused().map(|(refusal, count)| (refusal.word(), count)).collect();
    assert_eq!(refused[..4], [("maxclients", 1), ("address", 1), ("name", 2), ("rate", 0)]);
    let at_the_door = refused.iter().map(|(_, count)| count).sum::<u64>() - 2;
    assert_eq!(port.stats.connections_rejected.load(Ordering::Relaxed), at_the_door);
    operator.send("INFO stats\r\n").await;
    let mut info = vec![0; 4096];
    let read = operator.0.read(&mut info).await.unwrap();
    let info = String::from_utf8_lossy(&info[..read]).into_owned();
    assert!(
        info.contains(
            "clients_refused:maxclients=1,address=1,name=2,rate=0,address_rate=1,files=0,fair_reserve=0,memory=0\r\n"
        ),
        "{info}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_blocked_or_monitoring_client_is_not_idle() {
    let replica = Scripted::leading(Mode::Cluster);
    replica.wait_for_ever();
    let server = Server::start(Some(&replica)).await;
    let (mut idle, mut monitor, mut waiting) =
        (server.client().await, server.client().await, server.client().await);
    idle.send("PING\r\n").await;
    idle.expect("+PONG\r\n").await;
    monitor.send("MONITOR\r\n").await;
    monitor.expect("+OK\r\n").await;
    waiting.send("WAIT 1 0\r\n").await;
    eventually("it waits", || described(&server, 3).contains(" flags=b ")).await;
    server.shared.port.settings.timeout.set(1);
    idle.expect_end().await;
    tokio::time::sleep(3 * SILENCE).await;
    assert_eq!(server.shared.port.clients.len(), 2);
}

/// A pipeline with a transaction, as redis-py sends it.
#[tokio::test(start_paused = true)]
async fn a_transaction_runs_as_one_command() {
    let replica = Scripted::leading(Mode::Cluster);
    let server = Server::start(Some(&replica)).await;
    let decide = replica.expect_later();
    let mut client = server.client().await;
    client.send("SET bar 0\r\nMULTI\r\nSET bar 1\r\nPING\r\nGET bar\r\nEXEC\r\nGET bar\r\n").await;
    client.expect_silence().await;
    assert!(decide.send(Step::Run).is_ok());
    client.expect("+OK\r\n+OK\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n").await;
    client.expect("*3\r\n+OK\r\n+PONG\r\n$1\r\n1\r\n$1\r\n1\r\n").await;
}

/// Keys of another shard are refused when the command comes, and EXEC then runs nothing.
#[tokio::test(start_paused = true)]
async fn a_redirect_aborts_a_transaction() {
    let server = Server::start(Some(&Scripted::leading(Mode::Cluster))).await;
    let mut client = server.client().await;
    client.send("MULTI\r\nSET bar 1\r\nMGET bar foo\r\nEXEC\r\nGET bar\r\n").await;
    client.expect("+OK\r\n+QUEUED\r\n-CROSSSLOT Keys in request don't hash to the same slot\r\n").await;
    client.expect("-EXECABORT Transaction discarded because of previous errors.\r\n$-1\r\n").await;
}

/// The latency of a command begins when its bytes arrive.
#[tokio::test]
async fn latencies_include_the_wait_behind_other_clients() {
    let server = Server::start(Some(&Scripted::leading(Mode::Cluster))).await;
    let mut client = server.tcp_client().await;
    client.send("SET bar 1\r\n").await;
    client.expect("+OK\r\n").await;
    client.send("GET bar\r\n").await;
    let sent = Instant::now();
    // Blocks the only thread, as a slow command of another client would.
    std::thread::sleep(Duration::from_millis(300));
    client.expect("$1\r\n1\r\n").await;
    let stats = &server.shared.port.stats;
    let get = || stats.latencies().find(|(name, _)| *name == "get");
    eventually("it is counted", || get().is_some()).await;
    let latency = Duration::from_nanos(get().unwrap().1.percentile_ns(50.0));
    assert!(latency >= Duration::from_millis(250), "{latency:?}");
    let ran = stats.commands().find(|stats| stats.name == "get").unwrap();
    let without_wait = sent.elapsed() - Duration::from_millis(300);
    assert!(Duration::from_micros(ran.micros) <= without_wait, "{ran:?}: the wait counts as run time");
}

#[tokio::test]
async fn connections_outlive_the_listening_socket() {
    let server = Server::start(None).await;
    let mut client = server.tcp_client().await;
    client.send("PING\r\n").await;
    client.expect("+PONG\r\n").await;
    server.shared.port.moves.close_listener.notify_one();
    server.shared.port.moves.listener_closed.notified().await;
    let _stand_in = kvorum_connection::connection::accept::listener::open_listener(server.address).unwrap();
    client.send("PING\r\n").await;
    client.expect("+PONG\r\n").await;
}

#[test]
fn an_idle_connection_holds_no_state_of_a_turn() {
    use crate::backend::vacancy::PortBackend;
    use kvorum_tls::Stream;

    fn task_bytes<F>(
        _: impl Fn(Arc<PortState<PortBackend>>, Stream, Arc<kvorum_connection::client::Client>) -> F,
    ) -> usize {
        size_of::<F>()
    }
    let beside = task_bytes(serve_client)
        - size_of::<kvorum_connection::connection::Connection<PortBackend, Stream>>();
    assert!(beside < 1024, "{beside}");
}
