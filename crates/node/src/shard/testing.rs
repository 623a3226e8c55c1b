//! Helpers for the tests of this crate: commands as batches, and replies as text.

use kvorum_keyspace::{Command, Sink, Slot, Watched, lookup};
use kvorum_replica::{Batch, LongRead, ReplySink, Waiter};
use std::cell::Cell;
use std::sync::Arc;

/// A batch of one command, whose words are separated by spaces.
pub(crate) fn batch(line: &str) -> Batch {
    let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    let mut batch = Batch::new();
    batch.push(lookup(words[0]).unwrap(), 0, &words);
    batch
}

/// Concatenates replies. Replies that are not text or numbers are ignored.
#[derive(Default)]
pub(crate) struct Text(pub(crate) String, pub(crate) SideEffects);

/// What commands pass to their connection beside replies.
#[derive(Default)]
pub(crate) struct SideEffects {
    pub(crate) watched: Vec<Watched>,
    pub(crate) waiter: Option<Waiter>,
    pub(crate) long_reads: Cell<usize>,
}

impl Sink for Text {
    fn simple(&mut self, text: &str) {
        self.0.push_str(text);
    }
    fn error(&mut self, text: &[u8]) {
        self.0.push_str(&String::from_utf8_lossy(text));
    }
    fn int(&mut self, value: i64) {
        self.0.push_str(&value.to_string());
    }
    fn bulk(&mut self, bytes: &[u8]) {
        self.0.push_str(&String::from_utf8_lossy(bytes));
    }
    fn watched(&mut self, watched: Watched) {
        self.1.watched.push(watched);
    }
    fn null(&mut self) {}
    fn null_array(&mut self) {}
    fn array(&mut self, _: usize) {}
    fn map(&mut self, _: usize) {}
    fn set(&mut self, _: usize) {}
    fn double(&mut self, _: f64) {}
    fn boolean(&mut self, _: bool) {}
    fn verbatim(&mut self, _: &str, _: &[u8]) {}
}

impl ReplySink for Text {
    fn not_served(&mut self, _: Slot) {}
    fn waits(&mut self, waiter: Waiter) {
        self.1.waiter = Some(waiter);
    }
    fn begins_long_read(&self, _: &'static Command) -> Option<Arc<dyn LongRead>> {
        self.1.long_reads.update(|count| count + 1);
        None
    }
    fn mark(&self) -> usize {
        self.0.len()
    }
    fn rewind(&mut self, mark: usize) {
        self.0.truncate(mark);
    }
    fn draft(&self) -> Box<dyn ReplySink> {
        Box::new(Text::default())
    }
    fn append_draft(&mut self, draft: Box<dyn ReplySink>) {
        self.0.push_str(&(draft as Box<dyn std::any::Any>).downcast::<Text>().unwrap().0);
    }
}
