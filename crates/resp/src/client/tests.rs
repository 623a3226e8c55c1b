//! Both clients against an in-memory server, on a paused clock.

use std::future::{pending, ready};
use std::io::{self, Read};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(5);
const LIMITS: ClientLimits = ClientLimits { reply_bytes: 256, line_bytes: 64, io_timeout: Some(TIMEOUT) };
const PIPE_BYTES: usize = 1 << 20;

/// A client, and the stream of a server that has sent `replies`.
async fn connect(replies: &str) -> (Client, DuplexStream) {
    let (stream, mut server) = duplex(PIPE_BYTES);
    server.write_all(replies.as_bytes()).await.unwrap();
    (Client::connect(ready(Ok(stream)), None, LIMITS).await.unwrap(), server)
}

async fn requests(mut server: DuplexStream) -> String {
    let mut requests = String::new();
    server.read_to_string(&mut requests).await.unwrap();
    requests
}

fn interruption(outcome: Result<Reply, ClientError>) -> Interruption {
    match outcome {
        Err(ClientError::UnknownOutcome(interruption)) => interruption,
        other => panic!("expected an unknown outcome, got {other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_pipeline_continues_after_a_rejection() {
    let (mut client, server) = connect("-MOVED 7 db:1\r\n*1\r\n$3\r\n300\r\n").await;
    client.queue(&["GET", "a"]);
    client.queue(&["TIME"]);
    let Err(ClientError::Rejected(error)) = client.read_reply().await else { panic!("not rejected") };
    assert_eq!(error.moved_to(), Some("db:1"));
    let reply = client.read_reply().await.unwrap();
    assert_eq!(reply.element(0).integer(), Some(300u16));
    assert_eq!(reply.element(0).integer::<u8>(), None);
    assert_eq!(reply.element(1), &Reply::Null);
    drop(client);
    assert_eq!(requests(server).await, "*2\r\n$3\r\nGET\r\n$1\r\na\r\n*1\r\n$4\r\nTIME\r\n");
}

#[tokio::test(start_paused = true)]
async fn a_connect_timeout_means_not_sent() {
    let outcome = Client::connect(pending::<io::Result<DuplexStream>>(), Some(TIMEOUT), LIMITS).await;
    assert!(matches!(outcome, Err(ClientError::NotSent(_))));
}

#[tokio::test(start_paused = true)]
async fn a_read_or_write_timeout_means_unknown_outcome() {
    let (mut client, _server) = connect("").await;
    assert!(matches!(interruption(client.call(&["PING"]).await), Interruption::Read(_)));
    let (mut client, _server) = connect("").await;
    let outcome = client.call(&["ECHO", &"x".repeat(PIPE_BYTES)]).await;
    assert!(matches!(interruption(outcome), Interruption::Write(_)));
}

#[tokio::test(start_paused = true)]
async fn a_truncated_reply_means_unknown_outcome() {
    for reply in ["", "$9\r\nab", "*2\r\n:1\r\n"] {
        let (mut client, mut server) = connect(reply).await;
        server.shutdown().await.unwrap();
        assert!(matches!(interruption(client.call(&["PING"]).await), Interruption::Closed));
    }
}

#[tokio::test(start_paused = true)]
async fn an_unknown_error_is_not_a_rejection() {
    let (mut client, _server) = connect("-UNKNOWN leader changed\r\n").await;
    assert!(matches!(interruption(client.call(&["INCR", "a"]).await), Interruption::Reported(_)));
}

#[tokio::test(start_paused = true)]
async fn an_echoed_password_is_redacted() {
    let (mut client, _server) = connect("-ERR unknown command 'AUTH', with args: 'sesame'\r\n").await;
    let error = client.authenticate(None, Some("sesame")).await.unwrap_err();
    assert!(error.reply().is_some() && !format!("{error} {error:?}").contains("sesame"));
}

#[test]
fn error_replies_are_classified() {
    for (message, code) in [
        ("BUSY", ErrorCode::Busy),
        ("BUSYKEY exists", ErrorCode::Other(b"BUSYKEY")),
        ("NOAUTH Authentication required.", ErrorCode::NoAuth),
        ("ERR unknown command 'FUNCTION'", ErrorCode::UnknownCommand),
        ("ERR This instance has cluster support disabled", ErrorCode::ClusterDisabled),
        ("DENIED This server requires TLS", ErrorCode::TlsRequired),
        ("DENIED protected mode", ErrorCode::Other(b"DENIED")),
        ("", ErrorCode::Other(b"")),
    ] {
        assert_eq!(ErrorReply::new(message.as_bytes()).code(), code);
    }
}

#[test]
fn the_blocking_client_streams_values_above_the_reply_limit() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let runtime = &*Box::leak(Box::new(runtime.unwrap()));
    let value = "0123456789".repeat(20_000);
    let (client, mut server) = runtime.block_on(connect(&format!("$200000\r\n{value}\r\n\n$EOF:x\r\n")));
    let mut client = BlockingClient::new(client, runtime);
    client.queue(&["A"]);
    client.send_encoded(b"B\r\n").unwrap();

    assert_eq!(client.read_header().unwrap(), ReplyHeader::Bulk(200_000));
    let mut received = vec![0; 100_000];
    client.read_exact(&mut received).unwrap();
    client.read_chunks(100_000, |chunk| received.extend_from_slice(chunk)).unwrap();
    client.read_bulk_end().unwrap();
    assert!(received == value.as_bytes());
    assert_eq!(client.read_line().unwrap(), "$EOF:x");

    assert!(!client.wait_for_input(TIMEOUT).unwrap());
    runtime.block_on(server.write_all(b":1\r\n")).unwrap();
    assert!(client.wait_for_input(TIMEOUT).unwrap());
    assert_eq!(client.read_reply().unwrap(), Reply::Integer(1));
    drop(client);
    assert_eq!(runtime.block_on(requests(server)), "*1\r\n$1\r\nA\r\nB\r\n");
}
