//! Processes that are paused or cut off, with the default `failover-hold-ms` and `stall-limit-ms`.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::http::{self, Exposition};
use kvorum_testkit::fault::SIDECAR;
use kvorum_testkit::wait::{self, TIMEOUT};
use kvorum_testkit::{
    Cluster, Connection, Fault, Nemesis, Network, Proxy, Shape, Value, by_stage, repetitions,
};
use tokio::net::UnixStream;
use tokio::time::sleep;

const PAUSE: Duration = Duration::from_secs(6);

/// Every kind of request that has an effect. All keys are in one slot.
const ABANDONED: [&str; 4] = [
    "INCR {k}late\r\n",
    "MULTI\r\nINCR {k}late\r\nEXEC\r\n",
    "EVAL return(redis.call('INCR',KEYS[1])) 1 {k}late\r\n",
    "PUBLISH news late\r\n",
];

fn both_modes() -> [Shape; 2] {
    [Shape::standalone(3, "quorum-fsync"), Shape::default()]
}

async fn start(shape: Shape) -> Result<Cluster> {
    let settings = vec!["leader-balance = false".to_owned()];
    Cluster::start(Shape { settings, network: Network::Proxied, ..shape }.with_leader_endpoints()).await
}

async fn connect(address: &str) -> Result<Connection> {
    if address.starts_with('/') {
        return Ok(Connection::over(UnixStream::connect(address).await?));
    }
    Ok(Connection::open(address).await?)
}

async fn disconnections(address: &str, cause: &str) -> Result<f64> {
    let metrics = Exposition::parse(&http::get(address, "/metrics").await?.body)?;
    Ok(metrics.value("kvorum_stall_disconnections_total", &[("cause", cause)]))
}

async fn assert_closed(client: &mut Connection) {
    let reply = client.receive_within(TIMEOUT).await;
    assert!(reply.is_err(), "the connection is open: {reply:?}");
}

/// The clients of a process that is about to be paused, and a subscriber at server 2.
struct Clients {
    addresses: Vec<String>,
    idle: Vec<Connection>,
    waiting: Vec<Connection>,
    subscriber: Connection,
}

impl Clients {
    /// At each address, one client is blocked with a write queued behind it.
    async fn connect(cluster: &Cluster, addresses: Vec<String>) -> Result<Clients> {
        let mut subscriber = cluster.connect_endpoint(2).await?;
        subscriber.run("SUBSCRIBE news").await?;
        let mut clients = Clients { addresses, idle: Vec::new(), waiting: Vec::new(), subscriber };
        for address in &clients.addresses {
            for _ in 0..=ABANDONED.len() {
                let mut client = connect(address).await?;
                client.expect("INCR {k}early => (integer)").await?;
                clients.idle.push(client);
            }
            let mut blocked = clients.idle.pop().context("there is one")?;
            blocked.send_raw(b"INCR {k}early\r\nBLPOP {k}queue 1\r\nINCR {k}late\r\n").await?;
            blocked.receive().await?;
            clients.waiting.push(blocked);
        }
        Ok(clients)
    }

    /// Sends each request on a connection that is open, and on one that waits to be accepted.
    async fn send_in_vain(&mut self) -> Result<()> {
        for address in &self.addresses {
            for _ in ABANDONED {
                self.idle.push(connect(address).await?);
            }
        }
        for (client, request) in self.idle.iter_mut().zip(ABANDONED.iter().cycle()) {
            client.send_raw(request.as_bytes()).await?;
        }
        Ok(())
    }

    async fn assert_nothing_has_run(mut self) -> Result<()> {
        for client in self.idle.iter_mut().chain(&mut self.waiting) {
            assert_closed(client).await;
        }
        // A new client is served, behind anything that the process could still have sent.
        let last = self.addresses.last().context("there is one")?;
        let served = async || connect(last).await?.expect("INCR {k}early => (integer)").await;
        wait::until("a new client is served", served).await?;
        connect(last).await?.expect("EXISTS {k}late => (integer) 0\nPUBLISH news new => (integer)").await?;
        let message = self.subscriber.next_reply().await?;
        ensure!(message.contains("\"new\""), "{message}");
        Ok(())
    }
}

