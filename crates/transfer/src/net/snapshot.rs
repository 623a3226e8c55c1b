//! Receives the RDB file that follows SYNC or PSYNC. It is not a string of the protocol: no line end follows it.

use std::fs::File;
use std::io::Write;

use kvorum_resp::client::ErrorReply;

use super::connection::Connection;
use crate::error::{FileError, Result, ServerError};
use crate::format::number;

/// The length of the mark around a file whose length the master does not know.
const MARK_BYTES: usize = 40;

/// Sends an option of REPLCONF. A server that does not know it gets along without it.
pub(crate) fn announce(connection: &mut Connection, name: &str, value: &str) -> Result<()> {
    match connection.call(&["REPLCONF", name, value]) {
        Err(error) if !error.is_permanent_rejection() => Err(error),
        _ => Ok(()),
    }
}

/// A snapshot that the master has taken, and begun to send.
pub(crate) struct Incoming {
    left: u64,
    mark: Option<Vec<u8>>,
}

/// Reads the line before the snapshot.
pub(crate) fn begin(connection: &mut Connection) -> Result<Incoming> {
    match &connection.client.read_line()?[..] {
        [b'-', text @ ..] => Err(ErrorReply::new(text).into()),
        [b'$', b'E', b'O', b'F', b':', mark @ ..] if mark.len() == MARK_BYTES => {
            Ok(Incoming { left: u64::MAX, mark: Some(mark.to_vec()) })
        }
        line => {
            let left = line.strip_prefix(b"$").and_then(number).ok_or(ServerError::ExpectedSnapshot)?;
            Ok(Incoming { left, mark: None })
        }
    }
}

/// Writes the snapshot to an empty file, and returns its length. `on_bytes` learns the length of each piece.
pub(crate) fn receive(
    connection: &mut Connection,
    Incoming { mut left, mark }: Incoming,
    mut file: &File,
    on_bytes: impl Fn(u64),
) -> Result<u64> {
    let (mut len, mut tail) = (0, Vec::new());
    // A master sends nothing behind the mark until the replica acknowledges the snapshot.
    while left > 0 && Some(&tail) != mark.as_ref() {
        let piece = connection.client.peek(left)?;
        file.write_all(piece).map_err(FileError::SnapshotWrite)?;
        tail.extend_from_slice(&piece[piece.len().saturating_sub(MARK_BYTES)..]);
        tail.drain(..tail.len().saturating_sub(MARK_BYTES));
        let written = piece.len();
        connection.client.advance(written);
        len += written as u64;
        left -= written as u64;
        on_bytes(written as u64);
    }
    len -= mark.map_or(0, |mark| mark.len() as u64);
    file.set_len(len).map_err(FileError::SnapshotWrite)?;
    Ok(len)
}
