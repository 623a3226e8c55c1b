//! Replies as values: from a command to the script that called it, and from a script to its client.

use super::sources;
use crate::access::supervisor::ScriptMemory;
use crate::value::double;
use crate::{Sink, Supervisor, format_double};
use kvorum_script::{Protocol, Reply};
use kvorum_value::allocation::charge;
use std::rc::Rc;

/// A reply asks the server for memory in steps of this size.
const RESERVE_STEP_BYTES: u64 = 1 << 20;

/// Collects the one reply of a command for a script.
pub(in crate::command) struct Collector {
    pub(in crate::command) readable: Option<crate::Readable>,
    protocol: Protocol,
    /// The collections that are not complete yet, the outermost first.
    open: Vec<Open>,
    reply: Option<Reply>,
    /// Bytes that the reply may still take; `None` when it has exceeded its limit.
    room: Option<u64>,
    bytes: u64,
    /// Grants the memory of a large reply.
    pub(in crate::command) supervisor: Option<Rc<Supervisor>>,
    /// If set, the reply goes here as that of a [source](super::sources), and its strings are not collected.
    encoded: Option<Vec<u8>>,
}

#[derive(Debug)]
struct Open {
    kind: Kind,
    missing: usize,
    parts: Vec<Reply>,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Array,
    Map,
    Set,
}

/// Parts of a collection for which room is reserved at once.
const RESERVED: usize = 1024;

/// Bytes of a part of a reply beside its text, with the spare room of its list.
const PART_BYTES: usize = 2 * charge::<Reply>(32);

impl Open {
    fn close(self) -> Reply {
        match self.kind {
            Kind::Array => Reply::Array(self.parts),
            Kind::Set => Reply::Set(self.parts),
            Kind::Map => {
                let mut parts = self.parts.into_iter();
                let pairs = std::iter::from_fn(|| Some((parts.next()?, parts.next()?)));
                Reply::Map(pairs.collect())
            }
        }
    }
}

impl Collector {
    pub(in crate::command) fn new(protocol: Protocol) -> Collector {
        Collector::limited(protocol, u64::MAX)
    }

    /// A collector that keeps nothing more once the reply takes this many bytes.
    pub(in crate::command) fn limited(protocol: Protocol, bytes: u64) -> Collector {
        Collector {
            readable: None,
            protocol,
            open: Vec::new(),
            reply: None,
            room: Some(bytes),
            bytes: 0,
            supervisor: None,
            encoded: None,
        }
    }

    /// A limited collector for [`into_encoded`](Self::into_encoded).
    pub(in crate::command) fn encoding(protocol: Protocol, bytes: u64) -> Collector {
        Collector { encoded: Some(Vec::new()), ..Collector::limited(protocol, bytes) }
    }

    /// What [`sources::encode`] would make of the [reply](Self::finish).
    pub(in crate::command) fn into_encoded(self) -> Vec<u8> {
        self.encoded.filter(|_| self.reply.is_some()).unwrap_or_default()
    }

    /// Whether the reply has exceeded the limit.
    pub(in crate::command) fn is_cut(&self) -> bool {
        self.room.is_none()
    }

    /// The memory that the reply takes.
    pub(in crate::command) fn bytes(&self) -> u64 {
        self.bytes
    }

    fn admits(&mut self, bytes: usize) -> bool {
        self.room = self.room.and_then(|room| room.checked_sub(bytes as u64));
        let step = self.bytes / RESERVE_STEP_BYTES;
        self.bytes = self.bytes.saturating_add(bytes as u64);
        if self.bytes / RESERVE_STEP_BYTES > step
            && let Some(supervisor) = &self.supervisor
        {
            self.room = self.room.filter(|_| supervisor.hold(ScriptMemory::Reply, self.bytes));
        }
        self.room.is_some()
    }

    /// The reply; null if there was none.
    pub(in crate::command) fn finish(self) -> Reply {
        self.reply.unwrap_or(Reply::Null)
    }

    fn add(&mut self, mut reply: Reply) {
        if !self.admits(PART_BYTES) {
            return;
        }
        if let Some(encoded) = &mut self.encoded {
            sources::encode(&reply, encoded);
        }
        while let Some(mut open) = self.open.pop() {
            open.parts.push(reply);
            open.missing -= 1;
            if open.missing > 0 {
                self.open.push(open);
                return;
            }
            reply = open.close();
        }
        self.reply = Some(reply);
    }

    fn begin(&mut self, kind: Kind, missing: usize) {
        if !self.admits(PART_BYTES) {
            return;
        }
        let open = Open { kind, missing, parts: Vec::with_capacity(missing.min(RESERVED)) };
        match missing {
            0 => self.add(open.close()),
            _ => {
                if let (Some(encoded), Kind::Array | Kind::Set) = (&mut self.encoded, kind) {
                    sources::append_line(b'*', missing, encoded);
                }
                self.open.push(open);
            }
        }
    }
}

impl Sink for Collector {
    fn is_script(&self) -> bool {
        true
    }

    fn is_resp3(&self) -> bool {
        self.protocol == Protocol::Resp3
    }

