//! Where the replies of a batch go.

use crate::publication::Publication;
use crate::waiter::Waiter;
use bytes::Bytes;
use kvorum_keyspace::{Args, Command, NullSink, Sink, Slot, Watched};
use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

/// A read that takes long, as the port of its client knows it.
pub trait LongRead: Send + Sync {
    /// Whether its client has left. Called every few microseconds.
    fn is_abandoned(&self) -> bool;
}

/// Receives the replies of a [`Batch`](crate::Batch), one per command and in order.
pub trait ReplySink: Sink + Any + Send {
    /// The shard no longer owns the slot of this command. The sink answers it with a redirect.
    fn not_served(&mut self, slot: Slot);
    /// The position at which the next reply starts.
    fn mark(&self) -> usize;
    /// Removes every reply since `mark`, because the batch has to be served in another way.
    fn rewind(&mut self, mark: usize);
    /// Removes the reply that begins at `mark`, or its beginning. The effects of earlier commands stay.
    fn retract(&mut self, mark: usize) {
        self.rewind(mark);
    }
    /// An empty sink for a reply of the same form, which comes later.
    fn another(&self) -> Box<dyn ReplySink> {
        Box::new(NullSink)
    }
    /// An empty sink like this one, for the reply of a command that may have to run again or may not count.
    fn draft(&self) -> Box<dyn ReplySink>;
    /// Takes over the reply in a [draft](ReplySink::draft), and everything else that its command has passed to it.
    fn append_draft(&mut self, draft: Box<dyn ReplySink>);
    /// For the draft of a trial, while its entry is applied: the messages and misses up to this change sequence follow this many effects.
    fn resolve_places(&mut self, _sequence: u64, _effects: usize) {}
    /// Everything that the sink holds, for the reply cache of sessions. `None` if a reply is missing.
    fn contents(&self) -> Option<SinkContents<'_>> {
        None
    }
    /// The commands have run: sends the messages that they have published. Before each, `notify` gets the number of its entry's changes that
    /// come first.
    fn send_messages(&mut self, _notify: &mut dyn FnMut(usize)) {}
    /// A command gets BUSY when a script has kept the shard's writes waiting for this long.
    fn busy_after(&self) -> Duration {
        Duration::MAX
    }
    /// A read is about to wait for its turn, and to keep this thread for long. It ends when the result is dropped.
    fn begins_long_read(&self, _command: &'static Command) -> Option<Arc<dyn LongRead>> {
        None
    }
    /// The command waits for a key. Its reply comes through this channel; without the channel, it is lost.
    fn waits(&mut self, _: Waiter) {}
    /// Whether the sink accepts no more replies for now. A batch of reads then ends early, after at least one command,
    /// and so do the reads behind the last write of a session's batch.
    /// The number of replies tells the caller how many commands ran.
    fn is_full(&self) -> bool {
        false
    }
    /// Whether a part of a reply is missing, because the client's buffers may not take it.
    fn is_cut(&self) -> bool {
        false
    }
    /// Whether the client has given up. Its batch is then returned instead of waiting for a cross-slot request.
    fn is_abandoned(&self) -> bool {
        false
    }
    /// Commands that run for at least this long are reported to [`slow`](ReplySink::slow). `None` turns the reports off.
    fn slow_after(&self) -> Option<Duration> {
        None
    }
    /// Reports a slow command. `took` is its running time alone, without the log and the majority.
    fn slow(&mut self, _command: &'static Command, _args: Args<'_>, _took: Duration) {}
    /// Whether every command is timed separately and reported to [`record_cost`](ReplySink::record_cost).
    fn measures_costs(&self) -> bool {
        false
    }
    /// Reports the running time of the command that has written the last reply.
    fn record_cost(&mut self, _db: u16, _command: &'static Command, _args: Args<'_>, _took: Duration) {}
}

/// Discards replies.
impl ReplySink for NullSink {
    fn not_served(&mut self, _: Slot) {}

    fn mark(&self) -> usize {
        0
    }

    fn rewind(&mut self, _: usize) {}

    fn draft(&self) -> Box<dyn ReplySink> {
        Box::new(NullSink)
    }

    fn append_draft(&mut self, _: Box<dyn ReplySink>) {}
}

/// What the commands of a batch have passed to their sink so far.
#[derive(Clone, Copy, Default, Debug)]
pub struct SinkContents<'a> {
    /// The replies, in RESP.
    pub encoded: &'a [u8],
    /// The versions of watched keys.
    pub watched: &'a [Watched],
    /// The messages to publish.
    pub publications: &'a [Publication],
}

/// All replies of a batch.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct ForwardedReplies {
    /// The replies, encoded in RESP.
    pub encoded: Bytes,
    /// The number of replies.
    pub count: usize,
    /// For each error among the replies: its number, and the position in `encoded` where it begins.
    pub errors: Vec<(usize, usize)>,
    /// Messages that the commands publish.
    pub publications: Vec<Publication>,
    /// The keys that WATCH has noted.
    pub watched: Vec<Watched>,
}
