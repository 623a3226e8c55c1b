//! Expands the lines of `cases.txt`, and sends them.

use kvorum_testkit::client::connection::encode;
use kvorum_testkit::repetitions;
use kvorum_testkit::wait::{self, TIMEOUT};
use std::io::{Read, Write};
use std::net::TcpStream;

pub(crate) type Argv = Vec<Vec<u8>>;

/// The number of elements in a large value.
pub(crate) fn elements() -> usize {
    repetitions(40_000, 200_000)
}

/// The lines of a section.
pub(crate) fn section(name: &str) -> impl Iterator<Item = &'static str> {
    let (_, rest) = include_str!("cases.txt").split_once(&format!("\n[{name}]\n")).unwrap();
    rest.lines().take_while(|line| !line.starts_with('[')).filter(|line| !line.is_empty())
}

/// The arguments of a line, with `count` repetitions.
pub(crate) fn expand(line: &str, count: usize) -> Argv {
    let mut text = String::new();
    for (index, part) in line.replace("$N", &count.to_string()).split('`').enumerate() {
        if index % 2 == 0 {
            text += part;
        } else {
            let pieces: Vec<&str> = part.split('#').collect();
            (1..=count).for_each(|n| text += &pieces.join(&n.to_string()));
        }
    }
    let argument = |word: &str| match word {
        "$BLOB" => blob(),
        _ if word.contains('~') => word.replace("~~", "\n").replace('~', " ").into_bytes(),
        _ => word.into(),
    };
    text.split(' ').filter(|word| !word.is_empty()).map(argument).collect()
}

/// Text that does not compress.
fn blob() -> Vec<u8> {
    let mut random = kvorum_testkit::random::Random::new(1);
    let block: Vec<u8> = (0..12_000).map(|_| b'a' + random.below(26) as u8).collect();
    block.repeat(elements() / 200)
}

/// Does not parse replies, which would take longer than the commands.
pub(crate) struct Client(TcpStream);

impl Client {
    pub(crate) fn open(port: u16) -> Client {
        let stream =
            wait::blocking("the port is open", || TcpStream::connect(("127.0.0.1", port)).ok()).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.set_nodelay(true).unwrap();
        Client(stream)
    }

    /// The encoded reply, or its error.
    pub(crate) fn send(&mut self, request: &[u8]) -> Result<Vec<u8>, String> {
        const END: &[u8] = b"$5\r\n<end>\r\n";
        self.0.write_all(request).unwrap();
        self.0.write_all(b"ECHO <end>\r\n").unwrap();
        let mut reply = Vec::new();
        let mut chunk = vec![0; 64 << 10];
        while !reply.ends_with(END) {
            let len = self.0.read(&mut chunk).unwrap();
            assert!(len > 0, "the connection was closed");
            reply.extend_from_slice(&chunk[..len]);
        }
        reply.truncate(reply.len() - END.len());
        if reply[0] == b'-' { Err(String::from_utf8_lossy(&reply).trim().to_owned()) } else { Ok(reply) }
    }

    pub(crate) fn line(&mut self, line: &str) -> Vec<u8> {
        self.send(&encode(&expand(line, elements()))).expect(line)
    }

    /// The first bulk string of a reply, which must end with it.
    pub(crate) fn bulk(&mut self, line: &str) -> Vec<u8> {
        let reply = self.line(line);
        let header = reply.iter().position(|byte| *byte == b'$').unwrap();
        let start = header + reply[header..].iter().position(|byte| *byte == b'\n').unwrap() + 1;
        reply[start..reply.len() - 2].to_vec()
    }
}
