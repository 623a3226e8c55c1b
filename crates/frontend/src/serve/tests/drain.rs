//! Tests of the moment at which the connections of a closing port end.

use super::*;
use kvorum_connection::connection::drain::{QUIET_TIMEOUT, TRANSACTION_TIMEOUT};

impl Server {
    /// Closes the port, and waits until its connections know.
    async fn close(&self) {
        self.shared.draining.store(true, Ordering::Release);
        for client in self.shared.port.clients.all() {
            client.notify();
        }
        tokio::time::sleep(SILENCE).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_transaction_finishes_and_the_next_one_does_not_begin() {
    let replica = Scripted::leading(Mode::Standalone);
    let server = Server::start(Some(&replica)).await;
    let mut client = server.client().await;
    client.send("WATCH n\r\n").await;
    client.expect("+OK\r\n").await;
    server.close().await;
    tokio::time::sleep(QUIET_TIMEOUT).await;
    client.send("MULTI\r\nINCR n\r\n").await;
    client.expect("+OK\r\n+QUEUED\r\n").await;
    client.send("EXEC\r\nMULTI\r\nINCR n\r\n").await;
    client.expect("*1\r\n:1\r\n").await;
    client.expect_end().await;
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_transaction_ends_at_the_timeout_without_running() {
    let replica = Scripted::leading(Mode::Standalone);
    let server = Server::start(Some(&replica)).await;
    let (mut client, mut idle) = (server.client().await, server.client().await);
    client.send("MULTI\r\nINCR n\r\n").await;
    client.expect("+OK\r\n+QUEUED\r\n").await;
    let began = Instant::now();
    server.close().await;
    idle.expect_end().await;
    assert_eq!(began.elapsed(), SILENCE);
    client.expect_end().await;
    assert_eq!(began.elapsed(), TRANSACTION_TIMEOUT);
    assert!(replica.log().is_empty(), "{:?}", replica.log());
}

#[tokio::test(start_paused = true)]
async fn a_pipeline_that_has_arrived_in_part_is_answered_in_full() {
    let server = Server::start(Some(&Scripted::leading(Mode::Standalone))).await;
    let mut client = server.client().await;
    client.send("INCR n\r\nINC").await;
    client.expect(":1\r\n").await;
    server.close().await;
    client.send("R n\r\nINCR n\r\n").await;
    client.expect(":2\r\n:3\r\n").await;
    client.expect_end().await;
}

#[tokio::test(start_paused = true)]
async fn a_client_that_never_pauses_gets_the_reply_of_every_command_that_ran() {
    let replica = Scripted::leading(Mode::Standalone);
    let server = Server::start(Some(&replica)).await;
    let mut client = server.client().await;
    client.send("INCR").await;
    client.expect_silence().await;
    server.close().await;
    // Sending fails if the connection is dropped while the client is still using it.
    for _ in 0..2 * QUIET_TIMEOUT.as_millis() / SILENCE.as_millis() {
        client.send(" n\r\nINCR").await;
        tokio::time::sleep(SILENCE).await;
    }
    let began = Instant::now();
    let mut replies = String::new();
    client.0.read_to_string(&mut replies).await.unwrap();
    assert_eq!(began.elapsed(), Duration::ZERO);
    assert_eq!(replies.lines().count(), replica.log().len());
    assert!(replies.lines().count() > 1);

    tokio::time::sleep(GOODBYE_TIMEOUT).await;
    assert_eq!(server.shared.port.clients.len(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_reads_only_after_it_has_sent_everything_gets_its_replies() {
    let server = Server::start(Some(&Scripted::leading(Mode::Standalone))).await;
    let mut client = server.client().await;
    let text = "x".repeat(2 * BUFFER_BYTES);
    let bulk = format!("${}\r\n{text}\r\n", text.len());
    client.send(&format!("*2\r\n$4\r\nECHO\r\n{bulk}")).await;
    server.close().await;
    client.send(&"PING\r\n".repeat(BUFFER_BYTES)).await;
    client.expect(&bulk).await;
    client.expect_end().await;
}
