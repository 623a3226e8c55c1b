//! Decodes a client's bytes into requests.
//!
//! Contract: the decoder takes any bytes without a panic. Malformed input gives Redis's error text and ends the
//! connection. Partial input is scanned only once: the scan remembers its position, so a large value that arrives in
//! many reads is not parsed again each time. No memory is reserved for sizes that a client merely announces.
//!
//! Redis reads lines as C strings, and checks only the CR at the end of a length. The scan does the same: a line with a
//! NUL in it never ends, and any byte may stand in place of the LF.

use super::inline;
use kvorum_keyspace::ArgVec;
use std::borrow::Cow;
use std::ops::Range;
use tokio::runtime::{Handle, RuntimeFlavor};

/// Most arguments of one request, as in Redis 7.0, whose limit is that of a C `int`. Announcing many arguments costs
/// nothing, and `client-query-buffer-limit` bounds what a client can send.
const MAX_ARGUMENTS: i64 = i32::MAX as i64;
/// Longest inline request, and longest length line.
const MAX_LINE_BYTES: usize = 64 * 1024;
/// Most arguments of a request of a client that has not authenticated.
const MAX_UNAUTHENTICATED_ARGUMENTS: i64 = 10;
/// The largest argument of a client that has not authenticated.
const MAX_UNAUTHENTICATED_BULK_BYTES: u64 = 16 * 1024;
/// Memory of an argument, in addition to its bytes, while a request is incomplete.
const ARGUMENT_BYTES: usize = 64;
/// A buffer larger than this is freed when the large request that needed it is done.
const KEEP_BYTES: usize = 256 * 1024;
/// The same for the list of a request's arguments.
const KEEP_ARGUMENTS: usize = 1024;
/// Reallocating a larger buffer would delay the thread's other tasks, such as Raft heartbeats.
const SLOW_COPY_BYTES: usize = 1 << 20;

/// A malformed request, which ends the connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProtocolError(Cow<'static, [u8]>);

impl ProtocolError {
    /// The whole error reply, including its code. It may quote the client's input, so it is not always UTF-8.
    pub fn text(&self) -> &[u8] {
        &self.0
    }
}

const INVALID_MULTIBULK_LENGTH: ProtocolError =
    ProtocolError(Cow::Borrowed(b"ERR Protocol error: invalid multibulk length"));
const INVALID_BULK_LENGTH: ProtocolError =
    ProtocolError(Cow::Borrowed(b"ERR Protocol error: invalid bulk length"));
const TOO_BIG_INLINE: ProtocolError =
    ProtocolError(Cow::Borrowed(b"ERR Protocol error: too big inline request"));
const TOO_BIG_COUNT: ProtocolError =
    ProtocolError(Cow::Borrowed(b"ERR Protocol error: too big mbulk count string"));
const TOO_BIG_LENGTH: ProtocolError =
    ProtocolError(Cow::Borrowed(b"ERR Protocol error: too big bulk count string"));
const UNAUTHENTICATED_COUNT: ProtocolError =
    ProtocolError(Cow::Borrowed(b"ERR Protocol error: unauthenticated multibulk length"));
const UNAUTHENTICATED_LENGTH: ProtocolError =
    ProtocolError(Cow::Borrowed(b"ERR Protocol error: unauthenticated bulk length"));
const UNBALANCED_QUOTES: ProtocolError =
    ProtocolError(Cow::Borrowed(b"ERR Protocol error: unbalanced quotes in request"));

/// How much a client may send.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestLimits {
    /// The largest argument.
    pub bulk_bytes: u64,
    /// Whether the client still has to authenticate; its requests must be small.
    pub unauthenticated: bool,
}

/// Finds requests in the bytes of one connection.
#[derive(Debug, Default)]
pub struct RequestDecoder {
    buffer: Vec<u8>,
    /// Where the next request begins; the bytes before it are not needed any more.
    start: usize,
    scan: Scan,
    /// The arguments scanned so far, as ranges behind `start`.
    arguments: Vec<Range<usize>>,
    /// Words of the last inline command that [`next`](RequestDecoder::next) returned.
    words: Vec<Vec<u8>>,
}

