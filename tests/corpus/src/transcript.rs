//! Everything that the clients of a leader learn from an entry, as RESP3.

use kvorum_cluster::{
    ApplyObserver, BatchEnd, BatchRejection, BatchTag, CommittedBatch, Refusal, ShardMachine,
};
use kvorum_keyspace::{Clients, Sink, format_double};
use std::io::Write;

/// The replies in their order. Events that are no replies are pushes of one text, after the replies.
#[derive(Default)]
pub(crate) struct Transcript {
    replies: Vec<u8>,
    events: Vec<String>,
}

impl Transcript {
    pub(crate) fn event(&mut self, text: String) {
        self.events.push(text);
    }

    pub(crate) fn finish(mut self) -> Vec<u8> {
        for event in std::mem::take(&mut self.events) {
            self.line('>', 1);
            self.bulk(event.as_bytes());
        }
        self.replies
    }

    fn line(&mut self, kind: char, text: impl std::fmt::Display) {
        write!(self.replies, "{kind}{text}\r\n").expect("a vector takes everything");
    }

    /// A line cannot hold a line break, so a server sends a blank instead.
    fn text_line(&mut self, kind: u8, text: &[u8]) {
        self.replies.push(kind);
        self.replies.extend(text.iter().map(|&byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte }));
        self.replies.extend_from_slice(b"\r\n");
    }

    fn counted(&mut self, kind: char, bytes: &[u8]) {
        self.line(kind, bytes.len());
        self.replies.extend_from_slice(bytes);
        self.replies.extend_from_slice(b"\r\n");
    }
}

impl ApplyObserver for Transcript {
    fn sink(&mut self, _: usize, _: &ShardMachine) -> &mut dyn Sink {
        self
    }

    fn refused(&mut self, n: usize, refusal: Refusal) {
        let why = match refusal {
            Refusal::NotOwner(_) => "another shard has its slot",
            Refusal::NotConfigured => "the shard is not configured",
            Refusal::Incomplete => "chunks are missing",
            Refusal::SlotLocked => "its slot is locked",
            _ => "of no reason that a log has",
        };
        self.event(format!("command {n} is refused: {why}"));
    }

    fn waits(&mut self, n: usize, waiter: u64) {
        self.event(format!("command {n} waits as {waiter}"));
    }

    fn batch_ends(&mut self, BatchTag { session, lane, number, .. }: BatchTag, end: BatchEnd) {
        let state = match end {
            BatchEnd::Complete => "has run",
            BatchEnd::Blocked => "is blocked",
            BatchEnd::Cut => "has ended early",
        };
        self.event(format!("batch {number} in lane {lane} of session {session} {state}"));
    }

    fn batch_committed(&mut self, batch: CommittedBatch<'_>) {
        let BatchTag { session, lane, number, .. } = batch.tag;
        self.event(format!("batch {number} in lane {lane} of session {session} is committed"));
    }

    fn batch_skipped(&mut self, rejection: BatchRejection, _: &ShardMachine) {
        let why = match rejection {
            BatchRejection::SessionClosed => "its session is closed",
            BatchRejection::TooManyLanes => "there are too many lanes",
            BatchRejection::NotDue => "not due",
        };
        self.event(format!("a batch is skipped: {why}"));
    }
}

impl Clients for Transcript {
    fn reply_to(&mut self, _: u64) -> &mut dyn Sink {
        self
    }

    fn served(&mut self, waiter: u64) {
        self.event(format!("waiter {waiter} is served"));
    }
}

impl Sink for Transcript {
    fn is_resp3(&self) -> bool {
        true
    }

    fn simple(&mut self, text: &str) {
        self.text_line(b'+', text.as_bytes());
    }

    fn error(&mut self, text: &[u8]) {
        self.text_line(b'-', text);
    }

    fn int(&mut self, value: i64) {
        self.line(':', value);
    }

    fn bulk(&mut self, bytes: &[u8]) {
        self.counted('$', bytes);
    }

    fn null(&mut self) {
        self.line('_', "");
    }

    fn null_array(&mut self) {
        // RESP3 has one null, but a client of RESP2 sees the difference.
        self.event("a null is an array".to_owned());
        self.null();
    }

    fn array(&mut self, len: usize) {
        self.line('*', len);
    }

    fn map(&mut self, len: usize) {
        self.line('%', len);
    }

    fn set(&mut self, len: usize) {
        self.line('~', len);
    }

    fn pairs(&mut self, len: usize) {
        self.array(len);
    }

    fn pair(&mut self) {
        self.array(2);
    }

    fn entries(&mut self, len: usize) {
        self.map(len);
    }

    fn entry(&mut self) {}

    fn double(&mut self, value: f64) {
        self.decimal(&format_double(value));
    }

    fn decimal(&mut self, text: &str) {
        self.line(',', text);
    }

    fn boolean(&mut self, value: bool) {
        self.line('#', if value { 't' } else { 'f' });
    }

    fn verbatim(&mut self, format: &str, text: &[u8]) {
        self.counted('=', &[format.as_bytes(), b":", text].concat());
    }

    fn big_number(&mut self, digits: &[u8]) {
        self.text_line(b'(', digits);
    }

    fn encoded(&mut self, reply: &[u8]) {
        self.replies.extend_from_slice(reply);
    }

    fn publish(&mut self, channel: &[u8], message: &[u8], sharded: bool) {
        let command = if sharded { "spublish" } else { "publish" };
        self.event(format!("{command} {} {}", channel.escape_ascii(), message.escape_ascii()));
    }
}
