//! The outcome of a batch of commands: the encoded replies, and the effects that the connection has to carry out.

use crate::client::pubsub::Channels;
use crate::resp::{Protocol, RespSink};
use crate::stats::slowlog::SlowCommand;
use bytes::Bytes;
use kvorum_keyspace::{Args, Command, Severity, Sink, Slot, Watched};
use kvorum_node::{ForwardedReplies, Publication, ReplySink, Waiter};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;
use tracing::{debug, info, warn};

/// Room for the usual reply to a client that waits for a key.
const WAITING_BYTES: usize = 64;

/// The outcome of a batch. It dereferences to the sink of its replies.
#[derive(Debug, Default)]
pub(crate) struct BatchOutcome {
    sink: RespSink,
    /// Commands that run for at least this long are noted in `slow`.
    slow_after: Option<Duration>,
    /// Slow commands.
    slow: Vec<SlowCommand>,
    /// Keys that the client watches.
    watched: Vec<Watched>,
    /// Messages that transactions and scripts publish.
    publications: Vec<Publication>,
    /// The subscribers of this server.
    subscribers: Option<Arc<Channels>>,
    /// The number of the client.
    author: u64,
    /// Set when the command waits for a key.
    waiter: Option<Waiter>,
}

impl BatchOutcome {
    /// An empty outcome.
    pub(crate) fn new(protocol: Protocol) -> BatchOutcome {
        BatchOutcome { sink: RespSink::new(protocol), ..BatchOutcome::default() }
    }

    /// From now on notes commands that run for at least this long; `None` for none.
    pub(crate) fn watch_for_slow(&mut self, slow_after: Option<Duration>) {
        self.slow_after = slow_after;
    }

    /// Takes the slow commands noted so far.
    pub(crate) fn take_slow(&mut self) -> Vec<SlowCommand> {
        std::mem::take(&mut self.slow)
    }

    /// Takes the keys that WATCH has named.
    pub(crate) fn take_watched(&mut self) -> Vec<Watched> {
        std::mem::take(&mut self.watched)
    }

    /// Sets the client, and the subscribers of this server, whose number is the reply to PUBLISH in a transaction.
    pub(crate) fn belongs_to(&mut self, client: u64, channels: &Arc<Channels>) {
        self.author = client;
        self.subscribers.get_or_insert_with(|| Arc::clone(channels));
    }

    /// Takes the messages that are to be published.
    pub(crate) fn take_publications(&mut self) -> Vec<Publication> {
        std::mem::take(&mut self.publications)
    }

    /// Takes the wait of the command, if it waits for a key. Then there is no reply yet.
    pub(crate) fn take_waiter(&mut self) -> Option<Waiter> {
        self.waiter.take()
    }

    /// The replies alone.
    pub(crate) fn into_sink(self) -> RespSink {
        self.sink
    }

    /// Empties it for another batch.
    pub(crate) fn clear(&mut self) {
        self.sink.clear();
        self.clear_effects();
    }

    fn clear_effects(&mut self) {
        self.slow.clear();
        self.watched.clear();
        self.publications.clear();
    }

    /// Takes replies and effects, for the server that has forwarded the batch.
    pub(crate) fn take_forwarded(&mut self) -> ForwardedReplies {
        let (encoded, count, errors) = self.sink.take_counted();
        let (publications, watched) = (self.take_publications(), self.take_watched());
        ForwardedReplies { encoded: encoded.into(), count, errors, publications, watched }
    }

    /// Appends the replies and effects of a batch that another server has run.
    pub(crate) fn append_forwarded(&mut self, other: &ForwardedReplies) {
        self.sink.append_counted(&other.encoded, other.count, &other.errors);
        self.publications.extend(other.publications.iter().cloned());
        self.watched.extend(other.watched.iter().cloned());
    }
}

impl Deref for BatchOutcome {
    type Target = RespSink;

    #[inline]
    fn deref(&self) -> &RespSink {
        &self.sink
    }
}

