//! A blocking connection that speaks RESP2.
//!
//! redis-protocol encodes commands and decodes replies. It trusts its peer, so a reply is measured while it arrives and decoded when it is
//! whole. Replies that hold user data are not decoded: the caller takes them [`Token`] by token.

use std::io::{self, Read};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use bytes::BytesMut;
use kvorum_tls::Stream;
use redis_protocol::resp2::decode::decode_bytes;
use redis_protocol::resp2::encode::extend_encode_borrowed;
use redis_protocol::resp2::types::{BorrowedFrame, BytesFrame};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::access::{Access, Address};
use super::failure::Refusal;
use super::runtime;
use crate::format::input::{Input, ReadError};
use crate::format::number;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a server may neither send nor take a byte. Redis has the same time-out for replication.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// Most memory of a decoded reply.
const MAX_REPLY_BYTES: u64 = 16 << 20;
/// Most arrays within each other. The decoder calls itself for each.
pub(crate) const MAX_DEPTH: usize = 32;

pub(crate) struct Connection {
    pub(crate) address: Address,
    pub(crate) input: Input<Socket>,
    /// Commands that are not sent yet.
    queued: BytesMut,
    line: Vec<u8>,
    db: u32,
}

/// The first line of a reply or of one of its parts.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Token {
    /// A status; [`Connection::line`] has its text.
    Status,
    Error(String),
    Integer(i64),
    Null,
    /// A string of this length follows in the input, and then a line end.
    String(u64),
    /// This number of parts follows.
    Array(u64),
}

impl Connection {
    /// Connects, and sends the credentials.
    pub(crate) fn open(address: &Address, access: &Access) -> Result<Connection> {
        let connect = async {
            let tcp = TcpStream::connect((address.host.as_str(), address.port)).await?;
            tcp.set_nodelay(true)?;
            match &access.tls {
                Some(tls) => tls.connect(tcp, access.name_of(address)).await,
                None => Ok(Stream::plain(tcp)),
            }
        };
        let stream = within(CONNECT_TIMEOUT, connect).with_context(|| format!("connecting to {address}"))?;
        let input = Input::new(Socket { stream, timeout: TIMEOUT });
        let mut connection =
            Connection { address: address.clone(), input, queued: BytesMut::new(), line: Vec::new(), db: 0 };
        connection.authenticate(access).with_context(|| format!("AUTH at {address}"))?;
        Ok(connection)
    }

    fn authenticate(&mut self, access: &Access) -> Result<()> {
        // A user without a password takes any.
        let password = access.password.as_ref().map_or("", |password| &password.0);
        match &access.user {
            Some(user) => self.queue(&["AUTH", user, password])?,
            None if password.is_empty() => return Ok(()),
            None => self.queue(&["AUTH", password])?,
        }
        match self.token()? {
            // A server that does not know a command quotes its arguments.
            Token::Error(text) if text.starts_with("ERR unknown") => {
                bail!(Refusal("ERR unknown command".into()))
            }
            Token::Error(text) => bail!(Refusal(text)),
            _ => Ok(()),
        }
    }

    /// Sends a command and returns its reply. An error reply is a [`Refusal`].
    pub(crate) fn ask(&mut self, command: &[impl AsRef<[u8]>]) -> Result<Reply> {
        let reply = self.queue(command).and_then(|()| self.reply());
        let lacks_password = reply.as_ref().is_err_and(|error| error.to_string().starts_with("NOAUTH"));
        let hint = if lacks_password {
            " (a source's password is KVORUM_SOURCE_PASSWORD, and Kvorum's KVORUM_REQUIREPASS)"
        } else {
            ""
        };
        reply.with_context(|| format!("{} at {}{hint}", command[0].as_ref().escape_ascii(), self.address))
    }

    pub(crate) fn select(&mut self, db: u32) -> Result<()> {
        if db != self.db {
            self.ask(&["SELECT", &db.to_string()])?;
            self.db = db;
        }
        Ok(())
    }

