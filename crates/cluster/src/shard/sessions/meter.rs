//! Measures the replies of a batch, so that every replica ends it after the same command.
//!
//! Contract: the result depends on the log alone. It counts strings and elements, and no text that may differ
//! between replicas or versions, such as that of an error. It decides which writes run, so a change to the strings
//! or the shape of a reply needs a feature level.

use kvorum_keyspace::{
    Args, Called, Command, KeyMiss, Outcome, Readable, ScriptSlots, Severity, Sink, Watched,
};

/// A batch ends after the command with which its replies and messages reach this size.
pub const BATCH_REPLY_BYTES: usize = 1 << 20;

/// What an element counts beside its string.
const ELEMENT_BYTES: usize = 16;

/// The size of the replies so far.
#[derive(Default, Debug)]
pub(crate) struct ReplyMeter {
    bytes: usize,
    /// Some replies have another shape in RESP3, and not every observer's sink knows the protocol.
    is_resp3: bool,
}

/// Measures what it passes on to another sink.
pub(crate) struct MeteredSink<'a> {
    meter: &'a mut ReplyMeter,
    sink: &'a mut dyn Sink,
}

impl ReplyMeter {
    pub(crate) fn new(is_resp3: bool) -> ReplyMeter {
        ReplyMeter { bytes: 0, is_resp3 }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn around<'a>(&'a mut self, sink: &'a mut dyn Sink) -> MeteredSink<'a> {
        MeteredSink { meter: self, sink }
    }

    /// Counts an element with a string of this length.
    #[inline]
    pub(super) fn add(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_add(bytes + ELEMENT_BYTES);
    }
}

/// Implements methods that count as one element with a string of this length.
macro_rules! elements {
    ($($method:ident($($name:ident: $type:ty),*) => $bytes:expr;)*) => {
        $(fn $method(&mut self, $($name: $type),*) {
            self.meter.add($bytes);
            self.sink.$method($($name),*);
        })*
    };
}

/// Implements methods that count nothing.
macro_rules! unmetered {
    ($($method:ident(&$($mut:ident)? $(, $name:ident: $type:ty)*) -> $result:ty;)*) => {
        $(fn $method(&$($mut)? self, $($name: $type),*) -> $result {
            self.sink.$method($($name),*)
        })*
    };
}

#[deny(clippy::missing_trait_methods, reason = "a default method would not reach the inner sink")]
impl Sink for MeteredSink<'_> {
    elements! {
        bulk(bytes: &[u8]) => bytes.len();
        bulk_or_null(bytes: Option<&[u8]>) => bytes.map_or(0, <[u8]>::len);
        verbatim(format: &str, text: &[u8]) => text.len();
        encoded(reply: &[u8]) => reply.len();
        publish(channel: &[u8], message: &[u8], sharded: bool) => channel.len() + message.len();
        watched(watched: Watched) => watched.key.len();
        ok() => 0;
        simple(text: &str) => 0;
        error(text: &[u8]) => 0;
        int(value: i64) => 0;
        count(count: usize) => 0;
        big_number(digits: &[u8]) => 0;
        double(value: f64) => 0;
        decimal(text: &str) => 0;
        boolean(value: bool) => 0;
        null() => 0;
        null_array() => 0;
        array(len: usize) => 0;
        map(len: usize) => 0;
        set(len: usize) => 0;
        pairs(len: usize) => 0;
        pair() => 0;
        entries(len: usize) => 0;
        entry() => 0;
    }

    unmetered! {
        author(&) -> u64;
        place_messages(&mut, effects: usize) -> ();
        receivers(&, channel: &[u8], sharded: bool) -> usize;
        permits(&mut, db: u16, args: Args<'_>, is_attempt: bool) -> Outcome;
        readable(&, db: u16, args: Args<'_>) -> Option<Readable>;
        expects_all_shards(&) -> bool;
        crosses_slots(&) -> bool;
        script_slots(&) -> ScriptSlots;
        is_script(&) -> bool;
        server_command(&, args: Args<'_>) -> Option<&'static Command>;
        serve(&mut, command: &'static Command, call: (u16, Args<'_>), resp3: bool, script: &mut dyn Sink) -> Outcome;
        begins_call(&) -> u64;
        called(&mut, called: Called<'_>) -> ();
        script_runs(&mut, command: &Command, args: Args<'_>) -> ();
        caught(&mut, code: &[u8], count: u64) -> ();
        rejected(&mut, command: &'static Command) -> ();
        wants_misses(&) -> bool;
        missed(&mut, misses: Vec<KeyMiss>) -> ();
        log(&mut, severity: Severity, text: &[u8]) -> ();
    }

    fn is_resp3(&self) -> bool {
        self.meter.is_resp3
    }

    fn set_resp3(&mut self, is_resp3: bool) {
        self.meter.is_resp3 = is_resp3;
        self.sink.set_resp3(is_resp3);
    }
}
