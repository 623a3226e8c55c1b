//! Finds the user of a local connection: the TCP table names its process, and the process's token names the user.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::windows::io::{AsRawHandle, FromRawHandle, OwnedHandle};

use windows_sys::Win32::Foundation::{ERROR_INSUFFICIENT_BUFFER, NO_ERROR};
use windows_sys::Win32::NetworkManagement::IpHelper::{
    GetExtendedTcpTable, MIB_TCP6ROW_OWNER_PID, MIB_TCPROW_OWNER_PID, TCP_TABLE_OWNER_PID_CONNECTIONS,
};
use windows_sys::Win32::Networking::WinSock::{ADDRESS_FAMILY, AF_INET, AF_INET6};
use windows_sys::Win32::Security::{GetLengthSid, GetTokenInformation, TOKEN_QUERY, TOKEN_USER, TokenUser};
use windows_sys::Win32::System::Threading::{
    OpenProcess, OpenProcessToken, PROCESS_QUERY_LIMITED_INFORMATION,
};

use super::check;

pub(crate) fn is_own_user(from: SocketAddr, to: SocketAddr) -> bool {
    let caller = process_of(from, to).and_then(user_of);
    caller.is_some() && caller == user_of(std::process::id())
}

/// The process whose socket is connected from `from` to `to`. An IPv6 socket can be connected to an IPv4 address.
fn process_of(from: SocketAddr, to: SocketAddr) -> Option<u32> {
    let is_at = |wanted: SocketAddr, ip: IpAddr, port: u32| {
        u16::from_be(port as u16) == wanted.port() && ip.to_canonical() == wanted.ip().to_canonical()
    };
    for row in table::<MIB_TCPROW_OWNER_PID>(AF_INET) {
        let ip = |word: u32| Ipv4Addr::from(word.to_ne_bytes()).into();
        if is_at(from, ip(row.dwLocalAddr), row.dwLocalPort)
            && is_at(to, ip(row.dwRemoteAddr), row.dwRemotePort)
        {
            return Some(row.dwOwningPid);
        }
    }
    for row in table::<MIB_TCP6ROW_OWNER_PID>(AF_INET6) {
        let ip = |bytes: [u8; 16]| Ipv6Addr::from(bytes).into();
        if is_at(from, ip(row.ucLocalAddr), row.dwLocalPort)
            && is_at(to, ip(row.ucRemoteAddr), row.dwRemotePort)
        {
            return Some(row.dwOwningPid);
        }
    }
    None
}

/// The connections of an address family, whose rows must have the type `Row`; none if the system does not tell.
fn table<Row: Copy>(family: ADDRESS_FAMILY) -> Vec<Row> {
    let mut bytes = 16 << 10;
    loop {
        let mut words = vec![0_u32; (bytes as usize).div_ceil(4)];
        let buffer = words.as_mut_ptr().cast();
        // SAFETY: the system writes at most `bytes` bytes, or else only the size that it needs.
        let status = unsafe {
            GetExtendedTcpTable(buffer, &raw mut bytes, 0, family.into(), TCP_TABLE_OWNER_PID_CONNECTIONS, 0)
        };
        match status {
            // Further connections may open before the next call.
            ERROR_INSUFFICIENT_BUFFER => bytes += 4 << 10,
            // SAFETY: the first word counts the rows that follow it, which are aligned like words.
            NO_ERROR => {
                return unsafe { std::slice::from_raw_parts(words[1..].as_ptr().cast(), words[0] as usize) }
                    .to_vec();
            }
            _ => return Vec::new(),
        }
    }
}

/// The security identifier of the user who runs a process, if this process may see it.
fn user_of(pid: u32) -> Option<Vec<u8>> {
    // SAFETY: the call takes no pointers.
    let process = unsafe { OpenProcess(PROCESS_QUERY_LIMITED_INFORMATION, 0, pid) };
    if process.is_null() {
        return None;
    }
    // SAFETY: the handle is new and open.
    let process = unsafe { OwnedHandle::from_raw_handle(process) };
    let mut token = std::ptr::null_mut();
    // SAFETY: the handle is open, and the pointer is valid for writes.
    check(unsafe { OpenProcessToken(process.as_raw_handle(), TOKEN_QUERY, &raw mut token) }).ok()?;
    // SAFETY: the handle is new and open.
    let token = unsafe { OwnedHandle::from_raw_handle(token) };
    // The identifier, of at most 68 bytes, is written behind the first struct.
    let mut buffer = [TOKEN_USER::default(); 8];
    let mut bytes = size_of_val(&buffer) as u32;
    // SAFETY: the system writes at most `bytes` bytes.
    let status = unsafe {
        GetTokenInformation(
            token.as_raw_handle(),
            TokenUser,
            buffer.as_mut_ptr().cast(),
            bytes,
            &raw mut bytes,
        )
    };
    check(status).ok()?;
    let identifier = buffer[0].User.Sid;
    // SAFETY: it points to a valid identifier in `buffer`.
    Some(
        unsafe { std::slice::from_raw_parts(identifier.cast::<u8>(), GetLengthSid(identifier) as usize) }
            .to_vec(),
    )
}
