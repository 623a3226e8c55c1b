//! The bounded, incremental reply decoder. It performs no I/O.
//!
//! redis-protocol recurses into nested arrays and starts over when its input is incomplete. A reply is
//! therefore checked against the limits as it arrives, and passed to the library only once it is complete.

use std::ops::Range;
use std::str::FromStr;

use bytes::{Buf, Bytes, BytesMut};

use super::{ClientLimits, DecodeError, ErrorReply, Reply};

/// Maximum nesting depth of arrays in a reply.
pub const MAX_REPLY_DEPTH: usize = 32;

const CRLF: &[u8] = b"\r\n";

/// The first line of a reply or array element, for callers that stream a reply instead of buffering it.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum ReplyHeader {
    /// A bulk string of this length follows, terminated by CRLF.
    Bulk(u64),
    /// This many elements follow.
    Array(u64),
    /// A simple string, such as `OK`.
    Simple,
    /// An integer.
    Integer(i64),
    /// A null string or null array.
    Null,
    /// An error.
    Error(ErrorReply),
}

impl ReplyHeader {
    fn parse(line: &[u8]) -> Result<ReplyHeader, DecodeError> {
        match line {
            [b'+', ..] => Ok(ReplyHeader::Simple),
            [b'-', message @ ..] => Ok(ReplyHeader::Error(ErrorReply::new(message))),
            b"$-1" | b"*-1" => Ok(ReplyHeader::Null),
            [b':', digits @ ..] => parse_number(digits).map(ReplyHeader::Integer),
            [b'$', digits @ ..] => parse_number(digits).map(ReplyHeader::Bulk),
            [b'*', digits @ ..] => parse_number(digits).map(ReplyHeader::Array),
            _ => Err(DecodeError::Malformed),
        }
    }
}

fn parse_number<T: FromStr>(digits: &[u8]) -> Result<T, DecodeError> {
    std::str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok()).ok_or(DecodeError::Malformed)
}

/// A decoded item, or `None` if more input is needed. After `None`, the same method must be called again.
pub(super) type Decoded<T> = Result<Option<T>, DecodeError>;

pub(super) struct ReplyDecoder {
    /// Received bytes that have not been consumed.
    pub(super) input: BytesMut,
    limits: ClientLimits,
    scan: Scan,
}

/// Progress through the reply at the start of the input.
#[derive(Default)]
struct Scan {
    /// Where the next line starts. Lies beyond the input while a bulk string is arriving.
    offset: usize,
    /// The search for the end of that line resumes here.
    searched: usize,
    /// Total number of array elements announced so far.
    elements: usize,
    /// For each open array, the number of elements whose header has not been scanned.
    remaining: Vec<usize>,
}

impl ReplyDecoder {
    pub(super) fn new(limits: ClientLimits) -> ReplyDecoder {
        ReplyDecoder { input: BytesMut::new(), limits, scan: Scan::default() }
    }

    /// Consumes a complete reply.
    pub(super) fn reply(&mut self) -> Decoded<Reply> {
        loop {
            if self.scan.offset > 0 {
                let Some(scanned) = self.input.get(..self.scan.offset) else { return Ok(None) };
                if !scanned.ends_with(CRLF) {
                    return Err(DecodeError::Malformed);
                }
                if self.scan.remaining.is_empty() {
                    let reply = Reply::decode_trusted(&mut self.take_scanned());
                    return reply.map(Some).ok_or(DecodeError::Malformed);
                }
            }
            let Some(line) = self.scan_line()? else { return Ok(None) };
            self.scan.record(&ReplyHeader::parse(&self.input[line])?, self.limits.reply_bytes)?;
        }
    }

    /// Consumes the first line of a reply or array element.
    pub(super) fn header(&mut self) -> Decoded<ReplyHeader> {
        self.line()?.map(|line| ReplyHeader::parse(&line)).transpose()
    }

    /// Consumes a line, and returns it without its CRLF.
    pub(super) fn line(&mut self) -> Decoded<Bytes> {
        Ok(self.scan_line()?.map(|line| self.take_scanned().slice(line)))
    }

    /// Consumes the CRLF after the contents of a bulk string.
    pub(super) fn bulk_end(&mut self) -> Decoded<()> {
        match self.input.get(..CRLF.len()) {
            None => Ok(None),
            Some(CRLF) => {
                self.input.advance(CRLF.len());
                Ok(Some(()))
            }
            Some(_) => Err(DecodeError::Malformed),
        }
    }

    fn scan_line(&mut self) -> Decoded<Range<usize>> {
        let start = self.scan.offset;
        // A master sends bare line feeds as keepalives while it prepares a snapshot.
        while start == 0 && self.input.starts_with(b"\n") {
            self.input.advance(1);
        }
        let limit = start.saturating_add(self.limits.line_bytes);
        let from = start.max(self.scan.searched);
        let to = limit.min(self.input.len());
        let Some(found) = self.input[from..to].iter().position(|byte| *byte == b'\n') else {
            self.scan.searched = to;
            return if to == limit {
                Err(DecodeError::LineTooLong(self.limits.line_bytes))
            } else {
                Ok(None)
            };
        };
        let end = from + found + 1;
        if !self.input[start..end].ends_with(CRLF) {
            return Err(DecodeError::Malformed);
        }
        self.scan.offset = end;
        Ok(Some(start..end - CRLF.len()))
    }

