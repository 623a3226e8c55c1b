//! The destination of replies. Commands stream their reply into a [`Sink`] without building a reply tree. The
//! server's sink encodes RESP2 or RESP3, followers use [`NullSink`], tests render text.

use crate::{Args, Command, Error, KeyMiss, Outcome};
pub use kvorum_script::Level as Severity;

/// Tells whether a user may read a key.
pub type Readable = std::rc::Rc<dyn Fn(&[u8]) -> bool>;

/// Receives exactly one reply per command. An array, map or set announces its length first; that many replies
/// follow (twice as many for a map).
pub trait Sink {
    /// `+OK`-like status without line breaks.
    fn simple(&mut self, text: &str);
    /// An error, code first, without line breaks; it need not be UTF-8.
    fn error(&mut self, text: &[u8]);
    /// A signed integer.
    fn int(&mut self, value: i64);
    /// A bulk string, any bytes.
    fn bulk(&mut self, bytes: &[u8]);
    /// The absent bulk string (`$-1` in RESP2, `_` in RESP3).
    fn null(&mut self);
    /// The absent array (`*-1` in RESP2, `_` in RESP3).
    fn null_array(&mut self);
    /// An array of `len` replies follows.
    fn array(&mut self, len: usize);
    /// A map of `len` pairs follows: a flat array of `2 * len` in RESP2.
    fn map(&mut self, len: usize);
    /// A set of `len` members follows: an array in RESP2.
    fn set(&mut self, len: usize);
    /// `len` pairs follow, each after a call of [`pair`](Sink::pair): arrays of two in RESP3, one flat array in RESP2.
    fn pairs(&mut self, len: usize) {
        self.array(2 * len);
    }
    /// The next two replies are a pair of [`pairs`](Sink::pairs).
    fn pair(&mut self) {}
    /// `len` pairs follow, each after a call of [`entry`](Sink::entry): a map in RESP3, an array of arrays of two in RESP2.
    fn entries(&mut self, len: usize) {
        self.array(len);
    }
    /// The next two replies are a pair of [`entries`](Sink::entries).
    fn entry(&mut self) {
        self.array(2);
    }
    /// A float: a bulk string in RESP2.
    fn double(&mut self, value: f64);
    /// A float as this text: a bulk string in RESP2.
    fn decimal(&mut self, text: &str) {
        self.bulk(text.as_bytes());
    }
    /// A boolean: `:1` or `:0` in RESP2.
    fn boolean(&mut self, value: bool);
    /// Text with a three-letter format (`txt`, `mkd`): a bulk string in RESP2.
    fn verbatim(&mut self, format: &str, text: &[u8]);
    /// A reply of a [transaction](crate::command::transaction) that the server has encoded before the transaction ran.
    fn encoded(&mut self, reply: &[u8]) {
        self.bulk(reply);
    }
    /// The client watches this key from now on. This is no reply.
    fn watched(&mut self, _: Watched) {}
    /// The number of the client that gets the reply; 0 when unknown.
    fn author(&self) -> u64 {
        0
    }
    /// The command publishes a message; `sharded` as for SPUBLISH. This is no reply.
    fn publish(&mut self, _channel: &[u8], _message: &[u8], _sharded: bool) {}
    /// The messages that have no place yet follow this many [effects](crate::Keyspace::effects) of their entry.
    /// A trial passes the change sequence instead.
    fn place_messages(&mut self, _effects: usize) {}
    /// The number of clients on this server that a message to this channel would reach.
    fn receivers(&self, _channel: &[u8], _sharded: bool) -> usize {
        0
    }
    /// Checks that the client's user may run a command that a script calls. With `is_attempt`, a refusal counts as one.
    fn permits(&mut self, _db: u16, _: Args<'_>, _is_attempt: bool) -> Outcome {
        Ok(())
    }
    /// The keys that the client's user may read with this request, which finds its keys itself; `None` for all.
    fn readable(&self, _db: u16, _: Args<'_>) -> Option<Readable> {
        None
    }
    /// Whether the client uses an endpoint, where commands such as KEYS cover the whole cluster.
    fn expects_all_shards(&self) -> bool {
        false
    }
    /// Whether a script that needs another shard is [halted](crate::Halt::CrossSlot), and run by the coordinator.
    fn crosses_slots(&self) -> bool {
        false
    }

