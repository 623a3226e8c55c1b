//! Sockets on Linux and macOS.

use std::fs::Permissions;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec};
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::net::UnixListener;

use super::check;
use crate::net::Hangup;
use crate::os::{features, native};

pub(crate) fn claim_address(socket: &Socket) -> io::Result<()> {
    // Otherwise the closed connections of an earlier listener would block the port for a minute.
    socket.set_reuse_address(true)
}

pub(crate) fn take_socket(description: &str) -> io::Result<Socket> {
    let number: i32 =
        description.parse().map_err(|_| io::Error::other("expected the number of a file descriptor"))?;
    // SAFETY: the call takes no pointers, and fails if the descriptor is not open.
    let duplicate = unsafe { libc::fcntl(number, libc::F_DUPFD_CLOEXEC, 0) };
    check(duplicate)?;
    // SAFETY: nothing else knows the new descriptor.
    Ok(unsafe { Socket::from_raw_fd(duplicate) })
}

pub(crate) fn socket_number(socket: &Socket) -> i32 {
    socket.as_raw_fd()
}

pub(crate) fn is_own_user(from: SocketAddr, to: SocketAddr) -> bool {
    features().caller_user(from, to) == Some(crate::process::user())
}

pub(crate) fn since_last_data(socket: &Socket) -> Option<Duration> {
    features().since_last_data(socket.as_fd())
}

pub(crate) fn hangup(socket: &Socket) -> Option<Hangup> {
    let mut polled = [PollFd::new(socket, PollFlags::IN | native::END_OF_INPUT)];
    rustix::event::poll(&mut polled, Some(&Timespec::default())).ok()?;
    let events = polled[0].revents();
    if events.intersects((PollFlags::ERR | PollFlags::HUP) - native::END_OF_INPUT) {
        return Some(Hangup::Complete);
    }
    events.intersects(native::END_OF_INPUT).then_some(Hangup::Sending)
}

pub(crate) fn listen_unix(path: &Path, mode: u32, backlog: u32) -> io::Result<UnixListener> {
    let is_socket = path.symlink_metadata().is_ok_and(|file| file.file_type().is_socket());
    let is_refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    if is_socket && std::os::unix::net::UnixStream::connect(path).is_err_and(is_refused) {
        std::fs::remove_file(path)?;
    }
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.bind(&SockAddr::unix(path)?)?;
    // No client can connect before the socket listens.
    std::fs::set_permissions(path, Permissions::from_mode(mode))?;
    socket.listen(backlog.cast_signed())?;
    socket.set_nonblocking(true)?;
    UnixListener::from_std(OwnedFd::from(socket).into())
}
