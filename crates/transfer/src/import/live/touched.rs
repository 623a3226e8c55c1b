//! Reads a replication stream only for the names of the keys that it changes, when its commands cannot be replayed.
//!
//! The names need not be complete, because the cutover then compares all keys. Commands and transactions may have any size.

use std::io::Read;

use crate::destination::route::{Router, other_databases};
use crate::format::input::Input;
use crate::format::{FormatError, ReadError, number};

/// A longer argument is taken for a value, and read as empty.
const MAX_WORD_BYTES: u64 = 64 << 10;
/// Most memory of the arguments of one command.
const MAX_COMMAND_BYTES: usize = 16 << 20;

/// What a command may have changed.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Touched<'a> {
    Keys(Vec<(u32, &'a [u8])>),
    Databases(Vec<u32>),
    Everything,
    Functions,
}

/// The words of the next command, with its name in capitals. `None` if it has too many to keep.
pub(super) fn read_command<R: Read>(input: &mut Input<R>) -> Result<Option<Vec<Vec<u8>>>, ReadError> {
    let mut line = Vec::new();
    input.line(&mut line)?;
    let count = line.strip_prefix(b"*").and_then(number::<u32>).filter(|count| *count > 0);
    let count = count.ok_or_else(|| input.malformed(FormatError::ExpectedCommand))?;
    let mut words = Vec::new();
    let mut bytes = 0;
    for _ in 0..count {
        input.line(&mut line)?;
        let len = line.strip_prefix(b"$").and_then(number::<u64>);
        let len = len.ok_or_else(|| input.malformed(FormatError::ExpectedArgument))?;
        let mut word = Vec::new();
        if len <= MAX_WORD_BYTES {
            input.append(len, &mut word)?;
        } else {
            input.skip(len)?;
        }
        input.line_end()?;
        bytes += word.len() + size_of::<Vec<u8>>();
        if bytes <= MAX_COMMAND_BYTES {
            words.push(word);
        }
    }
    words[0].make_ascii_uppercase();
    Ok((bytes <= MAX_COMMAND_BYTES).then_some(words))
}

/// SELECT changes `db`.
pub(super) fn touched<'a>(router: &Router, db: &mut u32, words: &[&'a [u8]]) -> Touched<'a> {
    let keys: Vec<&[u8]> = match words {
        [b"SELECT", index] => {
            *db = number(index).unwrap_or(*db);
            Vec::new()
        }
        [b"PING" | b"REPLCONF" | b"PUBLISH" | b"SPUBLISH" | b"SCRIPT" | b"MULTI" | b"EXEC", ..] => Vec::new(),
        [b"FLUSHALL" | b"SFLUSH", ..] => return Touched::Everything,
        [b"FLUSHDB", ..] => return Touched::Databases(vec![*db]),
        [b"SWAPDB", ..] => return Touched::Databases(other_databases(words)),
        [b"FUNCTION", ..] => return Touched::Functions,
        [b"EVAL" | b"EVALSHA", _, count, rest @ ..] => {
            rest.iter().copied().take(number(count).unwrap_or(0)).collect()
        }
        _ => match &router.key_positions(words)[..] {
            [] => words.get(1).copied().into_iter().collect(),
            positions => positions.iter().map(|at| words[*at]).collect(),
        },
    };
    let databases = std::iter::once(*db).chain(other_databases(words));
    Touched::Keys(databases.flat_map(|db| keys.iter().map(move |key| (db, *key))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::destination::route::tests::router;

    #[test]
    fn commands_name_their_keys_in_every_database() {
        let mut db = 0;
        for (command, expected) in [
            ("SELECT 2", vec![]),
            ("MSET a 1 b 2", vec![(2, "a"), (2, "b")]),
            ("MOVE a 5", vec![(2, "a"), (5, "a")]),
            ("EVAL script 1 a argument", vec![(2, "a")]),
            ("NEWCOMMAND a 1", vec![(2, "a")]),
            ("PUBLISH channel 1", vec![]),
        ] {
            let words: Vec<_> = command.split(' ').map(str::as_bytes).collect();
            let expected = expected.into_iter().map(|(db, key): (u32, &str)| (db, key.as_bytes())).collect();
            assert_eq!(touched(&router(false), &mut db, &words), Touched::Keys(expected), "{command}");
        }
    }

    #[test]
    fn large_values_and_long_commands_are_not_kept() {
        let large = format!("*3\r\n$3\r\nset\r\n$1\r\na\r\n$70000\r\n{}\r\n", "x".repeat(70_000));
        let stream = format!("*700000\r\n{}{large}", "$3\r\nDEL\r\n".repeat(700_000));
        let mut input = Input::new(stream.as_bytes());
        assert_eq!(read_command(&mut input).unwrap(), None);
        assert_eq!(read_command(&mut input).unwrap().unwrap().join(&b' '), b"SET a ");
    }
}
