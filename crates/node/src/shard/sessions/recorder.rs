//! Encodes the replies of a session's batch on a replica where no client waits for them.

use super::cache::EARLIER_REPLY_BYTES;
use super::record::{self, CachedPart, Extent, ITEM_BYTES, LOST_REPLY};
use super::references::ReferringReply;
use crate::shard::sessions::Packable;
use crate::shard::state::{ChangeListener, INCOMPLETE, NO_ROOM};
use bytes::Bytes;
use kvorum_cluster::{BatchTag, LoggedReply, Refusal, ShardMachine};
use kvorum_keyspace::command::transaction::{Transaction, refused};
use kvorum_keyspace::{Sink, Watched};
use kvorum_replica::{Publication, SinkContents};
use kvorum_resp::{BufferMeter, Protocol, RespSink};

/// A sink for one batch at a time. An error takes the place of a reply that it cannot record.
#[derive(Default)]
pub(crate) struct Recorder<'a> {
    sink: RespSink,
    watched: Vec<Watched>,
    publications: Vec<Publication>,
    message_bytes: usize,
    /// Where the reply of the current command begins.
    start: Extent,
    /// The current command's reply is missing, or may differ from the leader's.
    is_lost: bool,
    /// That holds for the whole batch.
    is_incomplete: bool,
    /// The current command was a script whose reply follows in the log.
    awaits_reply: bool,
    part: CachedPart,
    listener: Option<&'a dyn ChangeListener>,
}

/// The buffer exists only while an entry is applied. The cache accounts for its copy.
#[derive(Debug)]
struct Unmetered;

impl BufferMeter for Unmetered {
    fn raise(&mut self, _: usize) -> bool {
        true
    }

    fn release(&mut self) {}
}

impl<'a> Recorder<'a> {
    /// `listener` counts the receivers of messages.
    pub(crate) fn new(listener: Option<&'a dyn ChangeListener>) -> Recorder<'a> {
        Recorder { listener, ..Recorder::default() }
    }

    /// Discards the previous batch. `reply_limit` is that of the cache.
    pub(crate) fn begin(&mut self, tag: BatchTag, reply_limit: usize) {
        self.sink.clear();
        self.sink.set_protocol(if tag.is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 });
        self.sink.limit(reply_limit + EARLIER_REPLY_BYTES, || Box::new(Unmetered));
        self.watched.clear();
        self.publications.clear();
        self.message_bytes = 0;
        self.start = Extent::default();
        self.is_lost = false;
        self.is_incomplete = false;
        self.awaits_reply = false;
        self.part = CachedPart::default();
    }

