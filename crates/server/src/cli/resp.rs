//! A small Redis client for the subcommands of this program. It uses RESP2 and sends one command at a time.
//!
//! redis-protocol encodes and decodes. It trusts its peer, and begins anew after each read. So a reply is measured while it arrives
//! ([`Extent`]), and decoded when it is whole.

use anyhow::{Context, Result, anyhow, bail, ensure};
use bytes::BytesMut;
use redis_protocol::resp2::{decode::decode_bytes, encode::extend_encode, types::BytesFrame};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::access::ClientAccess;

/// Larger replies are errors: no command that is used here has one. Each part counts with the memory that it takes when it is decoded.
const MAX_REPLY_BYTES: usize = 256 << 20;
/// Most arrays within each other. The decoder calls itself for each.
const MAX_DEPTH: usize = 32;
const MAX_LINE_BYTES: usize = 64 << 10;

/// A connection to a client port.
pub(crate) struct RespClient {
    stream: kvorum_tls::Stream,
    received: BytesMut,
}

/// A reply, simplified.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Reply {
    /// A string, or a number as text.
    Text(String),
    /// An error.
    Error(String),
    /// A null reply.
    Null,
    /// An array of replies.
    Array(Vec<Reply>),
}

impl RespClient {
    /// Connects, and sends the password if there is one.
    pub(crate) async fn connect(address: &str, access: &ClientAccess) -> Result<RespClient> {
        let mut client = RespClient { stream: access.connect(address).await?, received: BytesMut::new() };
        match (&access.user, &access.password) {
            (Some(user), Some(password)) => drop(client.text(&["AUTH", user, password]).await?),
            (None, Some(password)) => drop(client.text(&["AUTH", password]).await?),
            (_, None) => {}
        }
        Ok(client)
    }

    /// Sends a command and returns its reply, which must be text. Any other reply is an error.
    pub(crate) async fn text(&mut self, command: &[&str]) -> Result<String> {
        match self.ask(command).await? {
            Reply::Text(text) => Ok(text),
            Reply::Error(error) => bail!("{} is answered with {error}", command[0]),
            other => bail!("{} is answered with {other:?}", command[0]),
        }
    }

    /// Sends a command and returns its reply.
    pub(crate) async fn ask(&mut self, command: &[&str]) -> Result<Reply> {
        let words = command.iter().map(|word| BytesFrame::BulkString(word.as_bytes().to_vec().into()));
        let mut request = BytesMut::new();
        extend_encode(&mut request, &BytesFrame::Array(words.collect()), false)
            .map_err(|error| anyhow!("{error}"))?;
        self.stream.write_all(&request).await.context("sending")?;
        let mut extent = Extent::new();
        while !extent.is_whole(&self.received)? {
            self.received.reserve(16 << 10);
            ensure!(
                self.stream.read_buf(&mut self.received).await.context("reading")? > 0,
                "closed without an answer"
            );
        }
        let decoded = decode_bytes(&self.received.split_to(extent.bytes).freeze())
            .map_err(|error| anyhow!("no reply: {error}"))?;
        Ok(decoded.context("no reply")?.0.into())
    }

    /// Checks that a port answers. A request for a password, for rights or for TLS counts as an answer.
    pub(crate) async fn ping(address: &str) -> Result<()> {
        match RespClient::connect(address, &ClientAccess::default()).await?.ask(&["PING"]).await? {
            Reply::Text(text) if text == "PONG" => Ok(()),
            Reply::Error(text)
                if ["NOAUTH ", "NOPERM ", "DENIED This server requires TLS"]
                    .iter()
                    .any(|words| text.starts_with(words)) =>
            {
                Ok(())
            }
            Reply::Text(text) | Reply::Error(text) => bail!("PING is answered with {text:?}"),
            other => bail!("PING is answered with {other:?}"),
        }
    }
}

