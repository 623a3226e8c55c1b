//! Shared by the tests of this crate: a bare keyspace that runs command lines, and inputs for it.

#![allow(dead_code, unreachable_pub, reason = "each test binary takes a part of it")]

pub mod copies;
pub mod dumps;
pub mod generated;
pub mod hostile;
pub mod module_commands;
pub mod payload;
pub mod scripts;

pub use kvorum_testkit::client::reply::Reply;

use kvorum_keyspace::{
    Command, Context, Error, Keyspace, NullSink, Outcome, Run, Settings, Sink, Slot, Staging, format_double,
    lookup, unknown_command,
};

/// The number in an environment variable.
pub fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

/// The bulk strings in a reply.
pub fn texts(reply: &Reply) -> Vec<&[u8]> {
    match reply {
        Reply::Array(items) => items.iter().filter_map(Reply::bytes).collect(),
        Reply::Bulk(text) => vec![text],
        _ => Vec::new(),
    }
}

/// Builds a tree of the replies.
#[derive(Default)]
pub struct TreeSink {
    open: Vec<(usize, Vec<Reply>)>,
    done: Vec<Reply>,
}

impl TreeSink {
    /// The one reply that was received.
    pub fn into_reply(mut self) -> Reply {
        assert!(self.open.is_empty(), "an aggregate announced more than it got: {:?}", self.open);
        assert_eq!(self.done.len(), 1, "exactly one reply: {:?}", self.done);
        self.done.pop().unwrap()
    }

    pub fn is_empty(&self) -> bool {
        self.open.is_empty() && self.done.is_empty()
    }

    fn push(&mut self, mut reply: Reply) {
        loop {
            let Some((len, items)) = self.open.last_mut() else {
                self.done.push(reply);
                return;
            };
            items.push(reply);
            if items.len() < *len {
                return;
            }
            reply = Reply::Array(self.open.pop().unwrap().1);
        }
    }
}

impl Sink for TreeSink {
    fn simple(&mut self, text: &str) {
        self.push(Reply::Simple(text.into()));
    }
    fn error(&mut self, text: &[u8]) {
        self.push(Reply::Error(text.into()));
    }
    fn int(&mut self, value: i64) {
        self.push(Reply::Int(value));
    }
    fn bulk(&mut self, bytes: &[u8]) {
        self.push(Reply::Bulk(bytes.into()));
    }
    fn null(&mut self) {
        self.push(Reply::Null);
    }
    fn null_array(&mut self) {
        self.push(Reply::NullArray);
    }
    fn array(&mut self, len: usize) {
        if len == 0 {
            self.push(Reply::Array(Vec::new()));
        } else {
            self.open.push((len, Vec::new()));
        }
    }
    fn map(&mut self, len: usize) {
        self.array(2 * len);
    }
    fn set(&mut self, len: usize) {
        self.array(len);
    }
    fn double(&mut self, value: f64) {
        self.push(Reply::Bulk(format_double(value).into_bytes()));
    }
    fn boolean(&mut self, value: bool) {
        self.push(Reply::Int(i64::from(value)));
    }
    fn verbatim(&mut self, _: &str, text: &[u8]) {
        self.push(Reply::Bulk(text.into()));
    }
}

/// A keyspace without a server. It runs commands as a shard on one machine would.
pub struct Bare {
    pub keyspace: Keyspace,
    pub now_ms: u64,
    pub db: u16,
    pub level: u16,
}

/// The newest feature level.
pub const LEVEL: u16 = kvorum_keyspace::FEATURE_LEVEL;

pub const SETTINGS: Settings = Settings { databases: 16, hash_seed: *b"sixteen bytes ok" };

impl Bare {
    pub fn new() -> Bare {
        Bare::at_level(LEVEL)
    }

    pub fn at_level(level: u16) -> Bare {
        let mut keyspace = Keyspace::new(SETTINGS);
        keyspace.set_level(level);
        Bare { keyspace, now_ms: 1_700_000_000_000, db: 0, level }
    }

    /// Continues with a keyspace that was loaded from a snapshot of this one, as another replica would.
    pub fn reload(&mut self) {
        let dump = self.keyspace.dump();
        let read =
            |purpose| Keyspace::restore(SETTINGS, self.level, self.now_ms, purpose, &mut dump.as_slice());
        read(kvorum_keyspace::Purpose::Check).unwrap();
        let loaded = read(kvorum_keyspace::Purpose::Load).unwrap();
        assert_eq!(loaded.used_memory(), self.keyspace.used_memory());
        self.keyspace = loaded;
    }

    /// Migrates ascending slots to another shard.
    pub fn migrate(&mut self, slots: &[Slot], target: &mut Bare) {
        let mut staging = Staging::new(&mut target.keyspace, self.keyspace.limits().clone());
        let mut stage = |bytes: &[u8]| staging.stage(&mut target.keyspace, false, bytes, Context::default());
        let export = self.keyspace.export(slots);
        export.write(&mut |piece| stage(&piece.bytes).map_err(std::io::Error::other)).unwrap();
        self.keyspace.release(slots, &mut NullSink);
        staging.activate(&mut target.keyspace, slots);
    }

    pub fn run(&mut self, args: &[&[u8]]) -> Reply {
        let mut out = TreeSink::default();
        if let Err(error) = self.dispatch(args, &mut out) {
            // A failed command has written nothing.
            out = TreeSink::default();
            out.error(error.text());
        }
        out.into_reply()
    }

    pub fn dispatch(&mut self, args: &[&[u8]], out: &mut dyn Sink) -> Outcome {
        if args[0].eq_ignore_ascii_case(b"select") {
            self.db = std::str::from_utf8(args[1]).unwrap().parse().unwrap();
            out.ok();
            return Ok(());
        }
        let top = lookup(args[0]).ok_or_else(|| unknown_command(args))?;
        let row: &Command = top.resolve(args)?;
        row.check_arity(args)?;
        match row.run {
            Run::Read(f) => f(&self.keyspace.reader(self.db, self.now_ms, self.now_ms), args, out),
            Run::Write(f) => f(&mut self.keyspace.writer(self.db, self.now_ms, 0), args, out),
            Run::Server(_) | Run::Container => Err(Error::new("ERR the server runs this")),
        }
    }

    /// Runs a command line of plain words.
    pub fn line(&mut self, line: &str) -> String {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        self.run(&args).render()
    }
}