    /// The value of a field of INFO.
    pub(crate) fn info(&mut self, section: &str, field: &str) -> Result<Option<String>> {
        let text = self.ask(&["INFO", section])?.text();
        Ok(text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')).map(str::to_owned))
    }

    /// Adds a command to those that are sent before the next reply is read.
    pub(crate) fn queue(&mut self, command: &[impl AsRef<[u8]>]) -> Result<()> {
        let words: Vec<_> = command.iter().map(|word| BorrowedFrame::BulkString(word.as_ref())).collect();
        let encoded = extend_encode_borrowed(&mut self.queued, &BorrowedFrame::Array(&words), false);
        encoded.map(drop).map_err(|error| anyhow!("{error}"))
    }

    pub(crate) fn flush(&mut self) -> Result<()> {
        if !self.queued.is_empty() {
            let queued = self.queued.split();
            self.send(&queued).context("sending")?;
        }
        Ok(())
    }

    /// Sends bytes that are encoded already.
    pub(crate) fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        let stream = &mut self.input.source().stream;
        bytes.chunks(1 << 20).try_for_each(|piece| {
            within(TIMEOUT, async {
                stream.write_all(piece).await?;
                stream.flush().await
            })
        })
    }

    /// Whether bytes arrive within this time.
    pub(crate) fn has_bytes(&mut self, timeout: Duration) -> Result<bool> {
        self.flush()?;
        self.input.source().timeout = timeout;
        let is_closed = self.input.peek().map(<[u8]>::is_empty);
        self.input.source().timeout = TIMEOUT;
        match is_closed {
            Ok(true) => bail!("the connection is closed"),
            Ok(false) => Ok(true),
            Err(ReadError::Io { source, .. }) if source.kind() == io::ErrorKind::TimedOut => Ok(false),
            Err(error) => Err(broken(error)),
        }
    }

    /// Reads the next line. A master that prepares a snapshot sends single line feeds before it, which are dropped.
    pub(crate) fn read_line(&mut self) -> Result<&[u8]> {
        self.flush()?;
        while self.input.peek().map_err(broken)?.starts_with(b"\n") {
            self.input.byte().map_err(broken)?;
        }
        self.input.line(&mut self.line).map_err(broken)?;
        Ok(&self.line)
    }

    /// The line of the last token, without its first byte.
    pub(crate) fn line(&self) -> &[u8] {
        self.line.get(1..).unwrap_or_default()
    }

    pub(crate) fn token(&mut self) -> Result<Token> {
        let token = match self.read_line()? {
            [b'+', ..] => Some(Token::Status),
            [b'-', text @ ..] => Some(Token::Error(String::from_utf8_lossy(text).into_owned())),
            b"$-1" | b"*-1" => Some(Token::Null),
            [b':', digits @ ..] => number(digits).map(Token::Integer),
            [b'$', digits @ ..] => number(digits).map(Token::String),
            [b'*', digits @ ..] => number(digits).map(Token::Array),
            _ => None,
        };
        token.context("the answer is not in the protocol of Redis")
    }

    /// Reads a reply whose content does not matter.
    pub(crate) fn acknowledgement(&mut self) -> Result<()> {
        match self.token()? {
            Token::Status | Token::Integer(_) => Ok(()),
            token => self.reply_after(token).map(drop),
        }
    }

    pub(crate) fn integer(&mut self) -> Result<i64> {
        match self.token()? {
            Token::Integer(number) => Ok(number),
            token => self.reply_after(token)?.number(),
        }
    }

    pub(crate) fn reply(&mut self) -> Result<Reply> {
        let token = self.token()?;
        self.reply_after(token)
    }

    fn reply_after(&mut self, token: Token) -> Result<Reply> {
        if let Token::Error(text) = token {
            bail!(Refusal(text));
        }
        let (mut bytes, mut room) = (Vec::new(), MAX_REPLY_BYTES);
        self.collect(&token, 0, &mut room, &mut bytes)?;
        let decoded =
            decode_bytes(&bytes.into()).map_err(|error| anyhow!("a reply is malformed: {error}"))?;
        Ok(Reply(decoded.context("a reply is incomplete")?.0))
    }

