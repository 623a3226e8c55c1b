//! Receives the RDB file that follows SYNC or PSYNC. It is not a string of the protocol: no line end follows it.

use std::fs::File;
use std::io::Write;

use anyhow::{Context, Result, bail};

use super::connection::{Connection, broken};
use super::failure::{Fatal, Refusal, is_refusal};
use crate::format::number;

/// The length of the mark around a file whose length the master does not know.
const MARK_BYTES: usize = 40;

/// Sends an option of REPLCONF. A server that does not know it gets along without it.
pub(crate) fn announce(connection: &mut Connection, name: &str, value: &str) -> Result<()> {
    match connection.ask(&["REPLCONF", name, value]) {
        Err(error) if !is_refusal(&error) => Err(error),
        _ => Ok(()),
    }
}

/// Writes the snapshot to an empty file, and returns its length. `on_bytes` learns the length of each piece.
pub(crate) fn receive(connection: &mut Connection, mut file: &File, on_bytes: impl Fn(u64)) -> Result<u64> {
    let (mut left, mark) = match connection.read_line()? {
        [b'-', text @ ..] => bail!(Refusal(String::from_utf8_lossy(text).into_owned())),
        [b'$', b'E', b'O', b'F', b':', mark @ ..] if mark.len() == MARK_BYTES => {
            (u64::MAX, Some(mark.to_vec()))
        }
        line => (line.strip_prefix(b"$").and_then(number).context("the answer is no snapshot")?, None),
    };
    let unwritten = |error| Fatal(format!("writing a snapshot to the disk: {error}"));
    let (mut len, mut tail) = (0, Vec::new());
    // A master sends nothing behind the mark until the replica acknowledges the snapshot.
    while left > 0 && Some(&tail) != mark.as_ref() {
        let piece = connection.input.take(left).map_err(broken)?;
        file.write_all(piece).map_err(unwritten)?;
        tail.extend_from_slice(&piece[piece.len().saturating_sub(MARK_BYTES)..]);
        tail.drain(..tail.len().saturating_sub(MARK_BYTES));
        (len, left) = (len + piece.len() as u64, left - piece.len() as u64);
        on_bytes(piece.len() as u64);
    }
    len -= mark.map_or(0, |mark| mark.len() as u64);
    file.set_len(len).map_err(unwritten)?;
    Ok(len)
}