    fn take_scanned(&mut self) -> Bytes {
        let scan = std::mem::take(&mut self.scan);
        self.input.split_to(scan.offset).freeze()
    }
}

impl Scan {
    /// Accounts for what a header announces, so that an oversized reply fails before it is received.
    fn record(&mut self, header: &ReplyHeader, max_bytes: usize) -> Result<(), DecodeError> {
        if let Some(remaining) = self.remaining.last_mut() {
            *remaining -= 1;
        }
        let clamp = |len: u64| usize::try_from(len).unwrap_or(usize::MAX);
        match *header {
            ReplyHeader::Bulk(len) => self.offset = (self.offset + CRLF.len()).saturating_add(clamp(len)),
            ReplyHeader::Array(len) => {
                self.elements = self.elements.saturating_add(clamp(len));
                self.remaining.push(clamp(len));
            }
            _ => {}
        }
        let depth = self.remaining.len();
        while self.remaining.last() == Some(&0) {
            self.remaining.pop();
        }
        if depth > MAX_REPLY_DEPTH {
            return Err(DecodeError::TooDeep);
        }
        if self.elements.saturating_mul(size_of::<Reply>()).saturating_add(self.offset) > max_bytes {
            return Err(DecodeError::TooLarge(max_bytes));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoder() -> ReplyDecoder {
        ReplyDecoder::new(ClientLimits { reply_bytes: 4096, line_bytes: 32, io_timeout: None })
    }

    /// Decodes all replies, and checks that the result does not depend on how the input is chunked.
    fn decode(input: &[u8]) -> Result<Vec<Reply>, DecodeError> {
        let in_chunks = |size: usize| {
            let mut decoder = decoder();
            let mut replies = Vec::new();
            for chunk in input.chunks(size) {
                decoder.input.extend_from_slice(chunk);
                while let Some(reply) = decoder.reply()? {
                    replies.push(reply);
                }
            }
            Ok(replies)
        };
        let whole = in_chunks(usize::MAX);
        for size in [1, 2, 7] {
            assert_eq!(in_chunks(size), whole, "{} in chunks of {size}", input.escape_ascii());
        }
        whole
    }

    const ALL_TYPES: &[u8] =
        b"\n\n+OK\r\n*3\r\n$4\r\na\r\nb\r\n*1\r\n:-7\r\n*0\r\n$0\r\n\r\n$-1\r\n*-1\r\n-ERR \xff\r\n";

    #[test]
    fn decodes_every_type_and_skips_keepalives() {
        let string = |text: &'static str| Reply::String(text.into());
        let nested = vec![string("a\r\nb"), Reply::Array(vec![Reply::Integer(-7)]), Reply::Array(vec![])];
        let error = Reply::Error(ErrorReply::new(b"ERR \xff"));
        assert_eq!(
            decode(ALL_TYPES).unwrap(),
            [string("OK"), Reply::Array(nested), string(""), Reply::Null, Reply::Null, error]
        );
    }

    #[test]
    fn rejects_malformed_replies() {
        for input in ["HTTP/1.1 200\r\n", "$x\r\n", "$-2\r\n", "$1\r\nabc\r\n", "+OK\n", "\r\n", "*1\r\n\n"] {
            assert_eq!(decode(input.as_bytes()), Err(DecodeError::Malformed), "{input:?}");
        }
    }

    #[test]
    fn corrupt_input_never_panics() {
        for offset in 0..ALL_TYPES.len() {
            for byte in *b"\r\n$*:+-09\xff" {
                let mut input = ALL_TYPES.to_vec();
                input[offset] = byte;
                _ = decode(&input);
            }
        }
    }

    #[test]
    fn rejects_oversized_replies_from_their_header() {
        assert_eq!(decode(b"$4087\r\n"), Ok(vec![]));
        for input in ["$4088\r\n", "*1000\r\n", "$18446744073709551615\r\n", "*18446744073709551615\r\n"] {
            assert_eq!(decode(input.as_bytes()), Err(DecodeError::TooLarge(4096)), "{input:?}");
        }
    }

    #[test]
    fn limits_depth_and_line_length() {
        let nested = |depth| decode(("*1\r\n".repeat(depth) + ":1\r\n").as_bytes());
        assert_eq!(nested(MAX_REPLY_DEPTH).unwrap().len(), 1);
        assert_eq!(nested(MAX_REPLY_DEPTH + 1), Err(DecodeError::TooDeep));
        assert_eq!(nested(10_000), Err(DecodeError::TooDeep));
        let line = |len| decode(("+".repeat(len) + "\r\n").as_bytes());
        assert_eq!(line(30).unwrap().len(), 1);
        assert_eq!(line(31), Err(DecodeError::LineTooLong(32)));
    }

    #[test]
    fn does_not_rescan_an_incomplete_reply() {
        let mut decoder = decoder();
        decoder.input.extend_from_slice(b"*3\r\n:1\r\n");
        assert_eq!(decoder.reply(), Ok(None));
        // A second scan would fail on this byte.
        decoder.input[0] = b'?';
        decoder.input.extend_from_slice(b":2\r\n");
        assert_eq!(decoder.reply(), Ok(None));
    }
}
