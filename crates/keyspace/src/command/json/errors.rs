//! Redis's error texts. Some have no error code.

use crate::Error;

pub(super) const WRONG_KEY_TYPE: Error = Error::new("Existing key has wrong Redis type");
pub(super) const NO_KEY: Error =
    Error::new("ERR could not perform this operation on a key that doesn't exist");
pub(super) const NOT_AT_ROOT: Error = Error::new("ERR new objects must be created at the root");

pub(super) const NO_PATH: Error = Error::new("ERR Path does not exist");
pub(super) const NO_ARRAY: Error = Error::new("ERR Path does not exist or not an array");
pub(super) const NO_BOOLEAN: Error = Error::new("ERR Path does not exist or not a bool");
pub(super) const NO_NUMBER: Error = Error::new("ERR Path does not exist or does not contains a number");
pub(super) const NO_OBJECT: Error = Error::new("ERR Path does not exist or not an object");
pub(super) const NO_STRING: Error = Error::new("ERR Path does not exist or not a string");
pub(super) const EXPECTED_ARRAY: Error = Error::new("WRONGTYPE wrong type of path value - expected array");
pub(super) const EXPECTED_OBJECT: Error = Error::new("WRONGTYPE wrong type of path value - expected object");
pub(super) const EXPECTED_STRING: Error = Error::new("WRONGTYPE wrong type of path value - expected string");

pub(super) const BAD_INTEGER: Error = Error::new("Couldn't parse as integer");
pub(super) const BAD_NUMBER: Error = Error::new("bad input number");
pub(super) const BAD_SUBCOMMAND: Error = Error::new("ERR unknown subcommand - try `JSON.DEBUG HELP`");
/// Kvorum's own, for an option that Redis does not document.
pub(super) const FORMAT_OPTION: Error = Error::new("ERR FORMAT argument is not supported");

impl From<kvorum_json::Error> for Error {
    #[cold]
    fn from(error: kvorum_json::Error) -> Error {
        match error {
            kvorum_json::Error::OutOfMemory => Error::OVER_SERVER_MEMORY,
            other => Error::owned(other.to_string()),
        }
    }
}
