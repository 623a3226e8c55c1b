//! Socket operations and diagnostics that tokio lacks.

use std::fmt;
use std::io;
use std::net::{SocketAddr, TcpListener};
#[cfg(unix)]
use std::os::fd::AsFd;
use std::time::Duration;

use socket2::{Domain, Socket, Type};

#[cfg(unix)]
use crate::os::native;
use crate::os::{family, features};

/// The system call with which tokio waits for sockets, as INFO names it.
#[cfg(unix)]
pub const MULTIPLEXING_API: &str = native::MULTIPLEXING_API;

/// Listens on an address that no other socket can share, and that is free again when the listener closes.
///
/// # Errors
/// When the address is in use, or may not be used.
pub fn listen(address: SocketAddr, backlog: u32) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    family::claim_address(&socket)?;
    socket.bind(&address.into())?;
    start_listening(socket, backlog)
}

/// Takes over a TCP listener that another process shares with this one. `description` is the number of an inherited
/// file descriptor; on Windows, it is the `WSAPROTOCOL_INFOW` of `WSADuplicateSocketW` in hexadecimal.
///
/// # Errors
/// When it does not describe such a listener.
pub fn take_listener(description: &str, backlog: u32) -> io::Result<TcpListener> {
    let socket = family::take_socket(description)?;
    let has_port = socket.local_addr()?.as_socket().is_some_and(|address| address.port() != 0);
    if !has_port {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "the socket has no TCP port"));
    }
    start_listening(socket, backlog)
}

/// The result is non-blocking, as tokio requires.
fn start_listening(socket: Socket, backlog: u32) -> io::Result<TcpListener> {
    // Accepted sockets inherit this option.
    socket.set_tcp_nodelay(true)?;
    socket.listen(backlog.cast_signed())?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

/// The number of a socket's file descriptor or handle.
pub fn number_of(socket: &Socket) -> i32 {
    family::socket_number(socket)
}

/// Whether a process of this process's user has connected from `from` to `to`. Can take milliseconds.
/// macOS does not tell users apart, and counts everyone as this user.
pub fn is_own_user(from: SocketAddr, to: SocketAddr) -> bool {
    family::is_own_user(from, to)
}

/// Why a port cannot be used.
#[derive(Debug)]
pub enum PortError {
    /// Another socket uses the port.
    Busy(SocketAddr, Option<PortHolder>),
    /// The system does not allow it: the port is privileged, or this machine does not have the address.
    Refused(SocketAddr, io::Error),
}

impl PortError {
    /// Explains why listening on `addr` has failed.
    pub fn new(addr: SocketAddr, error: io::Error) -> PortError {
        if error.kind() == io::ErrorKind::AddrInUse {
            PortError::Busy(addr, port_holder(addr))
        } else {
            PortError::Refused(addr, error)
        }
    }
}

impl fmt::Display for PortError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PortError::Busy(addr, Some(holder)) => {
                write!(f, "port {} is in use by {} (pid {})", addr.port(), holder.program, holder.pid)
            }
            PortError::Busy(addr, None) => write!(f, "port {} is in use by another process", addr.port()),
            PortError::Refused(addr, e) => write!(f, "cannot listen on {addr}: {e}"),
        }
    }
}

impl std::error::Error for PortError {}

/// The process that holds a port.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PortHolder {
    /// Process ID.
    pub pid: u32,
    /// Process name, as the kernel reports it.
    pub program: String,
}

/// The process that prevents listening on `addr`. Only Linux reports it, and not for other users' processes.
pub fn port_holder(addr: SocketAddr) -> Option<PortHolder> {
    features().port_holder(addr)
}

/// The ID of the user whose process on this machine has connected from `from` to `to`. Can take milliseconds.
/// Only Linux tells users apart; other systems name this process's user.
#[cfg(unix)]
pub fn caller_user(from: SocketAddr, to: SocketAddr) -> Option<u32> {
    features().caller_user(from, to)
}

/// Like [`caller_user`], for the process that listens at `addr`.
#[cfg(unix)]
pub fn listener_user(addr: SocketAddr) -> Option<u32> {
    features().listener_user(addr)
}

/// How long ago data last arrived on a TCP connection, accurate to 10 ms. Only Linux reports it.
pub fn since_last_data(socket: &Socket) -> Option<Duration> {
    family::since_last_data(socket)
}

/// How far the other end has closed a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Hangup {
    /// It sends no more, and may still receive.
    Sending,
    /// It receives no more either.
    Complete,
}

/// Whether the other end has closed a connection, even if its last bytes are still unread. Does not wait.
/// Windows does not report it.
pub fn hangup(socket: &Socket) -> Option<Hangup> {
    family::hangup(socket)
}

/// Shuts down both directions of a socket that other tasks may share.
///
/// # Errors
/// When the socket is not connected.
#[cfg(unix)]
pub fn shutdown(socket: impl AsFd) -> io::Result<()> {
    Ok(rustix::net::shutdown(socket, rustix::net::Shutdown::Both)?)
}

/// Makes glibc resolve hosts only with `/etc/hosts` and DNS. Otherwise a static binary loads the modules of
/// `/etc/nsswitch.conf`, and crashes if they were built for another glibc. Call this before threads start.
pub fn use_built_in_resolver() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    native::use_built_in_resolver();
}

/// The IPv4 routing table of this network namespace, in the text format of Linux.
///
/// # Errors
/// On other systems, or without procfs.
pub fn ipv4_routes() -> io::Result<String> {
    std::fs::read_to_string("/proc/net/route")
}