/// How far the request at `start` has been scanned.
#[derive(Clone, Copy, Debug, Default)]
struct Scan {
    /// Everything before this has been scanned. Never before `start`.
    at: usize,
    /// The part of the request that must come at `at`.
    expects: Expects,
}

#[derive(Clone, Copy, Debug, Default)]
enum Expects {
    /// A request.
    #[default]
    Request,
    /// The length of an argument, with this many arguments missing.
    Length { arguments: usize },
    /// This many bytes of an argument and a line break, with this many arguments missing after it.
    Bytes { bytes: usize, arguments: usize },
}

thread_local! {
    /// An empty buffer for the next connection of this thread that reads.
    static SPARE: std::cell::Cell<Vec<u8>> = const { std::cell::Cell::new(Vec::new()) };
}

impl RequestDecoder {
    /// The buffer for bytes from the client, with room for at least `room` more.
    pub fn buffer(&mut self, room: usize) -> &mut Vec<u8> {
        if self.buffer.capacity() == 0 {
            self.buffer = SPARE.take();
        }
        if self.start == self.buffer.len() {
            self.buffer.clear();
            if self.buffer.capacity() > KEEP_BYTES {
                self.buffer = Vec::new();
            }
            self.shift(self.start);
        } else if self.start > 0
            && self.buffer.capacity() > KEEP_BYTES
            && self.pending_bytes() < self.buffer.capacity() / 8
        {
            // Frees the memory of a large request, although another request has begun.
            self.buffer = self.buffer[self.start..].to_vec();
            self.shift(self.start);
        } else if self.buffer.capacity() - self.buffer.len() < room && self.start >= self.pending_bytes() {
            // Moves fewer bytes than were consumed, so moving costs little on average.
            self.buffer.copy_within(self.start.., 0);
            self.buffer.truncate(self.buffer.len() - self.start);
            self.shift(self.start);
        }
        if self.buffer.capacity() - self.buffer.len() < room {
            self.grow(room);
        }
        &mut self.buffer
    }

    /// Frees the memory of a large request that is decoded. Otherwise the next read does.
    #[inline]
    pub fn shrink(&mut self) {
        if self.buffer.capacity() > KEEP_BYTES {
            self.buffer(0);
        }
    }

    /// Passes the buffer on if a read has left it empty, so that an idle connection has none.
    #[inline]
    pub fn release(&mut self) {
        if self.buffer.is_empty() {
            SPARE.set(std::mem::take(&mut self.buffer));
        }
    }

    /// Doubles the buffer, but not beyond the end of a large argument that is arriving. So no memory is reserved for
    /// sizes that are merely announced, and a large value does not take twice its size.
    fn grow(&mut self, room: usize) {
        let least = self.buffer.len() + room;
        let doubled = least.max(2 * self.buffer.capacity());
        let enough = match self.scan.expects {
            Expects::Bytes { bytes, .. } if self.scan.at.saturating_add(bytes) > self.buffer.len() => {
                self.scan.at.saturating_add(bytes).saturating_add(room)
            }
            _ => doubled,
        };
        let more = doubled.min(enough).max(least) - self.buffer.len();
        let is_multi_threaded = |runtime: Handle| runtime.runtime_flavor() == RuntimeFlavor::MultiThread;
        if self.buffer.len() > SLOW_COPY_BYTES && Handle::try_current().is_ok_and(is_multi_threaded) {
            tokio::task::block_in_place(|| self.buffer.reserve_exact(more));
        } else {
            self.buffer.reserve_exact(more);
        }
    }

    fn shift(&mut self, by: usize) {
        self.start -= by;
        self.scan.at = self.scan.at.saturating_sub(by);
    }

    /// Bytes that are not decoded yet.
    #[inline]
    pub fn pending_bytes(&self) -> usize {
        self.buffer.len() - self.start
    }

    /// The same, with the announced rest of the argument that is arriving.
    #[inline]
    pub fn expected_bytes(&self) -> usize {
        match self.scan.expects {
            Expects::Bytes { bytes, .. } => {
                self.scan.at.saturating_add(bytes).max(self.buffer.len()) - self.start
            }
            _ => self.pending_bytes(),
        }
    }

