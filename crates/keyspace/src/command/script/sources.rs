//! The calls from which a script may have taken the strings in its reply. Followers can repeat these calls, so
//! the log need not hold the strings.

use super::reply::Collector;
use crate::{Args, Command, Flags, Run, Sink, argv};
use kvorum_script::{Protocol, Reply};

/// Fewer bytes are cheaper to log than a reference to them.
const MIN_BYTES: usize = 64;

/// A call of a script whose reply every replica can compute.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ReplySource {
    /// The change sequence before the call.
    pub sequence: u64,
    /// Number of its database.
    pub db: u16,
    /// Whether the script asked for RESP3.
    pub is_resp3: bool,
    /// The packed read. Empty for a write, which is among the script's effects.
    pub packed: Vec<u8>,
    /// The strings, integers and array headers of its reply, in RESP. Other elements depend on the client's
    /// protocol once a script returns them, and are left out.
    pub encoded: Vec<u8>,
}

/// The sources of one command. The default keeps none.
#[derive(Default)]
pub(crate) struct ReplySources {
    list: Vec<ReplySource>,
    room_bytes: u64,
}

/// A call that has succeeded.
pub(super) struct SourceCall<'a> {
    pub(super) command: &'a Command,
    pub(super) args: Args<'a>,
    pub(super) db: u16,
    pub(super) sequence: u64,
    pub(super) is_resp3: bool,
    pub(super) has_written: bool,
}

impl ReplySources {
    pub(crate) fn with_room(bytes: usize) -> ReplySources {
        ReplySources { list: Vec::new(), room_bytes: bytes as u64 }
    }

    pub(crate) fn into_list(self) -> Vec<ReplySource> {
        self.list
    }

    /// Whether a reply that takes this much memory may be worth keeping.
    pub(super) fn wants(&self, bytes: u64) -> bool {
        (2 * MIN_BYTES as u64..=self.room_bytes).contains(&bytes)
    }

    /// Keeps a [wanted](Self::wants) reply, if other replicas would get the same.
    pub(super) fn add(&mut self, call: &SourceCall<'_>, reply: &Reply, bytes: u64) {
        let SourceCall { command, args, db, sequence, is_resp3, has_written } = *call;
        let mut source = ReplySource { sequence, db, is_resp3, ..ReplySource::default() };
        match command.run {
            Run::Read(_) if is_repeatable(command) => argv::pack(&mut source.packed, args.iter().copied()),
            Run::Write(_) if has_written => {}
            _ => return,
        }
        encode(reply, &mut source.encoded);
        if source.encoded.len() >= MIN_BYTES + source.packed.len() {
            self.room_bytes = self.room_bytes.saturating_sub(bytes + source.packed.len() as u64);
            self.list.push(source);
        }
    }
}

fn is_repeatable(read: &Command) -> bool {
    !read.flags.has(Flags::SEARCHES) && !read.tips.split(' ').any(|tip| tip == "nondeterministic_output")
}

/// Takes the reply of a source on a replica that repeats its call.
pub struct SourceReply(Collector);

impl SourceReply {
    /// The reply may take this much memory.
    pub fn new(is_resp3: bool, bytes: usize) -> SourceReply {
        let protocol = if is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
        SourceReply(Collector::encoding(protocol, bytes as u64))
    }

    /// The sink for the call.
    pub fn sink(&mut self) -> &mut dyn Sink {
        &mut self.0
    }

    /// The [encoded](ReplySource::encoded) reply; nothing if it was too large.
    pub fn into_encoded(self) -> Vec<u8> {
        self.0.into_encoded()
    }
}

impl std::fmt::Debug for SourceReply {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SourceReply")
    }
}

pub(super) fn encode(reply: &Reply, out: &mut Vec<u8>) {
    match reply {
        Reply::Bulk(bytes) => append_bulk(bytes, out),
        Reply::Integer(value) => append_line(b':', *value, out),
        Reply::Array(parts) | Reply::Set(parts) => {
            append_line(b'*', parts.len(), out);
            for part in parts {
                encode(part, out);
            }
        }
        Reply::Map(pairs) => {
            for (key, value) in pairs {
                encode(key, out);
                encode(value, out);
            }
        }
        _ => {}
    }
}

pub(super) fn append_bulk(bytes: &[u8], out: &mut Vec<u8>) {
    /// More than the header and the line end take.
    const FRAME_BYTES: usize = 24;
    out.reserve(bytes.len() + FRAME_BYTES);
    append_line(b'$', bytes.len(), out);
    crate::append(out, bytes);
    out.extend_from_slice(b"\r\n");
}

pub(super) fn append_line(kind: u8, number: impl itoa::Integer, out: &mut Vec<u8>) {
    out.push(kind);
    out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_encodes_a_reply_as_the_leader_does() {
        let write = |out: &mut dyn Sink| {
            out.array(9);
            out.bulk(b"text");
            out.int(-7);
            out.null();
            out.array(0);
            out.double(1.5);
            out.boolean(true);
            out.verbatim("txt", b"info");
            out.map(1);
            out.simple("OK");
            out.set(1);
            out.bulk(b"member");
            out.pairs(1);
            out.pair();
            out.bulk(b"score");
            out.decimal("2.5");
        };
        for (is_resp3, protocol) in [(false, Protocol::Resp2), (true, Protocol::Resp3)] {
            for limit in (0..5000).step_by(10) {
                let mut on_leader = Collector::limited(protocol, limit as u64);
                write(&mut on_leader);
                let mut expected = Vec::new();
                encode(&on_leader.finish(), &mut expected);
                assert!(limit < 4990 || expected.starts_with(b"*9\r\n$4\r\ntext\r\n:-7\r\n*0\r\n"));
                let mut on_follower = SourceReply::new(is_resp3, limit);
                write(on_follower.sink());
                assert_eq!(on_follower.into_encoded(), expected, "{protocol:?}, {limit}");
            }
        }
    }
}
