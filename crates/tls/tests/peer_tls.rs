//! Both ends of a connection between peers: who gets in, and that bytes arrive whole.
#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

use kvorum_tls::{PeerFiles, PeerTls, Rotation, Secrets, Stream};
use std::io::{self, IoSlice};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

fn peer(secrets: &Secrets) -> PeerTls {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("\u{feff}{}", secrets.text().replace('\n', "\r\n"))).unwrap();
    PeerTls::load(PeerFiles::Secret(file.path().to_owned())).unwrap()
}

async fn sockets() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    (TcpStream::connect(listener.local_addr().unwrap()).await.unwrap(), listener.accept().await.unwrap().0)
}

async fn connect(from: &Secrets, to: &Secrets) -> io::Result<(Stream, Stream)> {
    let ((one, other), from, to) = (sockets().await, peer(from), peer(to));
    tokio::try_join!(from.connect(one, "any"), to.accept(other))
}

#[tokio::test]
async fn neighbouring_steps_of_a_rotation_connect_and_the_old_secret_ends() {
    let mut steps = vec![Secrets::generate().unwrap()];
    for step in [Rotation::Add, Rotation::Switch, Rotation::Drop] {
        steps.push(steps.last().unwrap().rotated(step).unwrap());
    }
    for (from, to) in (0..4_usize).flat_map(|from| (0..4).map(move |to| (from, to))) {
        let refusal = connect(&steps[from], &steps[to]).await.err().map(|error| error.to_string());
        let expected = (from.abs_diff(to) > 1).then_some("cluster secret mismatch");
        assert_eq!(refusal.as_deref(), expected, "step {from} to step {to}");
    }
    assert!(steps[0].rotated(Rotation::Drop).is_err() && steps[1].rotated(Rotation::Add).is_err());
}

#[tokio::test]
async fn bytes_arrive_whole_through_full_sockets_and_after_a_half_close() {
    let secrets = Secrets::generate().unwrap();
    let (one, mut other) = connect(&secrets, &secrets).await.unwrap();
    let (mut replies, mut requests) = one.park().unwrap().resume().unwrap().into_split();
    let sent: Vec<u8> = (0..12_000_000_u32).map(|n| (n % 251) as u8).collect();
    let sending = async {
        let mut rest = &sent[..];
        while rest.len() > sent.len() / 2 {
            match requests.try_write(&[&rest[..7], &rest[7..20_000], &rest[20_000..]].map(IoSlice::new)) {
                Ok(bytes) => {
                    assert_eq!(bytes, 64 << 10, "parts are encrypted together, up to a limit");
                    rest = &rest[bytes..];
                }
                Err(_) => requests.tcp().writable().await.unwrap(),
            }
        }
        requests.write_all(rest).await.unwrap();
        requests.shutdown().await.unwrap();
    };
    let (mut first, mut received) = ([9; 3], Vec::new());
    let receiving = async {
        assert_eq!(other.peek(&mut first).await.unwrap(), 3);
        other.read_to_end(&mut received).await.unwrap();
    };
    tokio::join!(sending, receiving);
    assert!(first == [0, 1, 2] && received == sent);
    other.write_now(b"last").unwrap();
    drop(other);
    let mut last = String::new();
    replies.read_to_string(&mut last).await.unwrap();
    assert_eq!(last, "last");
}

#[tokio::test]
async fn requiring_tls_ends_the_connections_without_it() {
    let ((mut one, other), tls) = (sockets().await, peer(&Secrets::generate().unwrap()));
    let mut other = tls.tolerate(other);
    one.write_all(b"ab").await.unwrap();
    assert_eq!(other.read_u8().await.unwrap(), b'a');
    tls.require();
    assert_eq!(other.read_u8().await.unwrap_err().kind(), io::ErrorKind::PermissionDenied);
}

#[test]
fn a_file_without_a_whole_secret_is_refused() {
    let (file, secret) = (tempfile::NamedTempFile::new().unwrap(), "a".repeat(64) + "\n");
    for text in [String::new(), "password".to_owned(), secret[1..].to_owned(), secret.repeat(3)] {
        std::fs::write(&file, &text).unwrap();
        let refusal = Secrets::read(file.path()).err().unwrap().to_string();
        assert!(refusal.contains("64 hex digits"), "{text}: {refusal}");
    }
}
