//! The memory that a client holds.

use super::*;
use kvorum_connection::limits::allowance::Shares;

#[tokio::test(start_paused = true)]
async fn transactions_watched_keys_and_subscriptions_count() {
    let server = Server::start(Some(&Scripted::leading(Mode::Standalone))).await;
    for (id, (first, request)) in (1..).zip([
        ("MULTI", "SET a #"),
        ("PING", "WATCH #"),
        ("PING", "SUBSCRIBE #"),
        ("PING", "PSUBSCRIBE #"),
    ]) {
        let mut client = server.client().await;
        // One at a time, so that the buffers stay small.
        let mut replies = [0; 2048];
        let requests = (0..500).map(|n| request.replace('#', &format!("{n:01000}")));
        for request in std::iter::once(first.to_owned()).chain(requests) {
            client.send(&format!("{request}\r\n")).await;
            assert!(client.0.read(&mut replies).await.unwrap() > 0);
        }
        let held = || server.shared.port.clients.get(id).unwrap().memory_bytes();
        eventually(request, || held() > 500_000).await;
        client.send("RESET\r\n").await;
        eventually("it is freed", || held() < 100_000).await;
    }
}

#[tokio::test(start_paused = true)]
async fn one_reply_stops_growing_at_the_limit() {
    let server = Server::start(Some(&Scripted::leading(Mode::Standalone))).await;
    let mut client = server.client().await;
    client
        .send("SETRANGE bar 999999 x\r\nCONFIG SET client-output-buffer-limit \"normal 1mb 0 0\"\r\n")
        .await;
    client.expect(":1000000\r\n+OK\r\n").await;
    let known = server.shared.port.clients.get(1).unwrap();
    client.send(&format!("MGET{}\r\n", " bar".repeat(200))).await;
    client.expect_end().await;
    assert_eq!(server.shared.port.stats.output_limit_disconnections.load(Ordering::Relaxed), 1);
    let peak = known.meters.output_peak.load(Ordering::Relaxed);
    assert!(peak < 8_000_000, "{peak} bytes");
}

#[tokio::test(start_paused = true)]
async fn requests_and_messages_of_many_clients_count_at_once() {
    let server = Server::start(Some(&Scripted::leading(Mode::Standalone))).await;
    let port = &server.shared.port;
    let shares =
        Shares { connections: 99, client_bytes: u64::MAX, spare_bytes: 10 << 20, request_bytes: u64::MAX };
    port.server.allowance.set(shares);
    let mut clients = Vec::new();
    let most = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$2000001\r\n{}", "x".repeat(2_000_000));
    for _ in 0..3 {
        clients.push(server.client().await);
        // The last one fails.
        let _ = clients.last_mut().unwrap().0.write_all(most.as_bytes()).await;
    }
    eventually("one is refused", || port.stats.query_limit_disconnections.load(Ordering::Relaxed) == 1).await;
    clients.clear();
    eventually("all are gone", || port.clients.all().is_empty()).await;

    for _ in 0..5 {
        clients.push(server.client().await);
    }
    eventually("all are served", || port.clients.all().len() == 5).await;
    tokio::time::sleep(SILENCE).await;
    port.clients.all().iter().for_each(|client| client.send(&vec![0; 3 << 20], usize::MAX));
    assert_eq!(port.clients.all().iter().filter(|client| client.is_killed()).count(), 2);
}

#[tokio::test(start_paused = true)]
async fn waiting_clients_hold_little_while_memory_is_scarce() {
    let server = Server::start(Some(&Scripted::leading(Mode::Standalone))).await;
    let port = &server.shared.port;
    let shares =
        Shares { connections: 9, client_bytes: u64::MAX, spare_bytes: 4 << 20, request_bytes: u64::MAX };
    port.server.allowance.set(shares);
    let mut others = port.server.allowance.meter();
    assert!(others.raise(3 << 20));
    let held = async || {
        tokio::time::sleep(Duration::from_millis(10)).await;
        port.clients.get(1).unwrap().memory_bytes()
    };
    let mut client = server.client().await;
    let value = format!("$40000\r\n{}\r\n", "x".repeat(40_000));

    let mut turns: Vec<_> = (0..9).map(|_| port.server.allowance.turns.enqueue()).collect();
    for turn in &mut turns {
        let _ = turn.poll(&mut std::task::Context::from_waker(std::task::Waker::noop()));
    }
    client.send(&format!("*2\r\n$4\r\nECHO\r\n{value}")).await;
    assert!(held().await < 20_000, "the request waits in its socket after one read");
    drop(turns);
    client.expect(&value).await;
    assert!(held().await < 2_000, "an idle client has no buffers");
}

#[tokio::test(start_paused = true)]
async fn names_have_a_limit() {
    let server = Server::start(Some(&Scripted::leading(Mode::Standalone))).await;
    let mut client = server.client().await;
    client.send(&format!("CLIENT SETNAME {0}\r\nCLIENT SETNAME {0}x\r\n", "x".repeat(16_384))).await;
    client.expect("+OK\r\n-ERR Client names cannot be longer than 16384 bytes.\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn a_large_transaction_is_rejected_with_the_limit_that_applies() {
    for (request_bytes, error) in [
        (1_000_000, "-OOM the transaction is larger than an eighth of the server's memory\r\n"),
        (1_100_000, "-ERR the transaction is larger than client-query-buffer-limit\r\n"),
    ] {
        let server = Server::start(Some(&Scripted::leading(Mode::Standalone))).await;
        let shares = Shares { connections: 99, client_bytes: u64::MAX, spare_bytes: 1 << 30, request_bytes };
        server.shared.port.server.allowance.set(shares);
        let mut client = server.client().await;
        client.send("CONFIG SET client-query-buffer-limit 1mb\r\nMULTI\r\n").await;
        client.expect("+OK\r\n+OK\r\n").await;
        for _ in 0..4 {
            client.send(&format!("*2\r\n$3\r\nGET\r\n$300000\r\n{}\r\n", "x".repeat(300_000))).await;
            client.expect("+QUEUED\r\n").await;
        }
        client.send("GET k\r\n").await;
        client.expect(error).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_can_finish_a_rejected_request_and_read_the_error() {
    let server = Server::start(Some(&Scripted::leading(Mode::Standalone))).await;
    let shares =
        Shares { connections: 9, client_bytes: u64::MAX, spare_bytes: 1 << 20, request_bytes: 1 << 30 };
    server.shared.port.server.allowance.set(shares);
    let mut client = server.client().await;
    client.send(&format!("*2\r\n$4\r\nECHO\r\n$16000000\r\n{}\r\n", "x".repeat(16_000_000))).await;
    client.expect("-OOM the clients of this server take all memory that its data leave\r\n").await;
    client.expect_end().await;
}
