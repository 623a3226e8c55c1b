//! Work estimates. A command on one field is short, however large the document is.

use super::access::path_or_root;
use super::get::Request;
use crate::command::work::{SHORT, Work};
use crate::{Args, Reader};
use kvorum_json::{Budget, Document, Path, ValueRef};

/// Parsing, printing or searching this many bytes takes about as long as the work on one element.
const BYTES: usize = 32;
const LONG: usize = SHORT + 1;
/// In a smaller document, finding the match costs more than a better estimate saves.
const SMALL_BYTES: usize = 1024;

/// Finding the matches, and parsing the arguments.
pub(super) const PATH: Work = Work::Other(of_path);

/// Also visiting the matches.
pub(super) const MATCHES: Work =
    Work::Other(|reader, args| of_arguments(args) + of_matches(reader, args[1], path_or_root(args), whole));

/// Visiting an average element of the matches.
pub(super) const ELEMENT: Work = Work::Other(|reader, args| {
    of_matches(reader, args[1], path_or_root(args), |array| array.encoded_len() / array.length().max(1))
});

pub(super) const GET: Work = Work::Other(|reader, args| {
    let Ok(Request { paths, style }) = Request::parse(args) else { return 0 };
    let whitespace = style.indent.len() + style.newline.len() + style.space.len();
    (1 + whitespace) * paths.iter().map(|path| 1 + of_matches(reader, args[1], path, whole)).sum::<usize>()
});

pub(super) const GET_ALL: Work = Work::Other(|reader, args| {
    let [_, keys @ .., path] = args else { return 0 };
    match keys.len() * path.len() / BYTES {
        LONG.. => LONG,
        _ => keys.iter().map(|key| of_matches(reader, key, path, whole)).sum(),
    }
});

pub(super) const SET_ALL: Work =
    Work::Other(|reader, args| args.windows(4).step_by(3).map(|set| of_path(reader, set)).sum());

pub(super) const DEBUG: Work =
    Work::Other(|reader, args| if args.len() > 2 { of_path(reader, &args[1..]) } else { 0 });

fn of_path(reader: &Reader<'_>, args: Args<'_>) -> usize {
    let path = path_or_root(args);
    let matches = if is_plain(path) { 0 } else { of_matches(reader, args[1], path, |_| 0) };
    matches + (1 + matches) * of_arguments(&args[2..])
}

fn of_arguments(args: Args<'_>) -> usize {
    args.iter().map(|arg| arg.len()).sum::<usize>() / BYTES
}

/// `visited` gives the bytes that the command visits in a match.
fn of_matches(reader: &Reader<'_>, key: &[u8], text: &[u8], visited: fn(ValueRef<'_>) -> usize) -> usize {
    let Some(record) = reader.peek(key) else { return 0 };
    let size = record.content.size();
    if text.len() > SMALL_BYTES {
        return LONG;
    }
    if size <= SMALL_BYTES && is_plain(text) {
        return size / BYTES;
    }
    let budget = &mut Budget::default();
    let bytes = match (record.value.module::<Document>(), Path::parse(text, budget)) {
        (Ok(document), Ok(path)) if path.is_definite() => {
            document.first(&path, budget).ok().flatten().map_or(0, visited)
        }
        (Ok(_), Ok(path)) if path.is_linear() => size * text.len().div_ceil(4),
        (Ok(_), Ok(_)) => return LONG,
        _ => 0,
    };
    (bytes / BYTES).min(LONG)
}

fn whole(value: ValueRef<'_>) -> usize {
    value.encoded_len()
}

/// A quick test that implies at most one match.
fn is_plain(path: &[u8]) -> bool {
    path.len() <= SMALL_BYTES
        && path != b"*"
        && !path.windows(2).any(|pair| matches!(pair, b".." | [b'*', _] | [_, b'*' | b'?' | b',' | b':']))
}