async fn pause_server(shape: Shape) -> Result<()> {
    let mut cluster = start(shape).await?;
    let shard = cluster.shard_of_key("k").await?;
    for _ in 0..repetitions(1, 25) {
        cluster.transfer(shard, 1).await?;
        let addresses = vec![cluster.addr(1, shard), cluster.unix_socket(1), cluster.leader_port(1)];
        let mut clients = Clients::connect(&cluster, addresses).await?;
        // These wait inside the server, where the pause of its clients ends during its own.
        let mut operator = cluster.connect(1, shard).await?;
        operator.expect("CLIENT PAUSE 3000 WRITE => OK").await?;
        for address in &clients.addresses {
            let mut held = connect(address).await?;
            held.send_raw(b"PING\r\nINCR {k}late\r\n").await?;
            held.receive().await?;
            clients.waiting.push(held);
        }
        cluster.freeze(1)?;
        clients.send_in_vain().await?;
        sleep(PAUSE).await;
        cluster.thaw(1)?;
        clients.assert_nothing_has_run().await?;
    }
    assert!(disconnections(&cluster.http_addr(1), "pause").await? >= 30.0);
    let has_event = async || {
        let overview = http::get(&cluster.http_addr(1), "/console/overview").await;
        overview.is_ok_and(|it| it.body.contains("Server 1 disconnected its clients after a pause of"))
    };
    wait::until("the console has the event", has_event).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_server_discards_all_requests_of_its_clients() -> Result<()> {
    for shape in both_modes().into_iter().take(by_stage(1, 2)) {
        pause_server(shape).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_proxy_discards_all_requests_of_its_clients() -> Result<()> {
    for shape in both_modes() {
        let mut cluster = start(shape).await?;
        let proxy = Proxy::start(&cluster, &[]).await?;
        for _ in 0..repetitions(1, 25) {
            let mut clients = Clients::connect(&cluster, vec![proxy.addr()]).await?;
            proxy.freeze()?;
            clients.send_in_vain().await?;
            sleep(PAUSE).await;
            proxy.thaw()?;
            clients.assert_nothing_has_run().await?;
        }
        assert!(disconnections(&proxy.http_addr(), "pause").await? >= 9.0);

        // These wait inside the proxy, which reaches no server.
        let mut clients = Clients::connect(&cluster, vec![proxy.addr()]).await?;
        let cuts = (1..=3).flat_map(|server| [(SIDECAR, server), (server, SIDECAR)]);
        cluster.inflict(&Fault::Cut(cuts.collect()))?;
        cluster.inflict(&Fault::Reset)?;
        let is_alone =
            async || http::get(&proxy.http_addr(), "/readyz").await.is_ok_and(|it| it.status != 200);
        wait::until("the proxy has lost the servers", is_alone).await?;
        clients.waiting.clear();
        for (client, request) in clients.idle.iter_mut().zip([ABANDONED[0], ABANDONED[3]]) {
            client.send_raw(format!("PING\r\n{request}").as_bytes()).await?;
            client.receive().await?;
        }
        proxy.freeze()?;
        cluster.heal()?;
        sleep(PAUSE).await;
        proxy.thaw()?;
        clients.assert_nothing_has_run().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_server_and_a_proxy_without_a_limit_keep_their_clients() -> Result<()> {
    let mut cluster = start(Shape::standalone(1, "none")).await?;
    let proxy = Proxy::start(&cluster, &["--stall-limit-ms=0"]).await?;
    let mut clients =
        [cluster.connect(1, 0).await?, cluster.connect_endpoint(1).await?, proxy.connect().await?];
    for client in &mut clients {
        client.expect("INCR n => (integer)").await?;
    }
    cluster.freeze(1)?;
    proxy.freeze()?;
    sleep(PAUSE).await;
    cluster.thaw(1)?;
    proxy.thaw()?;
    for client in &mut clients {
        client.expect("INCR n => (integer)").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_without_a_majority_let_go_of_their_clients_but_a_proxy_does_not() -> Result<()> {
    let mut cluster = start(Shape::standalone(3, "quorum-fsync")).await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    let mut proxied = proxy.connect().await?;
    let mut direct = [cluster.connect_endpoint(1).await?, cluster.connect(1, 0).await?];
    assert_eq!(proxied.run("INCR n").await?, Value::Integer(1));
    cluster.kill_together(&[2, 3])?;
    for client in &mut direct {
        assert_closed(client).await;
    }
    assert!(disconnections(&cluster.http_addr(1), "partition").await? >= 2.0);
    let mut refused = cluster.connect_endpoint(1).await?;
    refused.expect(&format!("ECHO hello => data port {} for diagnosis", cluster.base_port(1))).await?;
    assert_closed(&mut refused).await;
    cluster.connect(1, 0).await?.expect("ECHO hello => hello").await?;
    let status =
        cluster.kvorum(&["cluster", "status", "--json", "--server", &cluster.leader_port(1)]).output()?;
    ensure!(String::from_utf8_lossy(&status.stdout).contains("cluster_id"), "{status:?}");

    cluster.kill(1)?;
    sleep(Duration::from_secs(repetitions(0, 60))).await;
    proxied.expect("GET n => CLUSTERDOWN").await?;
    for server in 1..=3 {
        cluster.spawn(server)?;
    }
    let is_served = async || proxied.expect("GET n => \"1\"").await;
    wait::until("the proxy's client is served", is_served).await?;
    let is_open = async || cluster.connect_endpoint(1).await?.expect("GET n => \"1\"").await;
    wait::until("the endpoint accepts clients", is_open).await
}
