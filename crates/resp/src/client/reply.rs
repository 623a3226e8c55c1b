//! A decoded reply and its accessors.

use bytes::{Buf, Bytes};
use redis_protocol::resp2::decode::decode_range;
use redis_protocol::resp2::types::RangeFrame;

use super::{ClientError, ErrorReply};

/// A RESP2 value. Strings share the buffer in which they were received.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    /// A simple or bulk string.
    String(Bytes),
    /// An integer.
    Integer(i64),
    /// An array.
    Array(Vec<Reply>),
    /// A null string or null array.
    Null,
    /// An error. The clients return it only inside arrays; at the top level it becomes a [`ClientError`].
    Error(ErrorReply),
}

impl Reply {
    /// Removes the first reply from `bytes`; `None` if it is incomplete or malformed.
    ///
    /// No limits apply, so the bytes must come from this process or have been validated.
    pub fn decode_trusted(bytes: &mut Bytes) -> Option<Reply> {
        let (frame, len) = decode_range(bytes).ok()??;
        let reply = Reply::from_frame(frame, bytes);
        bytes.advance(len);
        Some(reply)
    }

    fn from_frame(frame: RangeFrame, bytes: &Bytes) -> Reply {
        match frame {
            RangeFrame::SimpleString((start, end)) | RangeFrame::BulkString((start, end)) => {
                Reply::String(bytes.slice(start..end))
            }
            RangeFrame::Error((start, end)) => Reply::Error(ErrorReply::new(&bytes[start..end])),
            RangeFrame::Integer(number) => Reply::Integer(number),
            RangeFrame::Array(frames) => {
                Reply::Array(frames.into_iter().map(|frame| Reply::from_frame(frame, bytes)).collect())
            }
            RangeFrame::Null => Reply::Null,
        }
    }

    pub(super) fn into_result(self) -> Result<Reply, ClientError> {
        match self {
            Reply::Error(error) => Err(error.into()),
            reply => Ok(reply),
        }
    }

    /// The elements of an array; empty for other types.
    pub fn elements(&self) -> &[Reply] {
        if let Reply::Array(elements) = self { elements } else { &[] }
    }

    /// An element of an array; null if it does not exist.
    pub fn element(&self, index: usize) -> &Reply {
        static NULL: Reply = Reply::Null;
        self.elements().get(index).unwrap_or(&NULL)
    }

    /// The contents of a string; empty for other types.
    pub fn bytes(&self) -> &[u8] {
        if let Reply::String(bytes) = self { bytes } else { &[] }
    }

    /// The contents of a string, with invalid UTF-8 replaced; empty for other types.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(self.bytes()).into_owned()
    }

    /// The value of an integer or a decimal string, if it fits in `T`.
    pub fn integer<T: TryFrom<i64>>(&self) -> Option<T> {
        let number = match self {
            Reply::Integer(number) => *number,
            other => std::str::from_utf8(other.bytes()).ok()?.parse().ok()?,
        };
        T::try_from(number).ok()
    }
}
