//! Connections to a follower that begins to lead.

use super::*;
use crate::pubsub::events::PortListener;
use kvorum_node::ChangeListener;

/// A follower, and a function that promotes it.
async fn follower(mode: Mode) -> (Server, impl Fn(&Server)) {
    let replica = Scripted::leading(mode);
    replica.elect(0, 2, 2);
    (Server::start(Some(&replica)).await, move |server: &Server| {
        PortListener(Arc::clone(&server.shared.port)).promoted();
        replica.elect(0, 3, 1);
    })
}

async fn client_after(server: &Server, requests: &str, replies: &str) -> Client {
    let mut client = server.client().await;
    client.send(requests).await;
    client.expect(replies).await;
    client
}

#[tokio::test(start_paused = true)]
async fn connections_to_the_follower_close_between_requests() {
    for mode in [Mode::Cluster, Mode::Standalone] {
        let (server, promote) = follower(mode).await;
        let mut idle = client_after(&server, "PING\r\n", "+PONG\r\n").await;
        let mut sending = client_after(&server, "PING\r\nPI", "+PONG\r\n").await;
        let mut subscriber =
            client_after(&server, "SUBSCRIBE c\r\n", "*3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n").await;
        let mut monitor = client_after(&server, "MONITOR\r\n", "+OK\r\n").await;
        promote(&server);
        idle.expect_end().await;
        monitor.expect_silence().await;
        sending.send("NG\r\n").await;
        sending.expect("+PONG\r\n").await;
        sending.expect_end().await;
        subscriber.expect_silence().await;
        client_after(&server, "PING\r\n", "+PONG\r\n").await.expect_silence().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_whose_write_is_held_stays() {
    let replica = Scripted::leading(Mode::Cluster);
    replica.depose(0, 2);
    let server = Server::start(Some(&replica)).await;
    let mut client = server.client().await;
    client.send("SET bar 1\r\n").await;
    eventually("it is held", || server.held() == 1).await;
    PortListener(Arc::clone(&server.shared.port)).promoted();
    replica.elect(0, 2, 1);
    client.expect("+OK\r\n").await;
    client.expect_silence().await;
}

#[tokio::test(start_paused = true)]
async fn cluster_clients_that_follow_redirections_keep_their_connections() {
    let (server, promote) = follower(Mode::Cluster).await;
    let mut spared = client_after(&server, "CLIENT SETINFO LIB-NAME redis-rs\r\n", "+OK\r\n").await;
    let mut rueidis = client_after(&server, "CLIENT SETINFO LIB-NAME rueidis\r\n", "+OK\r\n").await;
    let mut other = client_after(&server, "CLIENT SETINFO LIB-NAME SE.Redis\r\n", "+OK\r\n").await;
    promote(&server);
    other.expect_end().await;
    spared.expect_silence().await;
    rueidis.expect_silence().await;
}

#[tokio::test(start_paused = true)]
async fn a_setting_keeps_the_connections() {
    let (server, promote) = follower(Mode::Cluster).await;
    let mut client = client_after(&server, "CONFIG SET close-on-promotion no\r\n", "+OK\r\n").await;
    promote(&server);
    client.expect_silence().await;
}
