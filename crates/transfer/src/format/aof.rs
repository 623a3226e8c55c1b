//! Reads the commands of an AOF file or of a replication stream, a command or a whole transaction at a time.

use std::io::Read;

use super::input::Input;
use super::{FormatError, ReadError, number};

/// Most memory of a command or a transaction.
const MAX_UNIT_BYTES: u64 = 32 << 20;
/// The memory that a word takes beside its bytes, on its way to the target.
const WORD_BYTES: u64 = 48;

/// A command with at least one word. Its name is in capitals.
#[derive(Debug)]
pub(crate) struct Command {
    pub(crate) db: u32,
    bytes: Vec<u8>,
    ends: Vec<u32>,
}

impl Command {
    pub(crate) fn name(&self) -> &[u8] {
        &self.bytes[..self.ends[0] as usize]
    }

    pub(crate) fn words(&self) -> Vec<&[u8]> {
        let word = |start: &mut usize, end: &u32| {
            Some(&self.bytes[std::mem::replace(start, *end as usize)..*end as usize])
        };
        self.ends.iter().scan(0, word).collect()
    }
}

/// The next command or transaction, or `None` at the end. SELECT changes `db`; it and an annotation give a unit without commands.
pub(crate) fn read_unit<R: Read>(
    input: &mut Input<R>,
    db: &mut u32,
) -> Result<Option<Vec<Command>>, ReadError> {
    if input.peek()?.is_empty() {
        return Ok(None);
    }
    let (mut commands, mut room, mut line) = (Vec::new(), MAX_UNIT_BYTES, Vec::new());
    let mut is_in_transaction = false;
    loop {
        // A text file of comments must not pass as an empty AOF.
        let annotation: &[u8] = if input.offset() == 0 { b"#TS:" } else { b"#" };
        input.line(&mut line)?;
        if !line.starts_with(annotation) {
            let command = read_command(input, &mut line, *db, &mut room)?;
            match (command.name(), is_in_transaction) {
                (b"MULTI", false) => is_in_transaction = true,
                (b"EXEC", true) => is_in_transaction = false,
                (b"MULTI" | b"EXEC", _) => return Err(input.malformed(FormatError::UnbalancedTransaction)),
                (b"SELECT", _) => {
                    let selected = command.words().get(1).and_then(|word| number(word));
                    *db = selected.ok_or_else(|| input.malformed(FormatError::InvalidDatabase))?;
                }
                _ => commands.push(command),
            }
        }
        if !is_in_transaction {
            return Ok(Some(commands));
        }
    }
}

/// Reads the command whose first line is in `line`.
fn read_command<R: Read>(
    input: &mut Input<R>,
    line: &mut Vec<u8>,
    db: u32,
    room: &mut u64,
) -> Result<Command, ReadError> {
    let count = line.strip_prefix(b"*").and_then(number::<u32>).filter(|count| *count > 0);
    let count = count.ok_or_else(|| input.malformed(FormatError::ExpectedCommand))?;
    let mut command = Command { db, bytes: Vec::new(), ends: Vec::new() };
    for _ in 0..count {
        input.line(line)?;
        let len = line.strip_prefix(b"$").and_then(number::<u64>);
        let len = len.ok_or_else(|| input.malformed(FormatError::ExpectedArgument))?;
        let left = room.checked_sub(len.saturating_add(WORD_BYTES));
        *room = left.ok_or_else(|| input.malformed(FormatError::CommandTooLarge))?;
        input.append(len, &mut command.bytes)?;
        input.line_end()?;
        command.ends.push(command.bytes.len() as u32);
    }
    command.bytes[..command.ends[0] as usize].make_ascii_uppercase();
    Ok(command)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(commands: &str) -> String {
        let word = |word: &str| format!("${}\r\n{word}\r\n", word.len());
        let command = |line: &str| {
            format!("*{}\r\n{}", line.split(' ').count(), line.split(' ').map(word).collect::<String>())
        };
        commands.split("; ").map(command).collect()
    }

    fn first_unit(file: &str) -> Result<Option<Vec<Command>>, ReadError> {
        read_unit(&mut Input::new(file.as_bytes()), &mut 0)
    }

    #[test]
    fn a_transaction_is_one_unit_and_may_change_its_database() {
        let unit = first_unit(&encoded("multi; incr a; select 3; del b; exec; ping")).unwrap().unwrap();
        let found: Vec<_> = unit.iter().map(|command| (command.db, command.words().join(&b' '))).collect();
        assert_eq!(found, [(0, b"INCR a".to_vec()), (3, b"DEL b".to_vec())]);
        assert!(first_unit("# notes\r\n").is_err());
        assert!(first_unit("#TS:1\r\n").unwrap().unwrap().is_empty());
    }

    #[test]
    fn half_a_transaction_and_nonsense_are_errors() {
        assert!(matches!(first_unit(&encoded("multi; incr a")), Err(ReadError::Truncated { offset: 36 })));
        let nonsense = [&encoded("exec"), &encoded("select x"), "*0\r\n", "*1\r\n$1\r\nab\r\n", "PING\r\n"];
        for file in nonsense.into_iter().chain(["*1\r\n$33554432\r\n"]) {
            assert!(matches!(first_unit(file), Err(ReadError::Malformed { .. })), "{file:?}");
        }
    }
}