    /// Memory that the undecoded requests take, including their arguments.
    #[inline]
    pub fn cost(&self) -> usize {
        let arguments = match self.scan.expects {
            Expects::Request => 0,
            _ => self.arguments.len(),
        };
        self.pending_bytes() + arguments * ARGUMENT_BYTES
    }

    /// Bytes that the buffer can hold.
    #[inline]
    pub fn capacity(&self) -> usize {
        self.buffer.capacity()
    }

    /// The next complete request, which has at least one argument; `None` if more bytes are needed. After an error, the
    /// decoder must not be used again.
    pub fn next(&mut self, limits: RequestLimits) -> Result<Option<ArgVec<'_>>, ProtocolError> {
        // Those of the request before.
        if matches!(self.scan.expects, Expects::Request) {
            self.arguments.clear();
            self.arguments.shrink_to(KEEP_ARGUMENTS);
        }
        loop {
            match self.scan.expects {
                Expects::Request => match self.buffer.get(self.scan.at) {
                    None => return Ok(None),
                    Some(b'*') => match self.scan_count(limits)? {
                        None => return Ok(None),
                        // As in Redis, `*0` and `*-1` are no requests.
                        Some(0) => self.finish(self.scan.at),
                        Some(arguments) => self.scan.expects = Expects::Length { arguments },
                    },
                    Some(_) => {
                        let Some(line) = self.scan_line()? else { return Ok(None) };
                        self.words = inline::split(&self.buffer[line]).map_err(|_| UNBALANCED_QUOTES)?;
                        if !self.words.is_empty() {
                            return Ok(Some(self.words.iter().map(Vec::as_slice).collect()));
                        }
                    }
                },
                Expects::Length { arguments } => {
                    let arguments = self.scan_short(arguments, limits);
                    if arguments == 0 {
                        return Ok(Some(self.take()));
                    }
                    self.scan.expects = Expects::Length { arguments };
                    let Some(bytes) = self.scan_length(limits)? else { return Ok(None) };
                    self.scan.expects = Expects::Bytes { bytes, arguments: arguments - 1 };
                }
                Expects::Bytes { bytes, arguments } => {
                    let end = self.scan.at.saturating_add(bytes).saturating_add(2);
                    if self.buffer.len() < end {
                        return Ok(None);
                    }
                    let begin = self.scan.at - self.start;
                    self.arguments.push(begin..begin + bytes);
                    self.scan.at = end;
                    self.scan.expects = Expects::Length { arguments };
                }
            }
        }
    }

    /// Ends the current request; the next one begins at `end`.
    fn finish(&mut self, end: usize) {
        self.start = end;
        self.scan = Scan { at: end, expects: Expects::Request };
    }

    /// The arguments of the complete request at `start`.
    fn take(&mut self) -> ArgVec<'_> {
        let (start, end) = (self.start, self.scan.at);
        self.finish(end);
        let request = &self.buffer[start..end];
        self.arguments.iter().map(|argument| &request[argument.clone()]).collect()
    }

    /// Scans the next arguments as far as they are complete and not long: the fast way for nearly all of them. Returns how many are missing.
    fn scan_short(&mut self, mut missing: usize, limits: RequestLimits) -> usize {
        while missing > 0
            && let Some((bytes, header)) = short_number(b'$', &self.buffer[self.scan.at..])
            && bytes as u64 <= limits.bulk_bytes.min(MAX_UNAUTHENTICATED_BULK_BYTES)
        {
            let begin = self.scan.at + header;
            if self.buffer.len() < begin + bytes + 2 {
                break;
            }
            self.arguments.push(begin - self.start..begin - self.start + bytes);
            self.scan.at = begin + bytes + 2;
            missing -= 1;
        }
        missing
    }

    /// Scans `*<count>` and its line break.
    fn scan_count(&mut self, limits: RequestLimits) -> Result<Option<usize>, ProtocolError> {
        if let Some((count, header)) = short_number(b'*', &self.buffer[self.scan.at..])
            && i64::try_from(count).is_ok_and(|count| count <= MAX_UNAUTHENTICATED_ARGUMENTS)
        {
            self.scan.at += header;
            return Ok(Some(count));
        }
        let Some(digits) = self.header(TOO_BIG_COUNT)? else { return Ok(None) };
        match parse_integer(&self.buffer[digits.clone()]) {
            Some(count)
                if limits.unauthenticated
                    && (MAX_UNAUTHENTICATED_ARGUMENTS + 1..=MAX_ARGUMENTS).contains(&count) =>
            {
                Err(UNAUTHENTICATED_COUNT)
            }
            Some(count) if count <= MAX_ARGUMENTS => {
                self.scan.at = digits.end + 2;
                Ok(Some(usize::try_from(count).unwrap_or(0)))
            }
            _ => Err(INVALID_MULTIBULK_LENGTH),
        }
    }

    /// Scans `$<length>` and its line break.
    fn scan_length(&mut self, limits: RequestLimits) -> Result<Option<usize>, ProtocolError> {
        let Some(digits) = self.header(TOO_BIG_LENGTH)? else { return Ok(None) };
        let kind = self.buffer[self.scan.at];
        if kind != b'$' {
            // A line break would end the error reply early.
            let got = if kind == b'\r' || kind == b'\n' { b' ' } else { kind };
            let text = [&b"ERR Protocol error: expected '$', got '"[..], &[got], b"'"].concat();
            return Err(ProtocolError(Cow::Owned(text)));
        }
        let length =
            parse_integer(&self.buffer[digits.clone()]).and_then(|length| u64::try_from(length).ok());
        match length.filter(|length| *length <= limits.bulk_bytes) {
            Some(length) if limits.unauthenticated && length > MAX_UNAUTHENTICATED_BULK_BYTES => {
                Err(UNAUTHENTICATED_LENGTH)
            }
            Some(length) => {
                self.scan.at = digits.end + 2;
                Ok(Some(usize::try_from(length).unwrap_or(usize::MAX / 2)))
            }
            None => Err(INVALID_BULK_LENGTH),
        }
    }

    /// The range of the number behind the byte at `at`, once the line is complete.
    fn header(&self, too_long: ProtocolError) -> Result<Option<Range<usize>>, ProtocolError> {
        let rest = &self.buffer[self.scan.at..];
        match find(rest, b'\r') {
            // An empty line has no type byte before its number.
            Some(0) if rest.len() > 1 => Ok(Some(self.scan.at..self.scan.at)),
            Some(cr) if rest.len() > cr + 1 => Ok(Some(self.scan.at + 1..self.scan.at + cr)),
            None if rest.len() > MAX_LINE_BYTES => Err(too_long),
            _ => Ok(None),
        }
    }

    /// Scans an inline command and its line break.
    fn scan_line(&mut self) -> Result<Option<Range<usize>>, ProtocolError> {
        let rest = &self.buffer[self.start..];
        let Some(lf) = find(rest, b'\n') else {
            return if rest.len() > MAX_LINE_BYTES { Err(TOO_BIG_INLINE) } else { Ok(None) };
        };
        let line = rest[..lf].strip_suffix(b"\r").unwrap_or(&rest[..lf]);
        let found = self.start..self.start + line.len();
        self.finish(self.start + lf + 1);
        Ok(Some(found))
    }
}

