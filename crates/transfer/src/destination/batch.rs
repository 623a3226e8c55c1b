//! Encodes the commands for one shard: as a pipeline, or as the arguments of the script that runs them once.
//!
//! Words are written straight into the batch, because frames of redis-protocol would cost an allocation for each command.

use std::io;

use super::lease::FENCE;
use crate::format::payload::Payload;
use crate::format::value::{DUMP_FOOTER_BYTES, Dump};
use crate::format::{CRC, number};

const APPLY: &str = include_str!("apply.lua");
/// Most keys of one MSET.
const MSET_KEYS: usize = 500;

/// The way in which commands reach a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Delivery {
    /// As a pipeline, which is faster. A command may run twice, or after later ones.
    AtLeastOnce,
    /// Through the script that checks the shard's marker.
    ExactlyOnce,
    /// As a script for each key, under a [lease](super::lease). A command may run twice, but not after later ones.
    Leased,
}

/// Bytes to send, and the number of their replies.
pub(super) struct Request {
    pub(super) parts: Vec<Payload>,
    pub(super) replies: usize,
    /// The parts that the end of the lease must follow, as the last argument of a command.
    pub(super) fenced_parts: Vec<usize>,
    /// The part and the offset at which each command of a pipeline begins.
    starts: Vec<(usize, usize)>,
}

impl Request {
    pub(super) fn len(&self) -> u64 {
        self.parts.iter().map(Payload::len).sum()
    }

    pub(super) fn is_pipeline(&self) -> bool {
        !self.starts.is_empty()
    }

    /// The first key of the command with this index in a pipeline. A script names the key in its own error.
    pub(super) fn key_of(&self, command: usize) -> Option<Vec<u8>> {
        let (part, offset) = *self.starts.get(command)?;
        let encoded = &self.parts[part].in_memory()?[offset..];
        // The lines are the word count, the name's length, the name, and the key's length.
        let mut lines = encoded.splitn(5, |byte| *byte == b'\n').skip(3);
        let len: usize = number(lines.next()?.strip_prefix(b"$")?.trim_ascii_end())?;
        Some(lines.next()?.get(..len)?.to_vec())
    }
}

/// Commands that begin and end in database 0.
pub(super) struct Batch {
    delivery: Delivery,
    /// The bytes before `tail`. Only large values and leased commands make parts.
    parts: Vec<Payload>,
    tail: Vec<u8>,
    commands: usize,
    fenced_parts: Vec<usize>,
    starts: Vec<(usize, usize)>,
    words: usize,
    db: u32,
    /// The keys and values of an MSET that may still grow.
    pairs: Vec<u8>,
    pair_count: usize,
}

impl Batch {
    pub(super) fn new(delivery: Delivery) -> Batch {
        let (parts, tail, pairs) = (Vec::new(), Vec::new(), Vec::new());
        Batch {
            delivery,
            parts,
            tail,
            commands: 0,
            fenced_parts: Vec::new(),
            starts: Vec::new(),
            words: 0,
            db: 0,
            pairs,
            pair_count: 0,
        }
    }

    pub(super) fn len(&self) -> u64 {
        self.parts.iter().map(Payload::len).sum::<u64>() + (self.tail.len() + self.pairs.len()) as u64
    }

    pub(super) fn command(&mut self, db: u32, words: &[&[u8]]) {
        self.select(db);
        self.close_mset();
        self.begin(words.len(), words);
        self.end();
    }

    /// Adds a string to an MSET, which only a target without slots accepts.
    pub(super) fn string(&mut self, db: u32, key: &[u8], value: &[u8]) {
        self.select(db);
        put(key, &mut self.pairs);
        put(value, &mut self.pairs);
        self.pair_count += 1;
        if self.pair_count == MSET_KEYS {
            self.close_mset();
        }
    }

    /// Adds a command that has a dump between its other words.
    pub(super) fn with_dump(
        &mut self,
        db: u32,
        before: &[&[u8]],
        dump: Dump,
        after: &[&[u8]],
    ) -> io::Result<()> {
        let version = dump.version.to_le_bytes();
        let mut checksum = CRC.digest();
        let head = dump.head();
        checksum.update(&[dump.kind]);
        checksum.update(&head);
        dump.body.pass::<io::Error>(|piece| {
            checksum.update(piece);
            Ok(())
        })?;
        checksum.update(&version);
        self.select(db);
        self.close_mset();
        self.begin(before.len() + 1 + after.len(), before);
        put_head(b'$', 1 + head.len() as u64 + dump.body.len() + DUMP_FOOTER_BYTES, &mut self.tail);
        self.tail.push(dump.kind);
        self.tail.extend(head);
        match dump.body.in_memory() {
            Some(bytes) => self.tail.extend_from_slice(bytes),
            None => self.parts.extend([std::mem::take(&mut self.tail).into(), dump.body]),
        }
        for bytes in [&version[..], &checksum.finalize().to_le_bytes(), b"\r\n"] {
            self.tail.extend_from_slice(bytes);
        }
        after.iter().for_each(|word| put(word, &mut self.tail));
        self.end();
        Ok(())
    }

