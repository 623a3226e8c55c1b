//! Script replies that refer to what the script has read, instead of copying it. `crates/cluster/FORMATS.md`
//! describes the record.
//!
//! The leader looks for runs of elements that its reply shares with the replies of the script's calls, its *sources*.
//! Followers repeat those calls at the same places between the script's writes, so later changes do not matter.
//! A CRC of the whole reply keeps a replica from caching another reply than the leader's.

use super::cache::REPLY_BYTES;
use crate::shard::sessions::Packable;
use kvorum_cluster::ShardMachine;
use kvorum_keyspace::Sink;
use kvorum_keyspace::argv::{put_text, put_varint, take_text, take_varint};
use kvorum_keyspace::command::sources::{ReplySource, SourceReply};
use kvorum_raft::block_in_place;
use kvorum_replica::SinkContents;
use std::ops::Range;

/// A shorter run is cheaper to log than a reference to it.
const MIN_RUN_BYTES: usize = 32;

/// A run can begin at each long string, and at every so many short ones. That bounds the size of the index.
const INDEX_STRIDE: usize = 16;

/// Up to this many indexed strings are compared one by one, which costs less than their CRCs.
const FEW_STRINGS: usize = 8;

/// Bytes that a reply has in common with a source.
struct Run {
    /// Where it is in the reply.
    place: Range<usize>,
    source: usize,
    /// Where it begins in the reply of the source.
    offset: usize,
}

/// Appends the record of a reply with references. Returns false, and appends nothing, if they save nothing.
pub(super) fn pack(reply: SinkContents<'_>, sources: &[ReplySource], out: &mut Vec<u8>) -> bool {
    if sources.is_empty() || reply.encoded.len() < MIN_RUN_BYTES {
        return false;
    }
    let mut runs = find_runs(reply.encoded, sources);
    let mut saved_bytes = vec![0; sources.len()];
    for run in &runs {
        saved_bytes[run.source] += run.place.len();
    }
    let is_used = |source: usize| saved_bytes[source] > MIN_RUN_BYTES + sources[source].packed.len();
    runs.retain(|run| is_used(run.source));
    if runs.is_empty() {
        return false;
    }
    let used: Vec<usize> = (0..sources.len()).filter(|source| is_used(*source)).collect();
    out.extend(crc32c::crc32c(reply.encoded).to_le_bytes());
    put_varint(out, used.len() as u64);
    for source in used.iter().map(|source| &sources[*source]) {
        for number in [source.sequence, source.db.into(), source.is_resp3.into()] {
            put_varint(out, number);
        }
        put_text(out, &source.packed);
    }
    let mut template = Vec::new();
    let mut copied = 0;
    for Run { place, source, offset } in runs {
        put_text(&mut template, &reply.encoded[copied..place.start]);
        for number in [used.partition_point(|other| *other < source), offset, place.len()] {
            put_varint(&mut template, number as u64);
        }
        copied = place.end;
    }
    put_text(&mut template, &reply.encoded[copied..]);
    SinkContents { encoded: &template, ..reply }.pack(out);
    true
}

fn find_runs(reply: &[u8], sources: &[ReplySource]) -> Vec<Run> {
    // The hash of a string, its source and its place.
    let mut index: Vec<(u32, usize, Range<usize>)> = Vec::new();
    for (number, source) in sources.iter().enumerate() {
        let indexed = elements(&source.encoded)
            .filter(|place| source.encoded[place.start] == b'$')
            .enumerate()
            .filter(|(n, place)| n % INDEX_STRIDE == 0 || place.len() >= MIN_RUN_BYTES);
        index.extend(indexed.map(|(_, place)| (0, number, place)));
    }
    let is_hashed = index.len() > FEW_STRINGS;
    let hash = |string: &[u8]| if is_hashed { crc32c::crc32c(string) } else { 0 };
    for (own, source, place) in &mut index {
        *own = hash(&sources[*source].encoded[place.clone()]);
    }
    index.sort_unstable_by_key(|(hash, source, place)| (*hash, *source, place.start));
    let mut runs: Vec<Run> = Vec::new();
    for place in elements(reply) {
        let element = &reply[place.clone()];
        let is_at = |source: usize, offset: usize| sources[source].encoded[offset..].starts_with(element);
        if let Some(run) = runs.last_mut()
            && run.place.end == place.start
            && is_at(run.source, run.offset + run.place.len())
        {
            run.place.end = place.end;
            continue;
        }
        runs.pop_if(|run| run.place.len() < MIN_RUN_BYTES);
        let wanted = hash(element);
        let from_first = index[index.partition_point(|(other, ..)| *other < wanted)..].iter();
        let mut candidates = from_first.take(FEW_STRINGS).take_while(|(other, ..)| *other == wanted);
        if let Some((_, source, found)) = candidates.find(|(_, source, found)| is_at(*source, found.start)) {
            runs.push(Run { place, source: *source, offset: found.start });
        }
    }
    runs.pop_if(|run| run.place.len() < MIN_RUN_BYTES);
    runs
}