impl DerefMut for BatchOutcome {
    #[inline]
    fn deref_mut(&mut self) -> &mut RespSink {
        &mut self.sink
    }
}

impl Sink for BatchOutcome {
    fn simple(&mut self, text: &str) {
        self.sink.simple(text);
    }

    fn error(&mut self, text: &[u8]) {
        self.sink.error(text);
    }

    #[inline]
    fn int(&mut self, value: i64) {
        self.sink.int(value);
    }

    #[inline]
    fn bulk(&mut self, bytes: &[u8]) {
        self.sink.bulk(bytes);
    }

    fn null(&mut self) {
        self.sink.null();
    }

    fn null_array(&mut self) {
        self.sink.null_array();
    }

    fn array(&mut self, len: usize) {
        self.sink.array(len);
    }

    fn map(&mut self, len: usize) {
        self.sink.map(len);
    }

    fn set(&mut self, len: usize) {
        self.sink.set(len);
    }

    fn pairs(&mut self, len: usize) {
        self.sink.pairs(len);
    }

    fn pair(&mut self) {
        self.sink.pair();
    }

    fn entries(&mut self, len: usize) {
        self.sink.entries(len);
    }

    fn entry(&mut self) {
        self.sink.entry();
    }

    fn big_number(&mut self, digits: &[u8]) {
        self.sink.big_number(digits);
    }

    fn double(&mut self, value: f64) {
        self.sink.double(value);
    }

    fn decimal(&mut self, text: &str) {
        self.sink.decimal(text);
    }

    fn boolean(&mut self, value: bool) {
        self.sink.boolean(value);
    }

    fn verbatim(&mut self, format: &str, text: &[u8]) {
        self.sink.verbatim(format, text);
    }

    #[inline]
    fn ok(&mut self) {
        self.sink.ok();
    }

    fn encoded(&mut self, reply: &[u8]) {
        self.sink.encoded(reply);
    }

    fn publish(&mut self, channel: &[u8], message: &[u8], sharded: bool) -> usize {
        let bytes = Bytes::copy_from_slice;
        self.publications.push(Publication { channel: bytes(channel), message: bytes(message), sharded });
        self.subscribers.as_ref().map_or(0, |channels| channels.receivers(channel, sharded))
    }

    fn author(&self) -> u64 {
        self.author
    }

    fn log(&mut self, severity: Severity, text: &[u8]) {
        let text = String::from_utf8_lossy(text);
        match severity {
            Severity::Debug | Severity::Verbose => debug!(%text, "a script says"),
            Severity::Notice => info!(%text, "a script says"),
            Severity::Warning => warn!(%text, "a script says"),
        }
    }

    fn watched(&mut self, watched: Watched) {
        self.watched.push(watched);
    }
}

impl ReplySink for BatchOutcome {
    fn not_served(&mut self, slot: Slot) {
        self.sink.not_served(slot);
    }

    #[inline]
    fn mark(&self) -> usize {
        self.sink.mark()
    }

    fn rewind(&mut self, mark: usize) {
        self.sink.rewind(mark);
        // The commands will run again.
        self.clear_effects();
    }

    #[inline]
    fn is_full(&self) -> bool {
        self.sink.is_full()
    }

    fn another(&self) -> Box<dyn ReplySink> {
        // While the client waits there is time to reserve memory for its reply.
        let sink = RespSink::with_capacity(self.sink.protocol(), WAITING_BYTES);
        Box::new(BatchOutcome { sink, author: self.author, ..BatchOutcome::default() })
    }

    fn waits(&mut self, waiter: Waiter) {
        self.waiter = Some(waiter);
    }

    #[inline]
    fn slow_after(&self) -> Option<Duration> {
        self.slow_after
    }

    fn slow(&mut self, command: &'static Command, args: Args<'_>, took: Duration) {
        self.slow.push(SlowCommand::new(command, args, took));
    }
}
