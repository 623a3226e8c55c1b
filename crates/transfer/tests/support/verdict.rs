//! The check that the tests and the fuzzers share.

use kvorum_transfer::ReadError;

/// Whether a reader accepts a file. Panics when it refuses the file without an offset in it.
pub(crate) fn accepts(check: fn(&[u8]) -> Result<u64, ReadError>, file: &[u8]) -> bool {
    match check(file) {
        Ok(_) => return true,
        Err(ReadError::Truncated { offset }) => assert_eq!(offset, file.len() as u64),
        Err(ReadError::Malformed { offset, .. }) => assert!(offset <= file.len() as u64),
        Err(error) => panic!("{error}"),
    }
    false
}