/// The places of the headers, strings and other elements of encoded replies.
fn elements(encoded: &[u8]) -> impl Iterator<Item = Range<usize>> {
    let mut start = 0;
    std::iter::from_fn(move || {
        let rest = encoded.get(start..)?;
        let line = 1 + rest.iter().position(|byte| *byte == b'\n')?;
        let payload = match &rest[..line] {
            [b'$' | b'=', digits @ .., b'\r', b'\n'] => str::from_utf8(digits).ok()?.parse::<usize>().ok(),
            _ => None,
        };
        let len = payload.map_or(line, |payload| payload.saturating_add(line + 2)).min(rest.len());
        start += len;
        Some(start - len..start)
    })
}

/// A reply from the log whose script's effects are being applied.
pub(crate) struct ReferringReply {
    pub(super) checksum: u32,
    crc: u32,
    sources: Vec<ReplySource>,
    /// The number of sources that have their replies.
    repeated: usize,
    /// Takes the reply of the next source, if that is the running write.
    write_reply: Option<SourceReply>,
    room_bytes: usize,
    /// The template and the messages, [packed](SinkContents::pack).
    pub(super) record: Vec<u8>,
}

impl ReferringReply {
    pub(super) fn unpack(checksum: u32, record: &[u8]) -> Option<ReferringReply> {
        let (crc, mut rest) = record.split_first_chunk()?;
        let mut sources = Vec::new();
        for _ in 0..take_varint(&mut rest).ok()? {
            sources.push(ReplySource {
                sequence: take_varint(&mut rest).ok()?,
                db: take_varint(&mut rest).ok()?.try_into().ok()?,
                is_resp3: take_varint(&mut rest).ok()? == 1,
                packed: take_text(&mut rest)?.to_vec(),
                encoded: Vec::new(),
            });
        }
        let crc = u32::from_le_bytes(*crc);
        let record = rest.to_vec();
        Some(ReferringReply {
            checksum,
            crc,
            sources,
            repeated: 0,
            write_reply: None,
            room_bytes: REPLY_BYTES,
            record,
        })
    }

    /// Repeats the calls that the script made at this place between its writes.
    pub(crate) fn repeat_calls(&mut self, machine: &ShardMachine) {
        if let Some(reply) = self.write_reply.take() {
            self.keep(reply);
        }
        let sequence = machine.keyspace().sequence();
        while let Some(source) = self.sources.get(self.repeated).filter(|source| source.sequence <= sequence)
        {
            let mut reply = SourceReply::new(source.is_resp3, self.room_bytes);
            if source.packed.is_empty() {
                self.write_reply = Some(reply);
                return;
            }
            machine.probe((source.db, &source.packed), |work| block_in_place(work), reply.sink());
            self.keep(reply);
        }
    }

    /// The sink for the script's next write, if that is a source.
    pub(crate) fn write_sink(&mut self) -> Option<&mut dyn Sink> {
        self.write_reply.as_mut().map(SourceReply::sink)
    }

    fn keep(&mut self, reply: SourceReply) {
        let encoded = reply.into_encoded();
        self.room_bytes = self.room_bytes.saturating_sub(encoded.len());
        self.sources[self.repeated].encoded = encoded;
        self.repeated += 1;
    }

