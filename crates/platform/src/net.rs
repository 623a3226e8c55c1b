//! Socket operations and diagnostics that tokio lacks.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec};

use crate::os::{features, native};

/// The system call with which tokio waits for sockets, as INFO names it.
pub const MULTIPLEXING_API: &str = native::MULTIPLEXING_API;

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
pub fn caller_user(from: SocketAddr, to: SocketAddr) -> Option<u32> {
    features().caller_user(from, to)
}

/// Like [`caller_user`], for the process that listens at `addr`.
pub fn listener_user(addr: SocketAddr) -> Option<u32> {
    features().listener_user(addr)
}

/// How long ago data last arrived on a TCP connection, accurate to 10 ms. Only Linux reports it.
pub fn since_last_data(socket: impl AsFd) -> Option<Duration> {
    features().since_last_data(socket.as_fd())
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
pub fn hangup(socket: impl AsFd) -> Option<Hangup> {
    let mut polled = [PollFd::new(&socket, PollFlags::IN | native::END_OF_INPUT)];
    rustix::event::poll(&mut polled, Some(&Timespec::default())).ok()?;
    let events = polled[0].revents();
    if events.intersects((PollFlags::ERR | PollFlags::HUP) - native::END_OF_INPUT) {
        return Some(Hangup::Complete);
    }
    events.intersects(native::END_OF_INPUT).then_some(Hangup::Sending)
}

/// Shuts down both directions of a socket that other tasks may share.
///
/// # Errors
/// When the socket is not connected.
pub fn shutdown(socket: impl AsFd) -> io::Result<()> {
    Ok(rustix::net::shutdown(socket, rustix::net::Shutdown::Both)?)
}

/// Makes glibc resolve hosts only with `/etc/hosts` and DNS. Otherwise a static binary loads the modules of
/// `/etc/nsswitch.conf`, and crashes if they were built for another glibc. Call this before threads start.
pub fn use_built_in_resolver() {
    #[cfg(target_env = "gnu")]
    native::use_built_in_resolver();
}

/// The IPv4 routing table of this network namespace, in the text format of Linux.
///
/// # Errors
/// On other systems, or without procfs.
pub fn ipv4_routes() -> io::Result<String> {
    std::fs::read_to_string("/proc/net/route")
}
