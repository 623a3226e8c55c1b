//! Sockets on Windows.

use std::io;
use std::os::windows::io::{AsRawSocket, FromRawSocket};
use std::path::Path;
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use windows_sys::Win32::Networking::WinSock::{
    FROM_PROTOCOL_INFO, INVALID_SOCKET, SO_EXCLUSIVEADDRUSE, SOL_SOCKET, WSA_FLAG_NO_HANDLE_INHERIT,
    WSA_FLAG_OVERLAPPED, WSAPROTOCOL_INFOW, WSASocketW, setsockopt,
};

use super::unsupported;
use crate::net::Hangup;
use crate::unix_socket::UnixListener;

/// `SO_REUSEADDR` would let another process take the port away, and closed connections do not block it here.
pub(crate) fn claim_address(socket: &Socket) -> io::Result<()> {
    let enabled = 1_i32.to_ne_bytes();
    let handle = socket.as_raw_socket() as usize;
    // SAFETY: the socket is open, and the system reads the four bytes of `enabled`.
    let status = unsafe { setsockopt(handle, SOL_SOCKET, SO_EXCLUSIVEADDRUSE, enabled.as_ptr(), 4) };
    if status == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

pub(crate) fn take_socket(description: &str) -> io::Result<Socket> {
    let mut bytes = [0; size_of::<WSAPROTOCOL_INFOW>()];
    hex::decode_to_slice(description, &mut bytes)
        .map_err(|_| io::Error::other("expected a WSAPROTOCOL_INFOW in hexadecimal"))?;
    // SAFETY: the struct consists of integers, for which any bytes are valid.
    let info: WSAPROTOCOL_INFOW = unsafe { std::mem::transmute(bytes) };
    // The first new socket initialises Winsock.
    drop(Socket::new(Domain::IPV4, Type::STREAM, None)?);
    let flags = WSA_FLAG_OVERLAPPED | WSA_FLAG_NO_HANDLE_INHERIT;
    // SAFETY: the pointer is valid for reads.
    let handle = unsafe {
        WSASocketW(FROM_PROTOCOL_INFO, FROM_PROTOCOL_INFO, FROM_PROTOCOL_INFO, &raw const info, 0, flags)
    };
    if handle == INVALID_SOCKET {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the socket is new and open.
    Ok(unsafe { Socket::from_raw_socket(handle as u64) })
}

pub(crate) fn socket_number(socket: &Socket) -> i32 {
    // Only the lower 32 bits of a handle are used.
    (socket.as_raw_socket() as u32).cast_signed()
}

pub(crate) fn since_last_data(_socket: &Socket) -> Option<Duration> {
    None
}

pub(crate) fn hangup(_socket: &Socket) -> Option<Hangup> {
    None
}

pub(crate) fn listen_unix(_path: &Path, _mode: u32, _backlog: u32) -> io::Result<UnixListener> {
    Err(unsupported())
}
