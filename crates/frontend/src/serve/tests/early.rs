//! Connections to a server that does not know the cluster's users yet.

use super::*;
use kvorum_cluster::StoredUsers;
use kvorum_connection::connection::accept::listener::DENIED;

async fn restarted_endpoint() -> Server {
    let port = Port::endpoint(0, 0, String::new(), port().server);
    port.server.users.await_cluster();
    Server::on(port, None).await
}

#[tokio::test(start_paused = true)]
async fn a_large_first_request_waits_for_the_users() {
    let server = restarted_endpoint().await;
    let mut client = server.client().await;
    let bulk = format!("$20000\r\n{}\r\n", "x".repeat(20_000));
    client.send(&format!("*2\r\n$4\r\nECHO\r\n{bulk}HELLO 3\r\n")).await;
    client.expect_silence().await;
    server.shared.port.server.users.follow(&StoredUsers::default());
    client.expect(&format!("{bulk}%7\r\n")).await;
}

#[tokio::test(start_paused = true)]
async fn protected_mode_applies_once_the_users_are_known() {
    let server = restarted_endpoint().await;
    server.shared.port.settings.protected_mode.set(true);
    let mut remote = server.client_at([192, 0, 2, 1]).await;
    remote.expect_silence().await;
    server.shared.port.server.users.follow(&StoredUsers::default());
    remote.send("ECHO x\r\n").await;
    remote.expect(&format!("-{DENIED}\r\n")).await;
    remote.expect_end().await;
}

#[tokio::test(start_paused = true)]
async fn protected_mode_disconnects_early_remote_clients_of_a_data_port() {
    let server = Server::start(None).await;
    let port = &server.shared.port;
    port.server.users.await_cluster();
    port.settings.protected_mode.set(true);
    let mut local = server.client().await;
    let mut remote = server.client_at([192, 0, 2, 1]).await;
    remote.send("RESET\r\n").await;
    remote.expect("+RESET\r\n").await;
    port.server.users.follow(&StoredUsers::default());
    local.send("PING\r\n").await;
    local.expect("+PONG\r\n").await;
    remote.send("PING\r\n").await;
    remote.expect_end().await;
}