impl From<BytesFrame> for Reply {
    fn from(frame: BytesFrame) -> Reply {
        match frame {
            BytesFrame::SimpleString(text) | BytesFrame::BulkString(text) => {
                Reply::Text(String::from_utf8_lossy(&text).into_owned())
            }
            BytesFrame::Integer(number) => Reply::Text(number.to_string()),
            BytesFrame::Error(text) => Reply::Error(text.to_string()),
            BytesFrame::Null => Reply::Null,
            BytesFrame::Array(parts) => Reply::Array(parts.into_iter().map(Reply::from).collect()),
        }
    }
}

/// How far a reply reaches, as far as it has arrived.
struct Extent {
    bytes: usize,
    parts: usize,
    /// Parts that are missing of the reply, and of each array that has begun.
    missing: Vec<usize>,
}

impl Extent {
    fn new() -> Extent {
        Extent { bytes: 0, parts: 0, missing: vec![1] }
    }

    /// Goes on where the last call ended.
    fn is_whole(&mut self, received: &[u8]) -> Result<bool> {
        while let Some(missing) = self.missing.last_mut() {
            let Some(left) = missing.checked_sub(1) else {
                self.missing.pop();
                continue;
            };
            let rest = received.get(self.bytes..).unwrap_or_default();
            let Some(end) = rest.windows(2).take(MAX_LINE_BYTES).position(|pair| pair == b"\r\n") else {
                ensure!(rest.len() <= MAX_LINE_BYTES, "a line of a reply is too long");
                return Ok(false);
            };
            *missing = left;
            let length =
                std::str::from_utf8(&rest[1.min(end)..end]).ok().and_then(|text| text.parse::<i64>().ok());
            match (rest[0], length.and_then(|length| usize::try_from(length).ok())) {
                (b'$', Some(bytes)) => self.bytes += bytes + 2,
                (b'*', Some(parts)) => {
                    self.parts = self.parts.saturating_add(parts);
                    self.missing.push(parts);
                }
                _ => {}
            }
            self.bytes += end + 2;
            let size = self.parts.saturating_mul(size_of::<BytesFrame>()).saturating_add(self.bytes);
            ensure!(size <= MAX_REPLY_BYTES, "a reply is larger than {} MiB", MAX_REPLY_BYTES >> 20);
            ensure!(
                self.missing.len() <= MAX_DEPTH + 1,
                "a reply has more than {MAX_DEPTH} arrays within each other"
            );
        }
        Ok(received.len() >= self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    /// The reply that a client reads from these bytes.
    async fn read(bytes: &'static [u8]) -> Result<Reply> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        let server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await?;
            let mut asked = [0; 14];
            stream.read_exact(&mut asked).await?;
            stream.write_all(bytes).await.map(|()| asked)
        });
        let reply = RespClient::connect(&address, &ClientAccess::default()).await?.ask(&["PING"]).await;
        assert_eq!(&server.await??, b"*1\r\n$4\r\nPING\r\n");
        reply
    }

    #[tokio::test]
    async fn replies_are_read_and_nonsense_is_an_error() {
        let text = |text: &str| Reply::Text(text.to_owned());
        assert_eq!(read(b"+PONG\r\n").await.unwrap(), text("PONG"));
        assert_eq!(read(b":7\r\n").await.unwrap(), text("7"));
        assert_eq!(read(b"$4\r\na\r\nb\r\n").await.unwrap(), text("a\r\nb"));
        assert_eq!(read(b"$-1\r\n").await.unwrap(), Reply::Null);
        assert_eq!(read(b"-NOAUTH x\r\n").await.unwrap(), Reply::Error("NOAUTH x".to_owned()));
        assert_eq!(read(b"*2\r\n$1\r\na\r\n:1\r\n").await.unwrap(), Reply::Array(vec![text("a"), text("1")]));
        assert_eq!(
            read(b"*1\r\n*1\r\n:1\r\n").await.unwrap(),
            Reply::Array(vec![Reply::Array(vec![text("1")])])
        );
        for nonsense in [
            &b""[..],
            b"HTTP/1.1 200\r\n",
            b"$x\r\n",
            b"$999999999999\r\n",
            b"*999999999999\r\n",
            b"*1\r\n".repeat(10_000).leak(),
            b"$9\r\nab",
        ] {
            assert!(read(nonsense).await.is_err(), "{nonsense:?}");
        }
    }
}
