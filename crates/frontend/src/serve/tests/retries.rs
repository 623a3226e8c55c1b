//! Clients that retry by themselves, at an endpoint whose only shard has no leader, or one that refuses them.

use super::*;
use crate::backend::vacancy::PortBackend;
use futures::future::BoxFuture;
use kvorum_cluster::{Address, FEATURE_LEVEL, ServerId, ShardId, SlotSet};
use kvorum_connection::limits::allowance::Allowance;
use kvorum_connection::port::routers::ThreadRouters;
use kvorum_endpoint::{
    ClusterView, ConnectError, LeaderView, LinkStream, Message, Router, ShardView, Transport,
};
use kvorum_resp::BufferMeter;

const GO_REDIS: &str = "go-redis(,go1.26.8)";
const HOLD_MS: u128 = 5000;
const PUSH: &str = ">3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n";
const NO_RETRY: &str = "-NORETRY CLUSTERDOWN The cluster is down\r\n";

/// With the error of the leader, if there is one.
struct Leaderless(Option<String>);

impl Transport for Leaderless {
    fn connect(&self, _: ShardId, _: &LeaderView) -> BoxFuture<'static, Result<LinkStream, ConnectError>> {
        Box::pin(std::future::ready(Err(ConnectError::Refused(self.0.clone().expect("there is a leader")))))
    }

    fn meter(&self) -> Box<dyn BufferMeter> {
        Arc::new(Allowance::default()).meter()
    }

    fn hold_time(&self) -> Duration {
        Duration::from_millis(HOLD_MS as u64)
    }

    fn publish(&self, _: Vec<Message>) {}
}

/// The server, and the owner of its routers.
async fn endpoint(adaptive_hold: bool) -> (Server, Arc<PortState<PortBackend>>) {
    endpoint_with(adaptive_hold, None).await
}

async fn endpoint_with(
    adaptive_hold: bool,
    refusal: Option<String>,
) -> (Server, Arc<PortState<PortBackend>>) {
    let leader = refusal.as_ref().map(|_| LeaderView { server: ServerId(1), address: Address::new("db", 1) });
    let member = Scripted::leading(Mode::Standalone);
    let server = Server::on(Port::endpoint(0, 0, String::new(), port().server), Some(&member)).await;
    let view = ClusterView {
        cluster_id: String::new(),
        version: 1,
        mode: Mode::Standalone,
        level: FEATURE_LEVEL,
        databases: 1,
        has_pinned_databases: false,
        shards: vec![ShardView {
            id: ShardId(0),
            slots: SlotSet::all(),
            term: 1,
            leader,
            replicas: Vec::new(),
        }],
        servers: Vec::new(),
        adaptive_hold,
        cross_slot: kvorum_cluster::CrossSlot::No,
    };
    let views = watch::Sender::new(Some(Arc::new(view)));
    let create = move || {
        Router::new(Arc::new(Leaderless(refusal.clone())), views.subscribe(), Arc::default(), Arc::default())
    };
    let context = &server.shared.port.server;
    let routers = Arc::new(PortState::new(Port::endpoint(0, 0, String::new(), Arc::clone(context))));
    routers.set_routers(Arc::new(ThreadRouters::new(create)));
    context.all_ports.set_endpoint(&routers);
    server.shared.port.settings.failover_hold_ms.set(Default::default());
    (server, routers)
}

async fn client_of(server: &Server, library: &str, version: &str) -> Client {
    let mut client = server.client().await;
    client.send(&format!("CLIENT SETINFO LIB-NAME {library}\r\nCLIENT SETINFO LIB-VER {version}\r\n")).await;
    client.expect("+OK\r\n+OK\r\n").await;
    client
}

/// The milliseconds until the replies have arrived.
async fn held_ms(client: &mut Client, requests: &str, replies: &str) -> u128 {
    let start = Instant::now();
    client.send(requests).await;
    client.expect(replies).await;
    start.elapsed().as_millis()
}