    /// The slots that a script may use, if it [may cross slots](Self::crosses_slots) at all.
    fn script_slots(&self) -> ScriptSlots {
        ScriptSlots::Any
    }
    /// Whether a script gets the reply.
    fn is_script(&self) -> bool {
        false
    }
    /// Whether the client speaks RESP3, for replies that have another shape there.
    fn is_resp3(&self) -> bool {
        false
    }
    /// Changes the protocol of the following replies.
    fn set_resp3(&mut self, _: bool) {}
    /// The server's row for a command that a script calls and that is not about data.
    fn server_command(&self, _: Args<'_>) -> Option<&'static Command> {
        None
    }
    /// Runs such a command in a database. Its reply, with the types of RESP3 if `resp3` is set, goes to `script`.
    fn serve(
        &mut self,
        _: &'static Command,
        _: (u16, Args<'_>),
        _resp3: bool,
        _script: &mut dyn Sink,
    ) -> Outcome {
        Err(Error::SYNTAX)
    }
    /// A command of a transaction or a script begins. Returns a token for [`Called::began`].
    fn begins_call(&self) -> u64 {
        0
    }
    /// A command of a transaction or a script has run. This is no reply.
    fn called(&mut self, _: Called<'_>) {}
    /// A script is about to run a command on data. This is no reply.
    fn script_runs(&mut self, _: &Command, _: Args<'_>) {}
    /// A script has caught this many errors with this code, which its reply does not show. This is no reply.
    fn caught(&mut self, _code: &[u8], _count: u64) {}
    /// A command of a script was rejected before it ran. This is no reply.
    fn rejected(&mut self, _: &'static Command) {}
    /// Whether [`missed`](Sink::missed) should be called.
    fn wants_misses(&self) -> bool {
        false
    }
    /// The command did not find these keys. This is no reply.
    fn missed(&mut self, _: Vec<KeyMiss>) {}
    /// A script writes a line to the server's log. This is no reply.
    fn log(&mut self, _: Severity, _: &[u8]) {}
    /// An integer of any size, as digits: a bulk string in RESP2.
    fn big_number(&mut self, digits: &[u8]) {
        self.bulk(digits);
    }
    /// A count, as an integer.
    fn count(&mut self, count: usize) {
        self.int(i64::try_from(count).unwrap_or(i64::MAX));
    }
    /// A bulk string; null when it is absent.
    fn bulk_or_null(&mut self, bytes: Option<&[u8]>) {
        match bytes {
            Some(bytes) => self.bulk(bytes),
            None => self.null(),
        }
    }
    /// `+OK`.
    fn ok(&mut self) {
        self.simple("OK");
    }
}

/// A command that a transaction or a script has run, for statistics and monitors.
#[derive(Clone, Copy, Debug)]
pub struct Called<'a> {
    /// Its row.
    pub command: &'static Command,
    /// Number of its database.
    pub db: u16,
    /// Its name and arguments.
    pub args: Args<'a>,
    /// The result of [`Sink::begins_call`].
    pub began: u64,
    /// Its reply, if that was an error.
    pub error: Option<&'a Error>,
    /// Whether a script has called it.
    pub in_script: bool,
}

/// Takes the replies to commands that have waited.
pub trait Clients {
    /// The sink for the reply to this waiting command. Nothing is written to it if the command goes on waiting.
    fn reply_to(&mut self, waiter: u64) -> &mut dyn Sink;

    /// The command has got its reply, and waits no more.
    fn served(&mut self, waiter: u64);

    /// The command waits no more and has no reply, because the slot of its keys has moved to another shard or
    /// its session was closed.
    fn displaced(&mut self, _waiter: u64) {}
}

/// A watched key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Watched {
    /// Number of the database.
    pub db: u16,
    /// The key.
    pub key: Vec<u8>,
    /// What WATCH has seen.
    pub seen: Seen,
}

/// The state of a watched key, with the change sequence of the keyspace at that time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Seen {
    /// The key existed.
    Present(u64),
    /// There was no such key.
    Absent(u64),
    /// There was no such key, in a shard of level 1. It counts as unchanged whenever it is absent.
    AbsentAtLevel1,
}

/// Discards replies. Followers apply commands with it.
#[derive(Clone, Copy, Default, Debug)]
pub struct NullSink;

impl Clients for NullSink {
    fn reply_to(&mut self, _: u64) -> &mut dyn Sink {
        self
    }

    fn served(&mut self, _: u64) {}
}

impl Sink for NullSink {
    fn simple(&mut self, _: &str) {}
    fn error(&mut self, _: &[u8]) {}
    fn int(&mut self, _: i64) {}
    fn bulk(&mut self, _: &[u8]) {}
    fn null(&mut self) {}
    fn null_array(&mut self) {}
    fn array(&mut self, _: usize) {}
    fn map(&mut self, _: usize) {}
    fn set(&mut self, _: usize) {}
    fn double(&mut self, _: f64) {}
    fn boolean(&mut self, _: bool) {}
    fn verbatim(&mut self, _: &str, _: &[u8]) {}
}

/// The slots of its shard that a script may use. One that stays in those of its declared keys does not have to wait
/// for the pipelines that use other slots.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ScriptSlots {
    /// All.
    #[default]
    Any,
    /// Those of its declared keys. If it needs another one, it is [halted](crate::Halt::CrossSlot).
    Declared,
    /// The same, but it [fails](crate::Halt::Strayed), because its place in a pipeline's order is already fixed.
    DeclaredOrFail,
}
