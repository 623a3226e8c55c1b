//! What surrounds an RDB file or an AOF in practice: gzip compression, padding, and the mark of a diskless transfer.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use flate2::bufread::GzDecoder;

use super::input::Input;
use super::{FormatError, ReadError, rdb};

const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// Enough for every signature.
const HEAD_BYTES: u64 = 512;
/// The length of the hexadecimal mark that `redis-cli --rdb -` leaves after the snapshot.
const MARK_BYTES: usize = 40;
/// The offset, signature and name of formats that must be unpacked first.
const ARCHIVES: [(usize, &[u8], &str); 8] = [
    (0, &GZIP_MAGIC, "nested gzip"),
    (0, b"PK\x03\x04", "zip"),
    (0, b"\x28\xb5\x2f\xfd", "zstd"),
    (0, b"BZh", "bzip2"),
    (0, b"\xfd7zXZ", "xz"),
    (0, b"\x04\x22\x4d\x18", "lz4"),
    (0, b"7z\xbc\xaf", "7z"),
    (257, b"ustar", "tar"),
];
const BYTE_ORDER_MARKS: [&[u8]; 3] = [b"\xff\xfe", b"\xfe\xff", b"\xef\xbb\xbf"];

/// The decompressed content of a file. Its first `peek` is long enough to identify the format.
pub(crate) fn open<'a>(file: impl Read + 'a) -> Result<Input<impl Read + 'a>, ReadError> {
    let mut rest: Box<dyn Read + 'a> = Box::new(file);
    let mut head = read_head(&mut rest)?;
    if head.starts_with(&GZIP_MAGIC) {
        let compressed = BufReader::new(Cursor::new(head).chain(rest));
        rest = Box::new(PaddedGzip(Some(GzDecoder::new(compressed))));
        head = read_head(&mut rest)?;
    }
    if head.is_empty() {
        return Err(ReadError::Truncated { offset: 0 });
    }
    if !rdb::begins(&head) && !begins_command(&head) {
        return Err(ReadError::Malformed { offset: 0, problem: diagnose(&head) });
    }
    Ok(Input::with_checksum(Cursor::new(head).chain(rest)))
}

/// Skips the mark and the padding after a snapshot, unless commands follow it.
///
/// Redis ignores any bytes there. Here they are an error, because they may be data, such as a second snapshot.
pub(crate) fn skip_trailer<R: Read>(input: &mut Input<R>) -> Result<(), ReadError> {
    if begins_command(input.peek()?) {
        return Ok(());
    }
    let unexpected = ReadError::Malformed { offset: input.offset(), problem: FormatError::DataAfterSnapshot };
    for _ in 0..MARK_BYTES {
        if input.peek()?.first().is_some_and(u8::is_ascii_hexdigit) {
            input.skip(1)?;
        }
    }
    while !input.peek()?.is_empty() {
        if !input.take(u64::MAX)?.iter().all(|byte| matches!(byte, 0 | b'\r' | b'\n')) {
            return Err(unexpected);
        }
    }
    Ok(())
}

fn begins_command(bytes: &[u8]) -> bool {
    matches!(bytes.first(), Some(b'*' | b'#'))
}

fn read_head(file: impl Read) -> Result<Vec<u8>, ReadError> {
    let mut head = Vec::new();
    file.take(HEAD_BYTES).read_to_end(&mut head).map_err(|source| ReadError::Io { offset: 0, source })?;
    Ok(head)
}

fn diagnose(head: &[u8]) -> FormatError {
    if BYTE_ORDER_MARKS.iter().any(|mark| head.starts_with(mark)) {
        return FormatError::ConvertedToText;
    }
    for (offset, signature, name) in ARCHIVES {
        if head.get(offset..).is_some_and(|rest| rest.starts_with(signature)) {
            return FormatError::Archive(name);
        }
    }
    FormatError::UnknownFormat
}

/// Reads all members of a gzip file. Unlike `MultiGzDecoder`, it accepts zeros after a member.
struct PaddedGzip<R>(Option<GzDecoder<R>>);

impl<R: BufRead> Read for PaddedGzip<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(member) = &mut self.0 {
            let read = member.read(buffer).map_err(|error| io::Error::new(error.kind(), GzipError(error)))?;
            if read > 0 || buffer.is_empty() {
                return Ok(read);
            }
            let has_more = skip_zeros(member.get_mut())?;
            self.0 = self.0.take().filter(|_| has_more).map(|member| GzDecoder::new(member.into_inner()));
        }
        Ok(0)
    }
}

#[derive(Debug, thiserror::Error)]
#[error("cannot decompress the gzip file: {0}")]
struct GzipError(io::Error);

/// Returns whether any bytes follow the zeros.
fn skip_zeros(file: &mut impl BufRead) -> io::Result<bool> {
    loop {
        let bytes = file.fill_buf()?;
        match bytes.iter().take_while(|byte| **byte == 0).count() {
            0 => return Ok(!bytes.is_empty()),
            zeros => file.consume(zeros),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::value::Values;

    const SNAPSHOT: &[u8] = include_bytes!("../../tests/data/redis-8.8/dump.rdb");

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut compressed = Vec::new();
        flate2::read::GzEncoder::new(bytes, flate2::Compression::fast())
            .read_to_end(&mut compressed)
            .unwrap();
        compressed
    }

    fn read(parts: &[&[u8]]) -> Result<(), ReadError> {
        let mut input = open(Cursor::new(parts.concat()))?;
        let mut reader = rdb::Reader::open(&mut input, Values::Skip)?;
        while reader.next()?.is_some() {}
        skip_trailer(&mut input)
    }

    #[test]
    fn padding_marks_and_gzip_members_are_transparent() {
        read(&[SNAPSHOT, &vec![0; 200_000]]).unwrap();
        read(&[SNAPSHOT, &[b'a'; 40], b"\n", &[0; 7]]).unwrap();
        read(&[&gzip(&SNAPSHOT[..2]), &gzip(&SNAPSHOT[2..]), &[0; 9000]]).unwrap();
    }

    #[test]
    fn padding_and_gzip_hide_no_loss() {
        let compressed = gzip(SNAPSHOT);
        for len in (0..compressed.len()).rev().step_by(41) {
            assert!(read(&[&compressed[..len]]).is_err(), "{len}");
            assert!(read(&[&SNAPSHOT[..len], &[0; 512]]).is_err(), "{len}");
        }
        assert!(read(&[SNAPSHOT, &[0; 512], SNAPSHOT]).is_err());
    }

    #[test]
    fn other_formats_are_named() {
        let tar = gzip(&[&[b'x'; 257][..], b"ustar"].concat());
        for (file, cause) in [(&tar[..], "tar"), (b"\xff\xfeR\0", "PowerShell"), (b"<?xml", "not an RDB")] {
            assert!(read(&[file]).unwrap_err().to_string().contains(cause), "{cause}");
        }
    }
}