#[tokio::test(start_paused = true)]
async fn only_libraries_that_resend_are_answered_before_their_default_timeout() {
    for (library, version, request, hold_ms) in [
        (GO_REDIS, "9.14.1", "INCR n", 2500),
        (GO_REDIS, "9.7.3", "GET n", 2500),
        (GO_REDIS, "unknown", "INCR n", 2500),
        (GO_REDIS, "9.21.0", "INCR n", 2500),
        (GO_REDIS, "9.22.0", "INCR n", 4000),
        (GO_REDIS, "10.0.0", "INCR n", 4000),
        (GO_REDIS, "9.14.1", "XREADGROUP GROUP g c STREAMS s >", 2500),
        (GO_REDIS, "9.14.1", "XREADGROUP GROUP g c BLOCK 0 STREAMS s >", HOLD_MS),
        (GO_REDIS, "9.14.1", "BLPOP queue 30", HOLD_MS),
        ("redis-py", "7.4.1", "INCR n", HOLD_MS),
        ("redis-py(django-redis_v7.0.0)", "8.0.0", "INCR n", 4000),
        ("jedis", "9.14.1", "INCR n", HOLD_MS),
    ] {
        let (server, _routers) = endpoint(true).await;
        let mut client = client_of(&server, library, version).await;
        let held = held_ms(&mut client, &format!("{request}\r\n"), DOWN).await;
        assert_eq!(held, hold_ms, "{library} {version} {request}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_shorter_hold_needs_the_cluster_setting_and_yields_to_an_explicit_hold() {
    let explicit = endpoint(true).await;
    explicit.0.shared.port.settings.failover_hold_ms.set(5000.into());
    for (server, _routers) in [explicit, endpoint(false).await] {
        let mut client = client_of(&server, GO_REDIS, "9.14.1").await;
        assert_eq!(held_ms(&mut client, "INCR n\r\n", DOWN).await, HOLD_MS);
    }
}

#[tokio::test(start_paused = true)]
async fn all_rounds_of_a_pipeline_share_the_hold() {
    let (server, _routers) = endpoint(true).await;
    let mut client = client_of(&server, GO_REDIS, "9.14.1").await;
    let pipeline = "INCR a\r\nCLIENT NO-TOUCH ON\r\nINCR b\r\n";
    assert_eq!(held_ms(&mut client, pipeline, &format!("{NO_RETRY}+OK\r\n{DOWN}")).await, 2500);
}

#[tokio::test(start_paused = true)]
async fn only_a_pipeline_of_go_redis_begins_with_an_error_that_is_not_retried() {
    let (server, _routers) = endpoint(false).await;
    let large = format!("SET a {}\r\n", "x".repeat(2000));
    for (library, first) in [(GO_REDIS, NO_RETRY), ("redis-py", DOWN)] {
        let mut client = client_of(&server, library, "9.24.1").await;
        for (requests, replies) in [
            ("GET a\r\nINCR b\r\n", format!("{first}{DOWN}")),
            ("GET a\r\n", DOWN.to_owned()),
            ("ECHO x\r\nINCR b\r\n", format!("$1\r\nx\r\n{DOWN}")),
            ("GET a\r\nINCR", first.to_owned()),
            (" b\r\n", DOWN.to_owned()),
            (&large, first.to_owned()),
            ("CLIENT REPLY SKIP\r\nHELLO 3\r\nECHO x\r\n", "$1\r\nx\r\n".to_owned()),
            ("SUBSCRIBE c\r\nGET a\r\nINCR b\r\n", format!("{PUSH}{first}{DOWN}")),
        ] {
            client.send(requests).await;
            client.expect(&replies).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_pipeline_of_go_redis_begins_with_none_of_the_errors_that_it_retries() {
    for (code, prefix) in
        [("READONLY", "NORETRY "), ("MASTERDOWN", "NORETRY "), ("NOREPLICAS", "NORETRY "), ("OOM", "")]
    {
        let (server, _routers) = endpoint_with(false, Some(format!("{code} no"))).await;
        let mut client = client_of(&server, GO_REDIS, "9.22.0").await;
        client.send("INCR a\r\nINCR b\r\n").await;
        client.expect(&format!("-{prefix}{code} no\r\n-{code} no\r\n")).await;
    }
}