/// Where a line ends: the position of `end`, unless a NUL comes before it or the line is too long.
fn find(line: &[u8], end: u8) -> Option<usize> {
    let at = line.iter().take(MAX_LINE_BYTES + 1).position(|&byte| byte == end || byte == 0)?;
    (line[at] == end).then_some(at)
}

/// The number in a complete line of a type byte and up to five digits, and the length of the line with its break. `None` for any other line.
#[inline]
fn short_number(kind: u8, line: &[u8]) -> Option<(usize, usize)> {
    // Most numbers have one digit.
    if let [first, digit @ b'0'..=b'9', b'\r', _, ..] = *line {
        return (first == kind).then_some((usize::from(digit - b'0'), 4));
    }
    let (&first, rest) = line.split_first()?;
    let mut number = 0;
    for (n, &byte) in rest.iter().take(6).enumerate() {
        match byte {
            b'0'..=b'9' => number = number * 10 + usize::from(byte - b'0'),
            b'\r' if first == kind && rest.len() > n + 1 && n > 1 && rest[0] != b'0' => {
                return Some((number, n + 3));
            }
            _ => return None,
        }
    }
    None
}

/// Parses a signed integer in its canonical form: no plus sign, no leading zeros, no spaces.
fn parse_integer(text: &[u8]) -> Option<i64> {
    let (negative, digits) = match text {
        [b'-', digits @ ..] => (true, digits),
        digits => (false, digits),
    };
    match digits {
        [b'0'] if !negative => return Some(0),
        [b'1'..=b'9', ..] if digits.len() <= 19 => {}
        _ => return None,
    }
    // Computed as a negative number, because `i64` has one more negative number than positive ones.
    let mut value = 0i64;
    for &digit in digits {
        if !digit.is_ascii_digit() {
            return None;
        }
        value = value.checked_mul(10)?.checked_sub(i64::from(digit - b'0'))?;
    }
    if negative { Some(value) } else { value.checked_neg() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const LIMITS: RequestLimits = RequestLimits { bulk_bytes: 512 << 20, unauthenticated: false };

    #[test]
    fn only_a_part_of_a_request_keeps_a_buffer() {
        let mut decoder = RequestDecoder::default();
        for (bytes, keeps) in [("PI", true), ("NG\r\n", false)] {
            decoder.buffer(100).extend_from_slice(bytes.as_bytes());
            assert_eq!(decoder.next(LIMITS).unwrap().is_none(), keeps);
            decoder.buffer(100);
            decoder.release();
            assert_eq!(decoder.capacity() > 0, keeps);
        }
        assert!(RequestDecoder::default().buffer(1).capacity() >= 100);
    }

    /// All requests in `bytes`, decoded in pieces of `step`, and the error that ended them.
    fn decode(bytes: &[u8], step: usize) -> (Vec<Vec<Vec<u8>>>, Option<String>) {
        let mut decoder = RequestDecoder::default();
        let mut requests = Vec::new();
        for piece in bytes.chunks(step.max(1)) {
            decoder.buffer(piece.len()).extend_from_slice(piece);
            loop {
                match decoder.next(LIMITS) {
                    Ok(Some(arguments)) => {
                        requests.push(arguments.iter().map(|argument| argument.to_vec()).collect());
                    }
                    Ok(None) => break,
                    Err(error) => {
                        return (requests, Some(String::from_utf8_lossy(error.text()).into_owned()));
                    }
                }
            }
        }
        (requests, None)
    }

    fn encode(requests: &[Vec<Vec<u8>>]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for request in requests {
            bytes.extend_from_slice(format!("*{}\r\n", request.len()).as_bytes());
            for argument in request {
                bytes.extend_from_slice(format!("${}\r\n", argument.len()).as_bytes());
                bytes.extend_from_slice(argument);
                bytes.extend_from_slice(b"\r\n");
            }
        }
        bytes
    }

    /// Decodes `bytes`, which must be exactly one request.
    fn one(bytes: &[u8]) -> Vec<String> {
        let (mut requests, error) = decode(bytes, bytes.len());
        assert_eq!((requests.len(), error), (1, None), "{:?}", String::from_utf8_lossy(bytes));
        requests.remove(0).into_iter().map(|word| String::from_utf8(word).unwrap()).collect()
    }

    #[test]
    fn arrays_inline_commands_and_empty_requests() {
        assert_eq!(one(b"*2\r\n$4\r\nECHO\r\n$0\r\n\r\n"), ["ECHO", ""]);
        assert_eq!(one(b"PING\r\n"), ["PING"]);
        assert_eq!(one(b"\r\n\nPING\n"), ["PING"]);
        assert_eq!(one(b"*0\r\n*-1\r\nSET \"a b\" c\r\n"), ["SET", "a b", "c"]);
        // Redis does not check the bytes in place of the line break after an argument.
        assert_eq!(one(b"*1\r\n$4\r\nPINGxx"), ["PING"]);
    }

    #[test]
    fn malformed_requests_get_the_texts_of_redis() {
        let long = |start: &str| [start.as_bytes(), &[b'1'; MAX_LINE_BYTES + 1]].concat();
        for (bytes, text) in [
            (b"*a\r\n".to_vec(), "invalid multibulk length"),
            (b"*\r\n".to_vec(), "invalid multibulk length"),
            (b"*01\r\n".to_vec(), "invalid multibulk length"),
            (b"*+1\r\n".to_vec(), "invalid multibulk length"),
            (b"*-0\r\n".to_vec(), "invalid multibulk length"),
            (b"*1\r\n$ 4\r\n".to_vec(), "invalid bulk length"),
            (b"*1\n$4\nPING\n\r\n".to_vec(), "invalid multibulk length"),
            (b"*2147483648\r\n".to_vec(), "invalid multibulk length"),
            (b"*9223372036854775808\r\n".to_vec(), "invalid multibulk length"),
            (b"*1\r\n$-1\r\n".to_vec(), "invalid bulk length"),
            (b"*1\r\n$04\r\n".to_vec(), "invalid bulk length"),
            (b"*1\r\n$x\r\n".to_vec(), "invalid bulk length"),
            (b"*1\r\n$536870913\r\n".to_vec(), "invalid bulk length"),
            (b"*1\r\n:1\r\n".to_vec(), "expected '$', got ':'"),
            (b"*1\r\nPING\r\n".to_vec(), "expected '$', got 'P'"),
            (b"*1\r\n*1\r\n*1\r\n".to_vec(), "expected '$', got '*'"),
            (b"*1\r\n\r\nx".to_vec(), "expected '$', got ' '"),
            (b"PING \"a\r\n".to_vec(), "unbalanced quotes in request"),
            (long("x"), "too big inline request"),
            (long("*"), "too big mbulk count string"),
            (long("*1\r\n$"), "too big bulk count string"),
        ] {
            let shown = String::from_utf8_lossy(&bytes[..bytes.len().min(40)]).into_owned();
            let (requests, error) = decode(&bytes, bytes.len());
            assert!(requests.is_empty(), "{shown}");
            assert_eq!(error, Some(format!("ERR Protocol error: {text}")), "{shown}");
        }
    }

    #[test]
    fn an_unauthenticated_client_may_send_only_small_requests() {
        let of = |bytes: &[u8]| {
            let mut decoder = RequestDecoder::default();
            decoder.buffer(bytes.len()).extend_from_slice(bytes);
            let unauthenticated = decoder
                .next(RequestLimits { unauthenticated: true, ..LIMITS })
                .map(|args| args.map(|args| args.len()));
            unauthenticated.map_err(|error| String::from_utf8_lossy(error.text()).into_owned())
        };
        assert_eq!(of(b"*10\r\n$1\r\n"), Ok(None));
        assert_eq!(of(b"*1\r\n$16384\r\n"), Ok(None));
        assert_eq!(of(b"*1\r\n$1\r\nx\r\n*11\r\n"), Ok(Some(1)));
        let refused = |text: &str| Err(format!("ERR Protocol error: {text}"));
        assert_eq!(of(b"*11\r\n"), refused("unauthenticated multibulk length"));
        assert_eq!(of(b"*2147483648\r\n"), refused("invalid multibulk length"));
        assert_eq!(of(b"*1\r\n$16385\r\n"), refused("unauthenticated bulk length"));
        assert_eq!(of(b"*1\r\n$536870913\r\n"), refused("invalid bulk length"));
    }

    /// As Redis 7.0.15 answers them.
    #[test]
    fn odd_ends_of_lines_are_read_as_redis_reads_them() {
        assert_eq!(one(b"*1\rx$4\r\nPING\r\n"), ["PING"]);
        assert_eq!(one(b"*2\r\n$4\rxECHO\r\n$3\r\na\rbzz"), ["ECHO", "a\rb"]);
        assert_eq!(one(b"*-9223372036854775808\rx*1\r\n$4\r\nPING\r\n"), ["PING"]);
        assert_eq!(one(b"PING\r\rPING\r\n"), ["PING", "PING"]);
        for endless in
            [&b"*1\0\r\n$4\r\nPING\r\n"[..], b"*1\r\n$4\0\r\nPING\r\n", b"PI\0NG\r\n", b"\0PING\r\n"]
        {
            assert_eq!(decode(endless, 1), (Vec::new(), None), "{endless:?}");
        }
        let (_, error) = decode(&[b'\0'; MAX_LINE_BYTES + 1], 1000);
        assert_eq!(error.as_deref(), Some("ERR Protocol error: too big inline request"));
        let mut decoder = RequestDecoder::default();
        decoder.buffer(9).extend_from_slice(b"*1\r\n\xff4\r\n");
        let error = decoder.next(LIMITS).unwrap_err();
        assert_eq!(error.text(), b"ERR Protocol error: expected '$', got '\xff'");
    }

    #[test]
    fn requests_before_a_malformed_one_are_still_there() {
        let (requests, error) = decode(b"PING\r\n*1\r\n$4\r\nPING\r\n*x\r\nPING\r\n", 1000);
        assert_eq!(requests.len(), 2);
        assert!(error.is_some());
    }

    #[test]
    fn a_large_value_in_small_pieces_is_looked_at_once() {
        // Quadratic work on 16 MiB in pieces of 1 KiB would be 128 GiB of scanning: minutes, not milliseconds.
        let value = vec![b'\r'; 16 << 20];
        let bytes = encode(&[vec![b"SET".to_vec(), b"k".to_vec(), value.clone()]]);
        let (requests, error) = decode(&bytes, 1024);
        assert_eq!(error, None);
        assert_eq!(requests[0][2], value);
    }

    #[test]
    fn announced_sizes_reserve_nothing() {
        let mut decoder = RequestDecoder::default();
        decoder.buffer(64).extend_from_slice(b"*1048576\r\n$536870912\r\nx");
        assert_eq!(decoder.next(LIMITS), Ok(None));
        assert!(decoder.buffer(64).capacity() < 1 << 20);
    }

    #[test]
    fn a_large_value_does_not_cost_twice_its_size() {
        let value = vec![b'x'; (32 << 20) + 1000];
        let bytes = [encode(&[vec![b"SET".to_vec(), b"k".to_vec(), value]]), b"PING\r\nPI".to_vec()].concat();
        let mut decoder = RequestDecoder::default();
        let mut most = 0;
        for piece in bytes.chunks(16 * 1024) {
            decoder.buffer(16 * 1024).extend_from_slice(piece);
            most = most.max(decoder.capacity());
            while decoder.next(LIMITS).unwrap().is_some() {}
        }
        assert!(most < (33 << 20), "{most}");
        // The buffer is freed, although the next request has begun.
        decoder.buffer(1024);
        assert!(decoder.capacity() <= KEEP_BYTES, "{}", decoder.capacity());
        assert_eq!(decoder.pending_bytes(), 2);
    }

    #[test]
    fn many_small_arguments_cost_more_than_their_bytes() {
        let mut decoder = RequestDecoder::default();
        let bytes = [&b"*1000000\r\n"[..], &b"$0\r\n\r\n".repeat(1000)].concat();
        decoder.buffer(bytes.len()).extend_from_slice(&bytes);
        assert_eq!(decoder.next(LIMITS), Ok(None));
        assert_eq!(decoder.cost(), bytes.len() + 1000 * ARGUMENT_BYTES);
    }

    fn requests() -> impl Strategy<Value = Vec<Vec<Vec<u8>>>> {
        let argument = prop_oneof![
            proptest::collection::vec(any::<u8>(), 0..20),
            proptest::collection::vec(proptest::sample::select(b"\r\n$*:0\0".to_vec()), 0..20),
        ];
        proptest::collection::vec(proptest::collection::vec(argument, 1..6), 0..8)
    }

    proptest! {
        #[test]
        fn encoded_requests_come_back_however_they_are_cut(requests in requests(), step in 1usize..40) {
            let (decoded, error) = decode(&encode(&requests), step);
            prop_assert_eq!(error, None);
            prop_assert_eq!(decoded, requests);
        }

        #[test]
        fn any_bytes_are_taken_and_cutting_them_changes_nothing(
            bytes in proptest::collection::vec(
                prop_oneof![
                    proptest::sample::select(b"*$\r\n-0123456789\"'\\x:P ".to_vec()),
                    any::<u8>(),
                ],
                0..200,
            ),
            step in 1usize..50,
        ) {
            prop_assert_eq!(decode(&bytes, step), decode(&bytes, bytes.len().max(1)));
        }

        #[test]
        fn integers_have_one_spelling(value in any::<i64>()) {
            let text = value.to_string();
            prop_assert_eq!(parse_integer(text.as_bytes()), Some(value));
            let padded = format!(" {text}");
            prop_assert_eq!(parse_integer(padded.as_bytes()), None);
        }
    }
}
