//! Requests as bytes in which only the numbers of the keys change.

/// Digits of the number that ends a key, as redis-benchmark writes it.
const DIGITS: usize = 12;
/// The number of digits that change: keys have numbers below a million.
const CHANGING: usize = 6;
/// One more than the largest number of a key.
pub const MOST_KEYS: u32 = 1_000_000;

/// An argument of a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Arg {
    /// A fixed text.
    Text(&'static str),
    /// A key: this prefix and a number of twelve digits.
    Key(&'static str),
    /// This prefix and the number of the request's first key.
    Again(&'static str),
    /// An integer of this many digits, from 1 to 9, that follows from the number of the request's first key. The integers have another order
    /// than the numbers, and from seven digits on each number has its own.
    Integer(u32),
    /// A value: this many times the letter x.
    Value(usize),
    /// No argument: the command ends, and another one begins.
    Then,
}

/// The number that the changing digits of an argument get.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Hole {
    First,
    Next,
    /// An integer of this many digits.
    Scattered(u32),
}

/// A permutation of the numbers below [`MOST_KEYS`] in which neighbours lie far apart (Fibonacci hashing).
fn scattered(number: u32) -> u32 {
    (u64::from(number) * 618_033 % u64::from(MOST_KEYS)) as u32
}

/// A request: one command, or several that belong together.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Template {
    bytes: Vec<u8>,
    /// Where the digits that change end.
    holes: Vec<(usize, Hole)>,
    commands: usize,
    /// Sent behind each pipeline, unless it is empty.
    barrier: Vec<u8>,
}

impl Template {
    /// A request with these arguments.
    pub fn new(args: &[Arg]) -> Template {
        let mut template =
            Template { bytes: Vec::new(), holes: Vec::new(), commands: 0, barrier: Vec::new() };
        let mut of_keys = [Hole::First].into_iter().chain(std::iter::repeat(Hole::Next));
        for command in args.split(|arg| *arg == Arg::Then) {
            template.commands += 1;
            template.bytes.extend(format!("*{}\r\n", command.len()).bytes());
            for arg in command {
                let (text, hole) = match arg {
                    Arg::Text(text) => ((*text).to_owned(), None),
                    Arg::Key(prefix) => (key(prefix, 0), of_keys.next()),
                    Arg::Again(prefix) => (key(prefix, 0), Some(Hole::First)),
                    Arg::Integer(digits) => ("0".repeat(*digits as usize), Some(Hole::Scattered(*digits))),
                    Arg::Value(length) => ("x".repeat(*length), None),
                    Arg::Then => unreachable!("the commands are split there"),
                };
                template.bytes.extend(format!("${}\r\n{text}", text.len()).bytes());
                template.holes.extend(hole.map(|hole| (template.bytes.len(), hole)));
                template.bytes.extend(b"\r\n");
            }
        }
        template
    }

    /// The request in a line of words: `@text` is a [key](Arg::Key), `=text` has its number [again](Arg::Again), `%n` is an
    /// [integer](Arg::Integer) of n digits or of seven, `#n` a [value](Arg::Value) of n letters, and `;` stands between commands.
    pub fn parse(line: &'static str) -> Template {
        let arg = |word: &'static str| match word.split_at_checked(1) {
            Some(("@", prefix)) => Arg::Key(prefix),
            Some(("=", prefix)) => Arg::Again(prefix),
            Some(("%", digits)) => Arg::Integer(digits.parse().unwrap_or(7)),
            Some((";", "")) => Arg::Then,
            Some(("#", bytes)) if let Ok(bytes) = bytes.parse() => Arg::Value(bytes),
            _ => Arg::Text(word),
        };
        Template::new(&line.split(' ').map(arg).collect::<Vec<_>>())
    }

    /// `SET key value`.
    pub fn set(prefix: &'static str, value_bytes: usize) -> Template {
        Template::new(&[Arg::Text("SET"), Arg::Key(prefix), Arg::Value(value_bytes)])
    }

    /// `GET key`.
    pub fn get(prefix: &'static str) -> Template {
        Template::new(&[Arg::Text("GET"), Arg::Key(prefix)])
    }

    /// A request with exactly these bytes, without keys.
    pub fn raw(bytes: &[u8]) -> Template {
        Template { bytes: bytes.to_vec(), holes: Vec::new(), commands: 1, barrier: Vec::new() }
    }

    /// Ends each pipeline with one command, such as WAIT. The requests count as answered when it is.
    #[must_use]
    pub fn with_barrier(self, line: &'static str) -> Template {
        Template { barrier: Template::parse(line).bytes, ..self }
    }

    /// Whether a further command ends each pipeline.
    pub fn has_barrier(&self) -> bool {
        !self.barrier.is_empty()
    }

    /// Number of keys whose numbers are chosen.
    pub fn keys(&self) -> usize {
        let further = self.holes.iter().filter(|(_, hole)| *hole == Hole::Next).count();
        usize::from(!self.holes.is_empty()) + further
    }

    /// Number of commands, and so of replies.
    pub fn commands(&self) -> usize {
        self.commands
    }

    /// The request `depth` times in a row.
    pub fn repeat(&self, depth: usize) -> Pipeline {
        Pipeline {
            bytes: [self.bytes.repeat(depth), self.barrier.clone()].concat(),
            barrier_bytes: self.barrier.len(),
            holes: self.holes.clone(),
            request_bytes: self.bytes.len(),
        }
    }
}

