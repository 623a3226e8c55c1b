//! Messages over a bare byte stream, in the format of `peer.proto`: both ends of the append and the control connection.
//!
//! HTTP/2 would add windows, priorities and headers, which a stream between two servers does not need, and a task and a
//! queue on each side for each stream. Here a sender writes its message itself if the socket has room. The connection's
//! only task reads, and writes the data that the socket did not take. While several groups use the connection, it also writes their small
//! messages together, after the other tasks that are ready.

use std::{
    io::{self, IoSlice},
    sync::{
        Arc, Weak,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use futures::{StreamExt, stream::FuturesUnordered};
use kvorum_proto::peer::{Open, Opened, open::Lane};
use kvorum_tls::{ReadHalf, Stream, WriteHalf};
use parking_lot::Mutex;
use prost::Message;
use smallvec::SmallVec;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    runtime::Handle,
    sync::Notify,
    time::{Instant, MissedTickBehavior},
};

use super::{
    buffer::SendBuffer,
    error::ConnectionError,
    reader::{MessageReader, MessageSink},
    relay,
};

/// The first bytes of a connection; the last byte is the version. HTTP/2 begins with `PRI`.
const MAGIC: [u8; 8] = *b"KVORUM\x00\x01";

/// Most slices in one vectored write.
const WRITE_SLICES: usize = 64;

/// Bytes that may wait for the socket before further senders have to wait.
const QUEUE_BYTES: usize = 1 << 20;

/// Messages wait for others until they have this many bytes, and until one group has had this many in a row.
const JOINED_BYTES: usize = 32 << 10;
const JOINED_MESSAGES: u8 = 4;

/// Longest wait for the first messages of a connection.
pub(super) const GREETING_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval at which each side sends a sign of life if it has sent nothing else. The connection ends when the other
/// side is silent for more than `SILENT_TIMES` of these intervals.
const SIGN_OF_LIFE: Duration = Duration::from_millis(500);
const SILENT_TIMES: u32 = 3;

/// A connection whose greetings have been exchanged.
pub(super) struct Connection {
    reader: MessageReader<ReadHalf>,
    outbox: Outbox,
}

/// The sending half. Clones share it.
#[derive(Clone)]
pub(super) struct Outbox(Arc<StreamState>);

pub(super) struct StreamState {
    socket: WriteHalf,
    sending: Mutex<Sending>,
    /// Wakes the connection's task, because there is something to write or the connection is over.
    work: Notify,
    room: Notify,
}

impl StreamState {
    /// The length and the capacity of the send buffer; `None` once the connection has ended.
    pub(super) fn buffer_bytes(&self) -> Option<(usize, usize)> {
        let sending = self.sending.lock();
        (!sending.over).then(|| (sending.waiting.len(), sending.waiting.capacity()))
    }
}

#[derive(Default)]
struct Sending {
    waiting: SendBuffer,
    /// The socket takes no more data. The connection's task continues when it does.
    full: bool,
    over: bool,
    /// Whether something was sent since the last sign of life.
    spoken: bool,
    /// The group of the last append, and how many more of its messages wait for others.
    group: u64,
    joining: u8,
}

impl Sending {
    fn has_room(&self) -> bool {
        self.waiting.len() < QUEUE_BYTES
    }
}

/// Opens a connection on a stream: sends the greeting and waits for the server's answer.
pub(super) async fn open(mut stream: Stream, open: &Open) -> Result<(Connection, Opened), ConnectionError> {
    let message = open.encode_to_vec();
    let greeting = [&MAGIC[..], &(message.len() as u32).to_le_bytes(), &message].concat();
    stream.write_all(&greeting).await?;
    Connection::new(stream).greeted().await
}

/// The protocol of a connection to the peer port.
pub(super) enum Kind {
    Framed,
    Relay,
    Grpc,
}

/// The kind of an accepted stream. No byte of the stream is consumed. Fails if it has none, or does not show it in time.
pub(super) async fn kind_of(stream: &mut Stream) -> io::Result<Kind> {
    const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let looking = async {
        let mut first = [0; PREFACE.len()];
        loop {
            let bytes = stream.peek(&mut first).await?;
            match &first[..bytes] {
                [byte, ..] if *byte == MAGIC[0] => return Ok(Kind::Framed),
                [byte, ..] if *byte == relay::MAGIC[0] => return Ok(Kind::Relay),
                whole if whole == PREFACE => return Ok(Kind::Grpc),
                // A peer that has proved itself need not fit its preface into one record.
                [byte, ..] if *byte == PREFACE[0] && stream.is_encrypted() => return Ok(Kind::Grpc),
                // A peek does not wait for more bytes.
                part if bytes > 0 && PREFACE.starts_with(part) => {
                    tokio::time::sleep(GREETING_TIMEOUT / 20).await
                }
                _ => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
    };
    tokio::time::timeout(GREETING_TIMEOUT, looking).await?
}

/// Reads the greeting of a stream of [`Kind::Framed`], and answers it with the result of `evaluate`, which may be a
/// refusal.
pub(super) async fn accept(
    mut stream: Stream,
    evaluate: impl FnOnce(&Open) -> Opened,
) -> Result<(Connection, Open), ConnectionError> {
    let mut magic = [0; MAGIC.len()];
    let reading = tokio::time::timeout(GREETING_TIMEOUT, stream.read_exact(&mut magic));
    reading.await.map_err(|_| ConnectionError::HandshakeTimeout)??;
    if magic != MAGIC {
        return Err(ConnectionError::UnsupportedProtocol);
    }
    let (connection, open) = Connection::new(stream).greeted::<Open>().await?;
    let opened = match open.lane() {
        Lane::Unspecified => {
            Opened { refused: "the handshake specifies no connection type".to_owned(), ..Opened::default() }
        }
        _ => evaluate(&open),
    };
    connection.outbox.push(&opened);
    if opened.refused.is_empty() {
        Ok((connection, open))
    } else {
        Err(ConnectionError::Refused(opened.refused))
    }
}

impl Connection {
    fn new(stream: Stream) -> Connection {
        let (read, socket) = stream.into_split();
        let shared =
            StreamState { socket, sending: Mutex::default(), work: Notify::new(), room: Notify::new() };
        Connection { reader: MessageReader::new(read), outbox: Outbox(Arc::new(shared)) }
    }

    /// Waits for the first message.
    async fn greeted<M: Message + Default>(mut self) -> Result<(Connection, M), ConnectionError> {
        let mut message = M::default();
        let mut decode = |bytes: &[u8]| Ok(message.merge(bytes)?);
        let reading = tokio::time::timeout(GREETING_TIMEOUT, self.reader.read(&mut decode));
        reading.await.map_err(|_| ConnectionError::HandshakeTimeout)??;
        Ok((self, message))
    }

    /// The sending half.
    pub(super) fn outbox(&self) -> Outbox {
        self.outbox.clone()
    }

    /// A handle that does not keep the socket open. It does not survive [`Connection::on`].
    pub(super) fn state(&self) -> Weak<StreamState> {
        Arc::downgrade(&self.outbox.0)
    }

    /// Moves the connection to another runtime, if one is given. Its threads wait for the socket from then on.
    pub(super) fn on(self, runtime: Option<&Handle>) -> io::Result<Connection> {
        let Some(runtime) = runtime else { return Ok(self) };
        let read = self
            .reader
            .into_socket()
            .ok_or_else(|| io::Error::other("unexpected data after the handshake"))?;
        let shared = Arc::into_inner(self.outbox.0)
            .ok_or_else(|| io::Error::other("the connection is already in use"))?;
        let stream = read.reunite(shared.socket)?.park()?;
        let _there = runtime.enter();
        Ok(Connection::new(stream.resume()?))
    }

    /// Passes each message that arrives to `sink` until the connection is over. An error of `sink` ends the connection,
    /// and so does dropping this future. Returns the reason for the end.
    pub(super) async fn run(self, mut sink: impl MessageSink) -> ConnectionError {
        let Connection { mut reader, outbox } = self;
        let _ends = Ends(outbox.clone());
        let silent = AtomicU32::new(0);
        let reading = async {
            loop {
                if let Err(reason) = reader.read(&mut sink).await {
                    return reason;
                }
                silent.store(0, Ordering::Relaxed);
            }
        };
        let writing = async {
            tokio::select! {
                biased;
                reason = outbox.write_what_waits() => reason,
                reason = outbox.keep_alive(&silent) => reason,
            }
        };
        // The set polls its future only when that was woken, not for each incoming message.
        let mut writing = FuturesUnordered::from_iter([writing]);
        tokio::select! {
            biased;
            reason = reading => reason,
            Some(reason) = writing.next() => reason,
        }
    }
}

/// Ends a connection when its task does.
struct Ends(Outbox);

impl Drop for Ends {
    fn drop(&mut self) {
        self.0.end();
    }
}

impl Outbox {
    /// Sends a message, or leaves it to the connection's task if the socket is full. Returns `false` if the connection
    /// is over.
    pub(super) fn push(&self, message: &impl Message) -> bool {
        self.push_with(|buffer| buffer.put_message(message))
    }

    /// Like [`Outbox::push`], for a message that `put` encodes with its length prefix.
    pub(super) fn push_with(&self, put: impl FnOnce(&mut SendBuffer)) -> bool {
        let mut sending = self.0.sending.lock();
        put(&mut sending.waiting);
        sending.spoken = true;
        if sending.joining > 0 && sending.waiting.len() < JOINED_BYTES {
            self.0.work.notify_one();
        } else {
            self.write(&mut sending);
        }
        !sending.over
    }

    /// Notes the group of an append that is sent or has arrived. Returns whether there is room now.
    pub(super) fn carries(&self, group: u64) -> bool {
        let mut sending = self.0.sending.lock();
        let is_same = std::mem::replace(&mut sending.group, group) == group;
        sending.joining = if is_same { sending.joining.saturating_sub(1) } else { JOINED_MESSAGES };
        sending.has_room()
    }

    /// Waits until there is room for a message. Returns `false` if the connection is over.
    pub(super) async fn room(&self) -> bool {
        loop {
            let mut room = std::pin::pin!(self.0.room.notified());
            room.as_mut().enable();
            {
                let sending = self.0.sending.lock();
                if sending.over || sending.has_room() {
                    return !sending.over;
                }
            }
            room.await;
        }
    }

    /// Whether there is room now.
    pub(super) fn has_room(&self) -> bool {
        self.0.sending.lock().has_room()
    }

    /// Writes as much as the socket takes.
    fn write(&self, sending: &mut Sending) {
        while !sending.full && !sending.over && !sending.waiting.is_empty() {
            match try_write(&self.0.socket, &sending.waiting) {
                Ok(0) => sending.over = true,
                Ok(bytes) => sending.waiting.advance(bytes),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => sending.full = true,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => sending.over = true,
            }
        }
        if sending.full || sending.over {
            self.0.work.notify_one();
        }
    }

    /// The part of the connection's task that sends. Returns when the connection is over. It may be dropped at any
    /// time.
    async fn write_what_waits(&self) -> ConnectionError {
        loop {
            let (full, over) = {
                let sending = self.0.sending.lock();
                (sending.full, sending.over)
            };
            if over {
                return ConnectionError::WriteFailed;
            }
            if !full {
                self.0.work.notified().await;
                tokio::task::yield_now().await;
            } else if let Err(error) = self.0.socket.tcp().writable().await {
                return error.into();
            }
            let mut sending = self.0.sending.lock();
            sending.full = false;
            self.write(&mut sending);
            if sending.has_room() {
                self.0.room.notify_waiters();
            }
        }
    }

    /// Sends keepalives, and counts the intervals in `silent`. Returns when there are too many.
    async fn keep_alive(&self, silent: &AtomicU32) -> ConnectionError {
        let mut times = tokio::time::interval_at(Instant::now() + SIGN_OF_LIFE, SIGN_OF_LIFE);
        times.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            times.tick().await;
            if silent.fetch_add(1, Ordering::Relaxed) >= SILENT_TIMES {
                return ConnectionError::KeepaliveTimeout;
            }
            self.say_alive();
        }
    }

    fn say_alive(&self) {
        let mut sending = self.0.sending.lock();
        if !std::mem::take(&mut sending.spoken) && sending.waiting.is_empty() {
            sending.waiting.put_length(0);
            self.write(&mut sending);
        }
    }

    fn end(&self) {
        self.0.sending.lock().over = true;
        self.0.room.notify_waiters();
        // The socket closes only when the last clone is dropped, but the peer should learn of the end now.
        let _ = kvorum_platform::net::shutdown(self.0.socket.tcp());
    }
}

fn try_write(socket: &WriteHalf, buffer: &SendBuffer) -> io::Result<usize> {
    if let Some(bytes) = buffer.contiguous() {
        return socket.try_write(&[IoSlice::new(bytes)]);
    }
    let slices: SmallVec<_, WRITE_SLICES> = buffer.slices().take(WRITE_SLICES).map(IoSlice::new).collect();
    socket.try_write(&slices)
}

#[cfg(test)]
mod tests {
    use kvorum_proto::peer::{Frame, frame::Content};
    use tokio::{
        net::{TcpListener, TcpStream},
        sync::mpsc,
    };

    use super::*;
    use crate::transport::{FRAME_BYTES, reader::MESSAGE_BYTES};

    fn ignore(_: &[u8]) -> Result<(), ConnectionError> {
        Ok(())
    }

    /// Both ends of a connection.
    async fn pair() -> (Connection, Connection) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let cluster = "c".to_owned();
        let greeting = Open { lane: Lane::Append.into(), cluster, from: 1, to: 2, ..Open::default() };
        let opening = tokio::spawn(async move { open(Stream::plain(stream), &greeting).await });
        let mut accepted = Stream::plain(listener.accept().await.unwrap().0);
        assert!(matches!(kind_of(&mut accepted).await, Ok(Kind::Framed)));
        let (accepted, open) = accept(accepted, |open| {
            assert_eq!((open.cluster.as_str(), open.from, open.to), ("c", 1, 2));
            Opened::default()
        })
        .await
        .unwrap();
        assert_eq!(open.lane(), Lane::Append);
        (opening.await.unwrap().unwrap().0, accepted)
    }

    fn frame(number: u64, bytes: usize) -> Frame {
        let content = vec![u8::try_from(number % 256).unwrap(); bytes];
        Frame { group: 1, to: 2, stream: 3, request: number, content: Some(Content::Part(content.into())) }
    }

    #[tokio::test]
    async fn messages_arrive_whole_and_in_order_however_slowly_they_are_read() {
        let (from, to) = pair().await;
        let outbox = from.outbox();
        tokio::spawn(from.run(ignore));
        let sizes = |number: u64| if number.is_multiple_of(5) { FRAME_BYTES } else { 10 * number as usize };
        let pushing = tokio::spawn(async move {
            for number in 0..500 {
                assert!(outbox.room().await);
                assert!(outbox.push(&frame(number, sizes(number))));
            }
            outbox
        });
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert!(!pushing.is_finished(), "what nobody reads is kept somewhere");
        let (sender, mut arrived) = mpsc::unbounded_channel();
        tokio::spawn(to.run(move |message: &[u8]| {
            let _ = sender.send(Frame::decode(message).unwrap());
            Ok(())
        }));
        for number in 0..500 {
            assert!(arrived.recv().await.unwrap() == frame(number, sizes(number)), "{number}");
        }
        let outbox = pushing.await.unwrap();
        assert_eq!(outbox.0.sending.lock().waiting.len(), 0);
    }

    #[tokio::test]
    async fn a_sender_that_waits_for_room_hears_that_the_connection_is_over() {
        let (from, to) = pair().await;
        let outbox = from.outbox();
        let running = tokio::spawn(from.run(ignore));
        while outbox.has_room() {
            assert!(outbox.push(&frame(0, FRAME_BYTES)));
        }
        let waiting = tokio::spawn({
            let outbox = outbox.clone();
            async move { outbox.room().await }
        });
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(!waiting.is_finished());
        drop(to);
        assert!(!waiting.await.unwrap());
        assert!(!outbox.push(&frame(0, 1)));
        running.await.unwrap();
    }

    #[tokio::test]
    async fn a_full_outbox_references_payloads_and_counts_them() {
        let (from, _to) = pair().await;
        let frame = frame(0, FRAME_BYTES);
        while from.outbox.has_room() {
            assert!(from.outbox.push(&frame));
        }
        let Some(Content::Part(payload)) = frame.content else { unreachable!() };
        assert!(from.outbox.0.sending.lock().waiting.slices().any(|slice| std::ptr::eq(slice, &payload[..])));
        let (queued, allocated) = from.outbox.0.buffer_bytes().unwrap();
        assert!(queued <= allocated && allocated < QUEUE_BYTES + MESSAGE_BYTES);
    }

    #[tokio::test]
    async fn both_sides_say_that_they_are_alive() {
        let (one, other) = pair().await;
        let mut one = tokio::spawn(one.run(ignore));
        let other = tokio::spawn(other.run(ignore));
        let long = SIGN_OF_LIFE * (SILENT_TIMES + 2);
        assert!(tokio::time::timeout(long, &mut one).await.is_err(), "nobody was silent");
        other.abort();
        let reason = one.await.unwrap();
        assert!(
            matches!(reason, ConnectionError::Closed | ConnectionError::Io(_) | ConnectionError::WriteFailed),
            "{reason}"
        );
    }

    #[tokio::test]
    async fn a_silent_peer_is_disconnected() {
        // The socket stays open, but the other side sends nothing.
        let (one, _other) = pair().await;
        tokio::time::pause();
        let long = SIGN_OF_LIFE * (SILENT_TIMES + 2);
        let reason = tokio::time::timeout(long, one.run(ignore)).await.unwrap();
        assert!(matches!(reason, ConnectionError::KeepaliveTimeout), "{reason}");
    }

    #[tokio::test]
    async fn a_message_that_is_too_long_ends_the_connection() {
        let (one, other) = pair().await;
        other.outbox.push(&frame(0, MESSAGE_BYTES));
        let reason = one.run(ignore).await;
        assert!(matches!(reason, ConnectionError::MessageTooLarge(_)), "{reason}");
    }
}