    fn collect(&mut self, token: &Token, depth: usize, room: &mut u64, bytes: &mut Vec<u8>) -> Result<()> {
        let len = if let Token::String(len) = token { *len } else { 0 };
        let left = room.checked_sub(len.saturating_add((self.line.len() + size_of::<BytesFrame>()) as u64));
        *room = left.ok_or_else(|| Refusal("a reply is larger than 16 MiB".to_owned()))?;
        ensure!(
            depth <= MAX_DEPTH,
            Refusal(format!("a reply has more than {MAX_DEPTH} arrays within each other"))
        );
        bytes.extend_from_slice(&self.line);
        bytes.extend_from_slice(b"\r\n");
        match token {
            Token::String(_) => {
                self.input.append(len, bytes).and_then(|()| self.input.line_end()).map_err(broken)?;
                bytes.extend_from_slice(b"\r\n");
            }
            Token::Array(parts) => {
                for _ in 0..*parts {
                    let part = self.token()?;
                    self.collect(&part, depth + 1, room, bytes)?;
                }
            }
            _ => {}
        }
        Ok(())
    }
}

/// The error of a connection, whose offsets mean nothing to a user.
pub(crate) fn broken(error: ReadError) -> anyhow::Error {
    match error {
        ReadError::Truncated { .. } => anyhow!("the connection is closed"),
        ReadError::Malformed { problem, .. } => anyhow!("the answer is malformed: {problem}"),
        ReadError::Io { source, .. } => source.into(),
    }
}

/// A reply that is no error. A missing part reads as null.
#[derive(Debug)]
pub(crate) struct Reply(BytesFrame);

impl Reply {
    pub(crate) fn parts(&self) -> impl Iterator<Item = Reply> {
        self.frames().iter().cloned().map(Reply)
    }

    pub(crate) fn part(&self, index: usize) -> Reply {
        Reply(self.frames().get(index).cloned().unwrap_or(BytesFrame::Null))
    }

    fn frames(&self) -> &[BytesFrame] {
        if let BytesFrame::Array(parts) = &self.0 { parts } else { &[] }
    }

    /// The bytes of a string; empty for other replies.
    pub(crate) fn bytes(&self) -> &[u8] {
        if let BytesFrame::SimpleString(bytes) | BytesFrame::BulkString(bytes) = &self.0 {
            bytes
        } else {
            &[]
        }
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(self.bytes()).into_owned()
    }

    /// An integer, or a string with one.
    pub(crate) fn number<T: TryFrom<i64>>(&self) -> Result<T> {
        let found = if let BytesFrame::Integer(found) = self.0 { Some(found) } else { number(self.bytes()) };
        found.and_then(|found| T::try_from(found).ok()).context("a reply lacks a number")
    }
}

pub(crate) struct Socket {
    stream: Stream,
    timeout: Duration,
}

impl Read for Socket {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        within(self.timeout, self.stream.read(into))
    }
}

fn within<T>(timeout: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    runtime()?.block_on(async { tokio::time::timeout(timeout, work).await? })
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{Shutdown, TcpListener};

    use super::*;
    use crate::net::access::Secret;

    /// The reply to PING from a server that sends these bytes.
    fn answer(bytes: Vec<u8>, access: &Access) -> Result<Reply> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?.to_string().parse().unwrap();
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept()?;
            stream.write_all(&bytes)?;
            stream.shutdown(Shutdown::Write)?;
            io::copy(&mut stream, &mut io::sink())
        });
        Connection::open(&address, access)?.ask(&["PING"])
    }

    #[test]
    fn replies_are_read_and_nonsense_is_an_error() {
        let answer = |bytes: &[u8]| answer(bytes.to_vec(), &Access::default());
        let reply = answer(b"\n\n*3\r\n$3\r\na\r\n\r\n*1\r\n:7\r\n$-1\r\n").unwrap();
        assert_eq!(
            (reply.part(0).text(), reply.part(1).part(0).number::<u8>().unwrap()),
            ("a\r\n".into(), 7)
        );
        assert!(answer(b"-ERR \xff\r\n").unwrap_err().is::<Refusal>());
        let deep = b"*1\r\n".repeat(10_000);
        for nonsense in [&b""[..], b"HTTP/1.1\r\n", b"$999999999999\r\n", b"*9\r\n", b"$1\r\nabc\r\n", &deep]
        {
            assert!(answer(nonsense).is_err());
        }
    }

    #[test]
    fn a_server_that_quotes_the_password_is_not_quoted() {
        let access = Access { password: Some(Secret("sesame".into())), ..Access::default() };
        let error = answer(b"-ERR unknown command 'AUTH', with args: 'sesame'\r\n".to_vec(), &access);
        assert!(!format!("{:?}", error.unwrap_err()).contains("sesame"));
    }
}