/// The key with this number.
pub fn key(prefix: &str, number: u32) -> String {
    format!("{prefix}{number:0DIGITS$}")
}

/// Requests that are sent together.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pipeline {
    bytes: Vec<u8>,
    /// Those of one request.
    holes: Vec<(usize, Hole)>,
    request_bytes: usize,
    barrier_bytes: usize,
}

impl Pipeline {
    /// This many requests with the next numbers in their keys, and the barrier.
    pub fn fill(&mut self, requests: usize, mut number: impl FnMut() -> u32) -> &[u8] {
        let start = self.bytes.len() - self.barrier_bytes - requests * self.request_bytes;
        let bytes = &mut self.bytes[start..];
        if self.holes.is_empty() {
            return bytes;
        }
        for request in bytes.chunks_exact_mut(self.request_bytes).take(requests) {
            let first = number();
            for &(at, hole) in &self.holes {
                let (digits, number) = match hole {
                    Hole::First => (CHANGING, first),
                    Hole::Next => (CHANGING, number()),
                    Hole::Scattered(digits) => {
                        let lowest = 10u32.pow(digits - 1);
                        (digits as usize, lowest + scattered(first) % (9 * lowest))
                    }
                };
                write_digits(&mut request[at - digits..at], number);
            }
        }
        bytes
    }
}

fn write_digits(place: &mut [u8], mut number: u32) {
    for digit in place.iter_mut().rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::connection::encode;

    #[test]
    fn commands_of_one_request_share_a_number() {
        let template = Template::parse("ZADD z % @m: ; ZREM z =m: #2");
        assert_eq!((template.keys(), template.commands()), (1, 2));
        let member = key("m:", 2);
        let expected = [encode(&["ZADD", "z", "1236066", &member]), encode(&["ZREM", "z", &member, "xx"])];
        assert_eq!(template.repeat(1).fill(1, || 2), expected.concat());
    }

    #[test]
    fn numbers_are_written_where_they_belong() {
        let mut pipeline = Template::set("key:", 3).repeat(2);
        let mut numbers = [7, 999_999].into_iter();
        let expected =
            [encode(&["SET", "key:000000000007", "xxx"]), encode(&["SET", "key:000000999999", "xxx"])];
        assert_eq!(pipeline.fill(2, || numbers.next().unwrap()), expected.concat());
        // The earlier numbers are completely overwritten.
        assert_eq!(pipeline.fill(1, || 10), encode(&["SET", &key("key:", 10), "xxx"]));
    }

    #[test]
    fn several_keys_and_none() {
        let mut args = vec![Arg::Text("MSET")];
        for _ in 0..10 {
            args.extend([Arg::Key("key:"), Arg::Value(1)]);
        }
        let template = Template::new(&args);
        assert_eq!(template.keys(), 10);
        let mut number = 122_999;
        let filled = template
            .repeat(1)
            .fill(1, || {
                number += 1;
                number
            })
            .to_vec();
        let mut expected = vec!["MSET".to_owned()];
        for n in 123_000..123_010 {
            expected.extend([key("key:", n), "x".to_owned()]);
        }
        assert_eq!(filled, encode(&expected));
        assert_eq!(Template::raw(b"PING\r\n").repeat(3).fill(3, || 0), b"PING\r\nPING\r\nPING\r\n");
    }
}
