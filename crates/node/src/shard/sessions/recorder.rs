//! Encodes the replies of a session's batch on a replica where no client waits for them.

use super::cache::BATCH_BYTES;
use super::record::{self, ITEM_BYTES, SinkContents};
use crate::shard::publication::Publication;
use crate::shard::state::{ChangeListener, INCOMPLETE, NO_ROOM};
use bytes::Bytes;
use kvorum_cluster::{BatchTag, LoggedReply, ReadTerms, Refusal, ShardMachine};
use kvorum_keyspace::command::transaction::{Transaction, refused};
use kvorum_keyspace::scratch::{self, Demand};
use kvorum_keyspace::{Command, Sink, Watched, argv, lookup};
use kvorum_raft::block_in_place;
use kvorum_resp::{BufferMeter, Protocol, RespSink};

/// A sink for one batch at a time.
#[derive(Default)]
pub(crate) struct Recorder<'a> {
    sink: RespSink,
    watched: Vec<Watched>,
    publications: Vec<Publication>,
    message_bytes: usize,
    /// A reply is missing, or may differ from the leader's.
    is_incomplete: bool,
    /// For [`ShardMachine::is_long`].
    work: usize,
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

    /// Discards the previous batch.
    pub(crate) fn begin(&mut self, tag: BatchTag) {
        self.sink.clear();
        self.sink.set_protocol(if tag.is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 });
        self.sink.limit(BATCH_BYTES, || Box::new(Unmetered));
        self.watched.clear();
        self.publications.clear();
        self.message_bytes = 0;
        self.is_incomplete = false;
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

    /// Runs a logged read. `begins` is told the command, and whether it is long.
    pub(crate) fn read(
        &mut self,
        (db, mut packed): (u16, &[u8]),
        machine: &ShardMachine,
        begins: impl FnOnce(&'static Command, bool),
    ) {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::ReadsNotLogged) {
            return;
        }
        let args = argv::unpack(&mut packed).unwrap_or_default();
        // A read from a later version costs the reply, but does not stop the replica.
        let command = args.first().and_then(|name| lookup(name)?.resolve(&args).ok());
        let command =
            command.filter(|it| it.is_read() && it.check_arity(&args).is_ok() && !it.runs_lua(&args));
        let Some(command) = command.filter(|_| self.contents().is_some()) else {
            self.is_incomplete = true;
            return;
        };
        let is_long = machine.is_long(command, db, (&args, None), &mut self.work);
        begins(command, is_long);
        let terms = ReadTerms { touches: false, ..machine.terms(machine.clock_ms()) };
        let mut read =
            || scratch::with_demand(Demand::Optional, || machine.read_on(terms, db, command, &args, self));
        let outcome = if is_long { block_in_place(read) } else { read() };
        self.is_incomplete |= outcome.is_err();
    }

    /// Appends a reply from the log.
    pub(crate) fn append(&mut self, reply: LoggedReply<'_>, machine: &ShardMachine) {
        match reply {
            LoggedReply::Script { checksum, record } if checksum == machine.keyspace().changes().1 as u32 => {
                match record::unpack(record, &mut self.watched, &mut self.publications) {
                    Some(encoded) => self.sink.encoded(encoded),
                    None => self.is_incomplete = true,
                }
            }
            LoggedReply::Script { .. } | LoggedReply::Withheld => self.is_incomplete = true,
            LoggedReply::DiskFull { is_transaction: false } => self.error(NO_ROOM),
            LoggedReply::DiskFull { is_transaction: true } => {
                self.error(&refused(Transaction::default().command().0, NO_ROOM));
            }
        }
    }

    /// The state machine did not run a write.
    pub(crate) fn refuse(&mut self, refusal: Refusal) {
        match refusal {
            Refusal::Incomplete => self.error(INCOMPLETE),
            _ => self.is_incomplete = true,
        }
    }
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
            self.publications.push(Publication { channel, message, sharded, id: None });
        }
    }

    fn receivers(&self, channel: &[u8], sharded: bool) -> usize {
        self.listener.map_or(0, |listener| listener.receivers(channel, sharded))
    }
}