    /// The replies so far, unless one is missing.
    pub(crate) fn contents(&self) -> Option<SinkContents<'_>> {
        let Recorder { sink, watched, publications, .. } = self;
        (!self.is_incomplete && !sink.is_cut()).then(|| SinkContents {
            encoded: sink.bytes(),
            watched,
            publications,
        })
    }

    /// The next command of the batch begins.
    pub(crate) fn next_command(&mut self, is_write: bool) {
        self.end_command();
        let mut part = self.part;
        if is_write {
            part.write_begins(self.contents());
        } else {
            part.read_begins(|| self.contents());
        }
        self.part = part;
    }

    /// Ends the batch. Returns its replies, and the part of them to cache.
    pub(crate) fn finish(&mut self) -> (Option<SinkContents<'_>>, CachedPart) {
        self.end_command();
        (self.contents(), self.part)
    }

    #[inline]
    fn end_command(&mut self) {
        if self.is_lost || self.sink.is_cut() {
            self.replace_lost_reply();
        }
        // The messages of a logged reply come without an offset.
        for publication in &mut self.publications[self.start.publications..] {
            publication.reply_offset = publication.reply_offset.max(self.start.encoded);
        }
        self.awaits_reply = false;
        self.start = self.contents().map(|contents| contents.extent()).unwrap_or_default();
    }

    #[cold]
    fn replace_lost_reply(&mut self) {
        let replies = [&self.sink.bytes()[..self.start.encoded], LOST_REPLY].concat();
        self.sink.clear();
        self.sink.append_raw(&replies);
        self.watched.truncate(self.start.watched);
        self.publications.truncate(self.start.publications);
        self.is_lost = false;
        self.is_incomplete |= self.sink.is_cut();
    }

    /// Takes a reply from the log. Returns it instead if it refers to the script that follows.
    pub(crate) fn append(
        &mut self,
        reply: LoggedReply<'_>,
        machine: &ShardMachine,
    ) -> Option<ReferringReply> {
        match reply {
            LoggedReply::Script { checksum, record } => {
                let encoded = record::unpack(record, &mut self.watched, &mut self.publications);
                match encoded.filter(|_| has_checksum(machine, checksum)) {
                    Some(encoded) => self.sink.append_raw(encoded),
                    None => self.is_lost = true,
                }
            }
            LoggedReply::Referring { checksum, record } => {
                let referring = ReferringReply::unpack(checksum, record);
                self.is_incomplete |= referring.is_none();
                return referring;
            }
            LoggedReply::Withheld if self.awaits_reply => self.is_lost = true,
            LoggedReply::Withheld => self.is_incomplete = true,
            LoggedReply::DiskFull { is_transaction } => {
                self.next_command(false);
                match is_transaction {
                    true => self.error(&refused(Transaction::default().command().0, NO_ROOM)),
                    false => self.error(NO_ROOM),
                }
            }
        }
        None
    }

    /// The effects of a script are applied. `referring` is its reply, if that came first.
    pub(crate) fn redone(&mut self, referring: Option<ReferringReply>, machine: &ShardMachine) {
        let Some(referring) = referring else {
            self.awaits_reply = true;
            return;
        };
        let expanded = record::unpack(&referring.record, &mut self.watched, &mut self.publications)
            .filter(|_| has_checksum(machine, referring.checksum))
            .and_then(|template| referring.expand(template, |piece| self.sink.append_raw(piece)));
        self.is_lost |= expanded.is_none();
    }

    /// The state machine did not run a command.
    pub(crate) fn refuse(&mut self, refusal: Refusal) {
        match refusal {
            Refusal::Incomplete | Refusal::SlotLocked => self.error(INCOMPLETE),
            _ => self.is_incomplete = true,
        }
    }
}

/// Whether the changes so far are those after the leader's trial.
fn has_checksum(machine: &ShardMachine, checksum: u32) -> bool {
    machine.keyspace().changes().1 as u32 == checksum
}

/// Implements the reply methods of [`Sink`] by calling those of `self.sink`.
macro_rules! forward_replies {
    () => {
        forward_replies! {
            ok();
            simple(text: &str);
            error(text: &[u8]);
            int(value: i64);
            bulk(bytes: &[u8]);
            null();
            null_array();
            array(len: usize);
            map(len: usize);
            set(len: usize);
            pairs(len: usize);
            pair();
            entries(len: usize);
            entry();
            double(value: f64);
            decimal(text: &str);
            big_number(digits: &[u8]);
            boolean(value: bool);
            verbatim(format: &str, text: &[u8]);
            encoded(reply: &[u8]);
        }
    };
    ($($method:ident($($name:ident: $type:ty),*);)*) => {
        $(fn $method(&mut self, $($name: $type),*) {
            self.sink.$method($($name),*);
        })*
    };
}

#[cfg(test)]
pub(crate) use forward_replies;

impl Sink for Recorder<'_> {
    forward_replies!();

    fn is_resp3(&self) -> bool {
        self.sink.is_resp3()
    }

    fn set_resp3(&mut self, is_resp3: bool) {
        self.sink.set_resp3(is_resp3);
    }

    fn watched(&mut self, watched: Watched) {
        self.watched.push(watched);
    }

    fn publish(&mut self, channel: &[u8], message: &[u8], sharded: bool) {
        self.message_bytes += channel.len() + message.len() + ITEM_BYTES;
        if self.sink.admits(self.message_bytes) {
            let [channel, message] = [channel, message].map(Bytes::copy_from_slice);
            let reply_offset = self.sink.bytes().len();
            self.publications.push(Publication { channel, message, sharded, id: None, reply_offset });
        }
    }

    fn receivers(&self, channel: &[u8], sharded: bool) -> usize {
        self.listener.map_or(0, |listener| listener.receivers(channel, sharded))
    }
}
