//! Finds the process that holds a TCP port, and the user of a socket, in the socket tables of `/proc`.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use crate::net::PortHolder;

const TABLES: [&str; 2] = ["/proc/net/tcp", "/proc/net/tcp6"];

/// The process whose socket prevents listening on `addr`, if `/proc` shows it.
pub(super) fn holder_of(addr: SocketAddr) -> Option<PortHolder> {
    let mut sockets: Vec<Socket> = TABLES
        .into_iter()
        .flat_map(sockets_in)
        .filter(|socket| socket.inode != 0 && stands_in_the_way(socket.local, addr))
        .collect();
    // Listeners first: a connection that happens to use the port is a rare cause.
    sockets.sort_by_key(|socket| !socket.listens);
    sockets.iter().find_map(|socket| owner_of(socket.inode))
}

/// The user of the socket that is connected from `from` to `to`.
pub(super) fn caller_user(from: SocketAddr, to: SocketAddr) -> Option<u32> {
    // A closed socket has no inode, and looks like one of root.
    let is_caller =
        |socket: &Socket| socket.inode != 0 && is_same(socket.local, from) && is_same(socket.remote, to);
    // A table is read in parts, and can skip a row while other sockets come and go.
    let twice = [TABLES, TABLES].into_iter().flatten();
    twice.flat_map(sockets_in).find(is_caller).map(|socket| socket.user)
}

/// The user of the sockets that listen at `addr`, if they all have the same one.
pub(super) fn listener_user(addr: SocketAddr) -> Option<u32> {
    // Each table begins with its listeners.
    let listeners =
        TABLES.into_iter().flat_map(|table| sockets_in(table).take_while(|socket| socket.listens));
    let mut users =
        listeners.filter(|socket| stands_in_the_way(socket.local, addr)).map(|socket| socket.user);
    let first = users.next()?;
    users.all(|user| user == first).then_some(first)
}

struct Socket {
    local: SocketAddr,
    remote: SocketAddr,
    listens: bool,
    user: u32,
    inode: u64,
}

/// The sockets of a table. A kernel without IPv6 has only one.
fn sockets_in(table: &str) -> impl Iterator<Item = Socket> {
    let lines = File::open(table).into_iter().flat_map(|file| BufReader::new(file).lines());
    lines.map_while(Result::ok).filter_map(|line| parse_socket(&line))
}

/// Parses a line of `/proc/net/tcp` or `tcp6`: `sl local_address rem_address st … uid timeout inode …`.
fn parse_socket(line: &str) -> Option<Socket> {
    let mut fields = line.split_ascii_whitespace();
    let local = parse_address(fields.nth(1)?)?;
    let remote = parse_address(fields.next()?)?;
    let listens = fields.next()? == "0A";
    let user = fields.nth(3)?.parse().ok()?;
    let inode = fields.nth(1)?.parse().ok()?;
    Some(Socket { local, remote, listens, user, inode })
}

fn parse_address(field: &str) -> Option<SocketAddr> {
    let (ip, port) = field.split_once(':')?;
    let word = |at: usize| Some(u32::from_str_radix(ip.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    let ip: IpAddr = match ip.len() {
        8 => Ipv4Addr::from(word(0)?).into(),
        32 => {
            let mut bytes = [0; 16];
            for (i, chunk) in bytes.as_chunks_mut().0.iter_mut().enumerate() {
                *chunk = word(8 * i)?;
            }
            Ipv6Addr::from(bytes).into()
        }
        _ => return None,
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

fn is_same(one: SocketAddr, other: SocketAddr) -> bool {
    one.port() == other.port() && one.ip().to_canonical() == other.ip().to_canonical()
}

fn stands_in_the_way(held: SocketAddr, wanted: SocketAddr) -> bool {
    let (a, b) = (held.ip().to_canonical(), wanted.ip().to_canonical());
    held.port() == wanted.port() && (a == b || a.is_unspecified() || b.is_unspecified())
}

/// The process that has the socket with this inode open.
fn owner_of(inode: u64) -> Option<PortHolder> {
    let link = format!("socket:[{inode}]");
    for process in std::fs::read_dir("/proc").ok()?.flatten() {
        let Some(pid) = process.file_name().to_str().and_then(|name| name.parse::<u32>().ok()) else {
            continue;
        };
        let Ok(files) = std::fs::read_dir(process.path().join("fd")) else { continue };
        let holds = files.flatten().any(|file| {
            std::fs::read_link(file.path()).is_ok_and(|target| target.as_os_str() == link.as_str())
        });
        if holds {
            let program = std::fs::read_to_string(process.path().join("comm")).unwrap_or_default();
            return Some(PortHolder { pid, program: program.trim().to_owned() });
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listener_on_the_same_or_a_wildcard_address_holds_the_port() {
        for listen in ["127.0.0.1:0", "0.0.0.0:0", "[::]:0"] {
            let listener = std::net::TcpListener::bind(listen).unwrap();
            let port = listener.local_addr().unwrap().port();
            let holder = holder_of((Ipv4Addr::LOCALHOST, port).into()).unwrap();
            assert_eq!(holder.pid, std::process::id(), "{listen}");
        }
    }

    #[test]
    fn both_ends_of_a_connection_have_a_user_while_they_are_open() {
        let me = Some(crate::process::user());
        for listen in ["127.0.0.1:0", "[::]:0"] {
            let listener = std::net::TcpListener::bind(listen).unwrap();
            let address = (Ipv4Addr::LOCALHOST, listener.local_addr().unwrap().port()).into();
            let caller = std::net::TcpStream::connect(address).unwrap();
            let (accepted, from) = listener.accept().unwrap();
            let to = accepted.local_addr().unwrap();
            assert_eq!((caller_user(from, to), listener_user(address)), (me, me), "{listen}");
            drop(caller);
            assert_eq!(caller_user(from, to), None, "{listen}");
        }
    }

    #[test]
    fn lines_of_the_socket_tables_are_understood() {
        let v4 = "   1: 0100007F:1BBC 00000000:0000 0A 00000000:00000000 00:00000000 00000000  1001        0 81234 1 0 100 0 0 10 0";
        let socket = parse_socket(v4).unwrap();
        assert_eq!(
            (socket.local, socket.listens, socket.inode),
            ("127.0.0.1:7100".parse().unwrap(), true, 81234)
        );
        assert_eq!(socket.user, 1001);
        let v6 = "   0: 00000000000000000000000001000000:0016 00000000000000000000000000000000:0000 01 0:0 00:0 0 0 0 7 1";
        let socket = parse_socket(v6).unwrap();
        assert_eq!((socket.local, socket.listens, socket.inode), ("[::1]:22".parse().unwrap(), false, 7));
        assert!(parse_socket("garbage").is_none());
    }
}
