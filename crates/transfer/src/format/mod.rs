//! The files of Redis and Valkey: RDB, AOF, and the manifest of an AOF directory.
//!
//! Contract: any bytes give records or an error with an offset. Memory follows the bytes that have arrived, never a length that they announce.
//! Left out: the insides of packed collections. The checksum covers them, and the importer decodes each value as RESTORE does.

pub(crate) mod aof;
pub(crate) mod container;
mod error;
pub(crate) mod input;
pub(crate) mod manifest;
pub(crate) mod payload;
pub(crate) mod rdb;
pub(crate) mod value;

pub use error::{FormatError, ReadError};
use input::Input;
pub(crate) use kvorum_keyspace::{RDB_CRC as CRC, RdbChecksum as Checksum};

/// Reads an RDB file as an import does, and returns the number of its keys and libraries.
///
/// # Errors
/// When the file is truncated or damaged.
pub fn check_rdb(file: &[u8]) -> Result<u64, ReadError> {
    let mut input = Input::with_checksum(file);
    let mut reader = rdb::Reader::open(&mut input, value::Values::Keep)?;
    let mut records = 0;
    while reader.next()?.is_some() {
        records += 1;
    }
    Ok(records)
}

/// Reads an AOF file without a preamble as an import does, and returns the number of its commands, without SELECT, MULTI and EXEC.
///
/// # Errors
/// When the file is truncated or damaged.
pub fn check_aof(file: &[u8]) -> Result<u64, ReadError> {
    let mut input = Input::new(file);
    let (mut db, mut commands) = (0, 0);
    while let Some(unit) = aof::read_unit(&mut input, &mut db)? {
        commands += unit.len() as u64;
    }
    Ok(commands)
}

/// The number in decimal digits.
pub(crate) fn number<T: std::str::FromStr>(digits: &[u8]) -> Option<T> {
    std::str::from_utf8(digits).ok()?.parse().ok()
}