    /// The request of a batch for [`Delivery::AtLeastOnce`] or [`Delivery::Leased`].
    pub(super) fn into_pipeline(mut self) -> Request {
        self.close_mset();
        self.select(0);
        self.parts.push(self.tail.into());
        Request {
            parts: self.parts,
            replies: self.commands,
            fenced_parts: self.fenced_parts,
            starts: self.starts,
        }
    }

    /// The request of a batch for [`Delivery::ExactlyOnce`]. `head` has the marker and the script's first arguments.
    pub(super) fn into_script(mut self, head: &[&str]) -> Request {
        self.close_mset();
        let mut start = Vec::new();
        put_head(b'*', (3 + head.len() + self.commands + self.words) as u64, &mut start);
        ["EVAL", APPLY, "1"].iter().chain(head).for_each(|word| put(word.as_bytes(), &mut start));
        self.parts.insert(0, start.into());
        self.parts.push(self.tail.into());
        Request { parts: self.parts, replies: 1, fenced_parts: Vec::new(), starts: Vec::new() }
    }

    fn select(&mut self, db: u32) {
        if db != self.db {
            self.db = db;
            self.command(db, &[b"SELECT", itoa::Buffer::new().format(db).as_bytes()]);
        }
    }

    fn close_mset(&mut self) {
        if self.pair_count > 0 {
            let words = 1 + 2 * std::mem::take(&mut self.pair_count);
            self.begin(words, &[b"MSET"]);
            self.tail.append(&mut self.pairs);
        }
    }

    fn begin(&mut self, words: usize, first_words: &[&[u8]]) {
        self.commands += 1;
        self.words += words;
        match self.delivery {
            Delivery::AtLeastOnce => {
                self.starts.push((self.parts.len(), self.tail.len()));
                put_head(b'*', words as u64, &mut self.tail);
            }
            Delivery::ExactlyOnce => put(itoa::Buffer::new().format(words).as_bytes(), &mut self.tail),
            Delivery::Leased => {
                assert_eq!(self.db, 0, "a target with hidden shards has one database");
                let script: [&[u8]; 4] = [b"EVAL", FENCE.as_bytes(), b"1", first_words[1]];
                put_head(b'*', (script.len() + words + 1) as u64, &mut self.tail);
                for word in script {
                    put(word, &mut self.tail);
                }
            }
        }
        for word in first_words {
            put(word, &mut self.tail);
        }
    }

    fn end(&mut self) {
        if self.delivery == Delivery::Leased {
            self.fenced_parts.push(self.parts.len());
            self.parts.push(std::mem::take(&mut self.tail).into());
        }
    }
}

fn put(word: &[u8], out: &mut Vec<u8>) {
    put_head(b'$', word.len() as u64, out);
    out.extend_from_slice(word);
    out.extend_from_slice(b"\r\n");
}

fn put_head(kind: u8, len: u64, out: &mut Vec<u8>) {
    out.push(kind);
    out.extend_from_slice(itoa::Buffer::new().format(len).as_bytes());
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_stay_in_their_database_and_the_batch_ends_in_the_first() {
        let mut batch = Batch::new(Delivery::AtLeastOnce);
        batch.string(0, b"a", b"1");
        batch.string(0, b"b", b"2");
        batch.string(3, b"c", b"3");
        batch.command(3, &[b"INCR", b"c"]);
        let request = batch.into_pipeline();
        let text = String::from_utf8(request.parts[0].in_memory().unwrap().to_vec()).unwrap();
        let words: Vec<_> = text.lines().filter(|line| !line.starts_with('$')).collect();
        assert_eq!(words.join(" "), "*5 MSET a 1 b 2 *2 SELECT 3 *3 MSET c 3 *2 INCR c *2 SELECT 0");
        assert_eq!(request.replies, 5);
        assert_eq!([0, 3].map(|command| request.key_of(command).unwrap()), [b"a", b"c"]);
    }
}