    /// Passes on the pieces of the reply. Returns `None` unless they add up to the leader's reply.
    pub(super) fn expand(&self, mut template: &[u8], mut append: impl FnMut(&[u8])) -> Option<()> {
        let mut crc = 0;
        let mut append = |piece: &[u8]| {
            crc = crc32c::crc32c_append(crc, piece);
            append(piece);
        };
        append(take_text(&mut template)?);
        while !template.is_empty() {
            let mut number = || usize::try_from(take_varint(&mut template).ok()?).ok();
            let source = &self.sources.get(number()?)?.encoded;
            append(source.get(number()?..)?.get(..number()?)?);
            append(take_text(&mut template)?);
        }
        (crc == self.crc).then_some(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::record;
    use super::*;
    use kvorum_keyspace::SplitMix64;

    fn bulks(strings: &[String]) -> Vec<u8> {
        strings.iter().flat_map(|string| format!("${}\r\n{string}\r\n", string.len()).into_bytes()).collect()
    }

    fn source(sequence: u64, strings: &[String]) -> ReplySource {
        ReplySource { sequence, encoded: bulks(strings), ..ReplySource::default() }
    }

    fn packed(encoded: &[u8], sources: &[ReplySource]) -> Option<Vec<u8>> {
        let mut record = Vec::new();
        pack(SinkContents { encoded, ..SinkContents::default() }, sources, &mut record).then_some(record)
    }

    /// The reply on a replica whose sources, by sequence, are these.
    fn expanded(record: &[u8], sources: &[ReplySource]) -> Option<Vec<u8>> {
        let mut reply = ReferringReply::unpack(0, record)?;
        for source in &mut reply.sources {
            source.encoded.clone_from(&sources.get(source.sequence as usize)?.encoded);
        }
        let template = record::unpack(&reply.record, &mut Vec::new(), &mut Vec::new())?;
        let mut encoded = Vec::new();
        reply.expand(template, |piece| encoded.extend_from_slice(piece)).map(|()| encoded)
    }

    #[test]
    fn a_whole_collection_takes_one_reference() {
        let strings: Vec<String> = (0..10_000).map(|n| n.to_string()).collect();
        let encoded = [b"*2\r\n$1\r\n0\r\n*10000\r\n", &bulks(&strings)[..]].concat();
        let sources = [source(0, &["unused".repeat(20)]), source(1, &strings)];
        let record = packed(&encoded, &sources).unwrap();
        assert!(record.len() < 50, "{} bytes", record.len());
        assert_eq!(expanded(&record, &sources), Some(encoded));
    }

    #[test]
    fn the_last_of_few_or_many_similar_strings_is_found() {
        for count in [FEW_STRINGS, 20] {
            let strings = Vec::from_iter((0..count).map(|n| format!("{0}{n:08}{0}", "x".repeat(500))));
            let sources = [source(0, &strings)];
            let encoded = bulks(&strings[count - 1..]);
            let record = packed(&encoded, &sources).unwrap();
            assert_eq!(expanded(&record, &sources), Some(encoded));
        }
    }

    #[test]
    fn a_replica_gets_the_exact_reply_or_none() {
        let mut random = SplitMix64::new(1);
        let mut below = |end: usize| random.draw() as usize % end;
        let mut referring = 0;
        for _ in 0..300 {
            let strings: Vec<String> =
                (0..60).map(|_| ["a", "$3\r\n", "\n"][below(3)].repeat(below(4) * below(12))).collect();
            let sources = [source(0, &strings[..30]), source(1, &strings[20..])];
            let mut encoded = Vec::new();
            for _ in 0..below(6) {
                let start = below(50);
                encoded.extend(bulks(&strings[start..start + below(10)]));
                encoded.extend([&b""[..], b":1\r\n", b"$-1\r\n", b"=5\r\ntxt:\n\r\n"][below(4)]);
            }
            let Some(mut record) = packed(&encoded, &sources) else { continue };
            referring += 1;
            assert_eq!(expanded(&record, &sources).as_ref(), Some(&encoded));
            let upper: Vec<String> = strings.iter().map(|string| string.replace('a', "A")).collect();
            let other = expanded(&record, &[source(0, &upper[..30]), source(1, &upper[20..])]);
            let at = below(record.len());
            record[at] = below(256) as u8;
            assert!([other, expanded(&record, &sources)].iter().flatten().all(|reply| *reply == encoded));
        }
        assert!(referring > 100, "{referring}");
    }
}
