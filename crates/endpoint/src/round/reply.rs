//! The encoded reply to a command or to one of its parts, and the ways to combine several of them.

use crate::wire::metered;
use crate::{Outcome, reply_len};
use bytes::Bytes;
use kvorum_keyspace::Error;
use kvorum_resp::{BufferMeter, Protocol};

/// The keys are in different slots.
pub const CROSS_SLOT: Error = Error::new("CROSSSLOT Keys in request don't hash to the same slot");
/// No leader was found within the hold time.
pub const CLUSTER_DOWN: &str = "CLUSTERDOWN The cluster is down";
/// The slot has no shard.
pub const NOT_SERVED: &str = "CLUSTERDOWN Hash slot not served";
/// The one indefinite error.
pub const UNKNOWN: &str = "UNKNOWN the outcome is not known: the leader changed or no majority answered \
                           in time, the command may or may not have run";
/// The reply to a blocked command after CLIENT UNBLOCK with ERROR.
pub const UNBLOCKED: &str = "UNBLOCKED client unblocked via CLIENT UNBLOCK";

const PARTIAL: &[u8] = b"UNKNOWN the command ran for only some of its keys or shards: ";
const TOO_LARGE: &str = "UNKNOWN the reply exceeds client-output-buffer-limit or maxmemory-clients";
const NO_MEMORY: &str =
    "OOM the reply exceeds the memory that is free for clients; request fewer keys at a time";
const UNEXPECTED: &str = "UNKNOWN a shard sent an unexpected reply";

/// One complete RESP value.
#[derive(Clone, Debug)]
pub(super) struct Reply {
    pub(super) encoded: Bytes,
    /// False if the command was rejected before it reached a shard's data.
    pub(super) ran: bool,
}

impl Reply {
    pub(super) fn new(encoded: impl Into<Bytes>) -> Reply {
        Reply { encoded: encoded.into(), ran: true }
    }

    pub(super) fn error(text: impl AsRef<[u8]>) -> Reply {
        let text = Error::one_line(text.as_ref());
        Reply {
            encoded: [b"-", text.text(), b"\r\n"].concat().into(),
            ran: text.text().starts_with(b"UNKNOWN") || text.text() == UNBLOCKED.as_bytes(),
        }
    }

    pub(super) fn null_array(protocol: Protocol) -> Reply {
        Reply::new(if protocol == Protocol::Resp3 { "_\r\n" } else { "*-1\r\n" })
    }

    pub(super) fn too_large() -> Reply {
        Reply::error(TOO_LARGE)
    }

    pub(super) fn unexpected() -> Reply {
        Reply::error(UNEXPECTED)
    }

    /// The reply to the only command of a batch, or to each command of a failed one. `None` if the batch must
    /// be routed again.
    pub(super) fn of(outcome: Outcome, protocol: Protocol) -> Option<Reply> {
        Some(match outcome {
            Outcome::Reroute => return None,
            Outcome::Replies(replies) => Reply::new(replies.encoded),
            Outcome::Cancelled => Reply::null_array(protocol),
            Outcome::MissingScript | Outcome::NeedsCoordinator(_) => Reply::unexpected(),
            Outcome::Unavailable => Reply::error(CLUSTER_DOWN),
            Outcome::Refused(text) => Reply::error(text),
            Outcome::Unknown => Reply::error(UNKNOWN),
            Outcome::TooLarge => Reply::too_large(),
        })
    }

    /// The text, if it is an error.
    pub(super) fn error_text(&self) -> Option<&[u8]> {
        self.encoded.strip_prefix(b"-")?.strip_suffix(b"\r\n")
    }

    pub(super) fn is_error(&self) -> bool {
        self.error_text().is_some()
    }

    pub(super) fn fails_with(&self, prefix: &str) -> bool {
        self.error_text().is_some_and(|text| text.starts_with(prefix.as_bytes()))
    }
}

/// Combines the replies to the parts of a command, if all have succeeded. Otherwise the result is an error,
/// which for a write is definite only if no part has run.
pub(super) fn combine(
    parts: &[Reply],
    is_write: bool,
    merge: impl FnOnce(&[Reply]) -> Option<Reply>,
) -> Reply {
    let unknown = parts.iter().find(|part| part.fails_with("UNKNOWN"));
    match unknown.or_else(|| parts.iter().find(|part| part.is_error())) {
        None => merge(parts).unwrap_or_else(Reply::unexpected),
        Some(failed) if is_write && unknown.is_none() && !parts.iter().all(Reply::is_error) => {
            Reply::error([PARTIAL, failed.error_text().unwrap_or_default()].concat())
        }
        Some(failed) => failed.clone(),
    }
}

/// Merges equal replies.
pub(super) fn first(parts: &[Reply]) -> Option<Reply> {
    parts.first().cloned()
}

/// Merges counts.
pub(super) fn sum(parts: &[Reply]) -> Option<Reply> {
    let sum = parts.iter().try_fold(0u64, |sum, part| sum.checked_add(integer(&part.encoded)?))?;
    Some(Reply::new(format!(":{sum}\r\n")))
}

/// One array with the elements of all these arrays, behind `prefix`.
pub(super) fn concatenate(arrays: &[Reply], prefix: &[u8], meter: Box<dyn BufferMeter>) -> Option<Reply> {
    let len = arrays.iter().try_fold(0u64, |len, array| len.checked_add(header(b'*', &array.encoded)?.0))?;
    let head = [prefix, format!("*{len}\r\n").as_bytes()].concat();
    let bodies = arrays.iter().map(|array| Some(header(b'*', &array.encoded)?.1));
    assemble(&head, bodies, size_bytes(arrays), meter)
}

/// Joins pieces of up to `bytes` behind `head`, or returns `OOM` if the meter has no room for the result.
pub(super) fn assemble<'a>(
    head: &[u8],
    pieces: impl Iterator<Item = Option<&'a [u8]>>,
    bytes: usize,
    mut meter: Box<dyn BufferMeter>,
) -> Option<Reply> {
    if !meter.raise(head.len() + bytes) {
        return Some(Reply::error(NO_MEMORY));
    }
    let mut out = Vec::with_capacity(head.len() + bytes);
    out.extend_from_slice(head);
    for piece in pieces {
        out.extend_from_slice(piece?);
    }
    Some(Reply::new(metered(out, meter)))
}

pub(super) fn size_bytes(replies: &[Reply]) -> usize {
    replies.iter().map(|reply| reply.encoded.len()).sum()
}

/// The non-negative number in the first line of a value of this type, and the bytes behind that line.
pub(super) fn header(kind: u8, encoded: &[u8]) -> Option<(u64, &[u8])> {
    let rest = encoded.strip_prefix(&[kind])?;
    let (digits, rest) = rest.split_at(rest.iter().position(|&byte| byte == b'\r')?);
    Some((std::str::from_utf8(digits).ok()?.parse().ok()?, rest.get(2..)?))
}

pub(super) fn integer(encoded: &[u8]) -> Option<u64> {
    Some(header(b':', encoded)?.0)
}

pub(super) fn bulk(encoded: &[u8]) -> Option<&[u8]> {
    header(b'$', encoded)?.1.strip_suffix(b"\r\n")
}

/// The encoded elements of an array.
pub(super) fn elements(encoded: &[u8]) -> Option<impl Iterator<Item = &[u8]>> {
    let (_, mut rest) = header(b'*', encoded)?;
    Some(std::iter::from_fn(move || rest.split_off(..reply_len(rest)?)))
}
