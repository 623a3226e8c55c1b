//! How many bytes of one pipeline are in flight. A round trip between servers carries no more than that.

use super::*;
use kvorum_connection::limits::allowance::Shares;

fn set(value_bytes: usize) -> String {
    format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${value_bytes}\r\n{}\r\n", "x".repeat(value_bytes))
}

/// The bytes of a pipeline that are submitted while the first batch has no outcome.
async fn bytes_in_flight(pipeline: &str, spare_bytes: u64) -> usize {
    let replica = Scripted::leading(Mode::Standalone);
    let server = Server::start(Some(&replica)).await;
    let port = &server.shared.port;
    port.server.allowance.set(Shares {
        connections: 9,
        client_bytes: u64::MAX,
        spare_bytes,
        request_bytes: u64::MAX,
    });
    let mut client = server.client().await;
    // Batches are short until replies have proved to be small.
    for _ in 0..20 {
        client.send(&set(1)).await;
        client.expect("+OK\r\n").await;
    }
    let _undecided = replica.expect_later();
    let sent = tokio::time::timeout(SILENCE, client.send(pipeline)).await;
    assert!(sent.is_err(), "the server stops reading");
    port.clients.get(1).unwrap().meters.argument_bytes.load(Ordering::Relaxed)
}

#[tokio::test(start_paused = true)]
async fn one_pipeline_keeps_megabytes_in_flight() {
    for value_bytes in [1000, 10_000, 100_000, 600_000] {
        let bytes = bytes_in_flight(&set(value_bytes).repeat(7_000_000 / value_bytes), u64::MAX).await;
        // 1.5 MB in 30 ms are 50 MB/s.
        assert!((1_500_000..5_000_000).contains(&bytes), "{bytes} bytes with values of {value_bytes}");
    }
}

#[tokio::test(start_paused = true)]
async fn less_is_in_flight_when_memory_is_short() {
    let bytes = bytes_in_flight(&set(100_000).repeat(70), 8 << 20).await;
    assert!((1_000_000..1_400_000).contains(&bytes), "{bytes}");
}

#[tokio::test(start_paused = true)]
async fn nothing_is_submitted_behind_a_chunked_write() {
    let bytes = bytes_in_flight(&(set(1_100_000) + &set(1000).repeat(7000)), u64::MAX).await;
    assert!((1_100_000..1_101_000).contains(&bytes), "{bytes}");
}