    fn readable(&self, _: u16, _: crate::Args<'_>) -> Option<crate::Readable> {
        self.readable.clone()
    }

    fn simple(&mut self, text: &str) {
        self.add(Reply::Status(if text == "OK" { b"OK".into() } else { text.as_bytes().to_vec().into() }));
    }

    fn error(&mut self, text: &[u8]) {
        self.add(Reply::Error(text.to_vec()));
    }

    fn int(&mut self, value: i64) {
        self.add(Reply::Integer(value));
    }

    fn bulk(&mut self, bytes: &[u8]) {
        if !self.admits(bytes.len()) {
            return;
        }
        match &mut self.encoded {
            Some(encoded) => {
                sources::append_bulk(bytes, encoded);
                self.add(Reply::Null);
            }
            None => self.add(Reply::Bulk(bytes.to_vec())),
        }
    }

    fn null(&mut self) {
        self.add(Reply::Null);
    }

    fn null_array(&mut self) {
        self.add(Reply::Null);
    }

    fn array(&mut self, len: usize) {
        self.begin(Kind::Array, len);
    }

    fn map(&mut self, len: usize) {
        self.begin(Kind::Map, 2 * len);
    }

    fn set(&mut self, len: usize) {
        self.begin(Kind::Set, len);
    }

    fn pairs(&mut self, len: usize) {
        self.array(if self.is_resp3() { len } else { 2 * len });
    }

    fn pair(&mut self) {
        if self.is_resp3() {
            self.array(2);
        }
    }

    fn entries(&mut self, len: usize) {
        if self.is_resp3() { self.map(len) } else { self.array(len) }
    }

    fn entry(&mut self) {
        if !self.is_resp3() {
            self.array(2);
        }
    }

    fn double(&mut self, value: f64) {
        let reply =
            if self.is_resp3() { Reply::Double(value) } else { Reply::Bulk(format_double(value).into()) };
        self.add(reply);
    }

    fn decimal(&mut self, text: &str) {
        match text.parse() {
            Ok(value) if self.is_resp3() => self.add(Reply::Double(value)),
            _ => self.bulk(text.as_bytes()),
        }
    }

    fn boolean(&mut self, value: bool) {
        self.add(if self.is_resp3() { Reply::Boolean(value) } else { Reply::Integer(value.into()) });
    }

    fn verbatim(&mut self, format: &str, text: &[u8]) {
        match format.as_bytes().try_into() {
            Ok(format) if self.is_resp3() => self.add(Reply::Verbatim(format, text.to_vec())),
            _ => self.bulk(text),
        }
    }
}

/// Sends the result of a script.
pub(in crate::command) fn send(reply: &Reply, level: u16, out: &mut dyn Sink) {
    match reply {
        Reply::Null => out.null(),
        Reply::Integer(value) => out.int(*value),
        Reply::Bulk(bytes) => out.bulk(bytes),
        Reply::Status(text) => out.simple(&String::from_utf8_lossy(text)),
        Reply::Error(text) => out.error(text),
        Reply::Array(parts) => {
            out.array(parts.len());
            parts.iter().for_each(|part| send(part, level, out));
        }
        Reply::Set(parts) => {
            out.set(parts.len());
            parts.iter().for_each(|part| send(part, level, out));
        }
        Reply::Map(pairs) => {
            out.map(pairs.len());
            for (key, value) in pairs {
                send(key, level, out);
                send(value, level, out);
            }
        }
        Reply::Boolean(value) => out.boolean(*value),
        Reply::Double(value) => double::reply(level, *value, out),
        Reply::BigNumber(digits) => out.big_number(digits),
        Reply::Verbatim(format, text) => out.verbatim(&String::from_utf8_lossy(format), text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A map, pairs and entries.
    fn collected(protocol: Protocol) -> Reply {
        let mut collector = Collector::new(protocol);
        collector.array(3);
        collector.map(1);
        collector.bulk(b"k");
        collector.set(0);
        collector.pairs(1);
        collector.pair();
        collector.bulk(b"m");
        collector.double(0.5);
        collector.entries(1);
        collector.entry();
        collector.boolean(true);
        collector.null();
        collector.finish()
    }

    #[test]
    fn replies_have_the_shape_of_the_protocol() {
        let bulk = |text: &[u8]| Reply::Bulk(text.to_vec());
        let map = Reply::Map(vec![(bulk(b"k"), Reply::Set(Vec::new()))]);
        let resp3 = [
            map.clone(),
            Reply::Array(vec![Reply::Array(vec![bulk(b"m"), Reply::Double(0.5)])]),
            Reply::Map(vec![(Reply::Boolean(true), Reply::Null)]),
        ];
        assert_eq!(collected(Protocol::Resp3), Reply::Array(resp3.into()));
        let resp2 = [
            map,
            Reply::Array(vec![bulk(b"m"), bulk(b"0.5")]),
            Reply::Array(vec![Reply::Array(vec![Reply::Integer(1), Reply::Null])]),
        ];
        assert_eq!(collected(Protocol::Resp2), Reply::Array(resp2.into()));
    }
}
