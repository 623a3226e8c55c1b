//! Why an operation fails.

use crate::limits::{MAX_DOCUMENT_BYTES, MAX_FILTER_DEPTH, MAX_PATH_BYTES, MAX_REPLY_BYTES, MAX_WORK};
use kvorum_value::DecodeError;

/// Why an operation fails. It displays as the error reply; where Redis has the error, with Redis's text and error code, or lack of one.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    /// The text is not JSON.
    #[error("{0}")]
    Syntax(Box<str>),
    /// A text or a path is not UTF-8.
    #[error("Couldn't parse as UTF-8 string")]
    NotUtf8,
    /// The path is malformed.
    #[error("Error occurred at position {position}, expected {expected}")]
    PathSyntax {
        /// The offset in bytes.
        position: usize,
        /// What would be valid there.
        expected: &'static str,
    },
    /// A path that can have several matches cannot create a member.
    #[error("Err wrong static path")]
    IndefinitePath,
    /// The element to replace does not exist.
    #[error("ERR array index out of range")]
    NoSuchElement,
    /// The insertion point is outside the array.
    #[error("ERR index out of bounds")]
    IndexOutOfBounds,
    /// An integer result does not fit in 64 bits.
    #[error("ERR numeric overflow")]
    Overflow,
    /// A float result is infinite or NaN.
    #[error("ERR result is not a number")]
    NotFinite,
    /// The document would be nested too deeply.
    #[error("ERR recursion limit exceeded")]
    TooDeep,
    /// The document would be too large.
    #[error("ERR JSON document exceeds the limit of {} MiB", MAX_DOCUMENT_BYTES >> 20)]
    DocumentTooLarge,
    /// The reply would be too large.
    #[error("ERR JSON reply exceeds the limit of {} MiB", MAX_REPLY_BYTES >> 20)]
    ReplyTooLarge,
    /// The path is too long.
    #[error("ERR JSON path exceeds the limit of {MAX_PATH_BYTES} bytes")]
    PathTooLong,
    /// The path has too many nested filters or parentheses.
    #[error("ERR JSON path exceeds the limit of {MAX_FILTER_DEPTH} nested filters and parentheses")]
    PathTooDeep,
    /// Nested filters together descend too many levels.
    #[error("ERR JSON path exceeds the limit on evaluation depth")]
    EvaluationTooDeep,
    /// A regular expression is too long, too deeply nested, or too large when compiled.
    #[error("ERR regular expression exceeds the size limit")]
    RegexTooLarge,
    /// The command would take too long.
    #[error("ERR JSON command exceeds the work limit of {MAX_WORK} steps")]
    TooMuchWork,
    /// The command needs more memory than its budget has.
    #[error("OOM not enough memory for the JSON command")]
    OutOfMemory,
}

impl From<Error> for DecodeError {
    fn from(error: Error) -> DecodeError {
        match error {
            // Redis before 8.8 can store such documents. serde_json has no error code for them.
            Error::Syntax(text) if text.starts_with("recursion limit") => DecodeError::Limit("nesting depth"),
            Error::DocumentTooLarge => DecodeError::Limit("document size"),
            Error::OutOfMemory => DecodeError::OutOfMemory,
            _ => DecodeError::Malformed,
        }
    }
}
