//! The row of MIGRATE, and where its keys and passwords are.

use crate::command::{IN_ORDER, by_server, serve};
use kvorum_keyspace::command::{Begin, Find, KeySpec, key};
use kvorum_keyspace::{Args, Command, DatabaseUse};
use std::ops::Range;

pub(in crate::command) static COMMANDS: &[Command] = &[serve("migrate", -6, &by_server(IN_ORDER).across_servers())
    .using_databases(DatabaseUse::Selected)
    .flags("write movablekeys callable")
    .keys(&[
        key(3, "RW access delete"),
        KeySpec {
            begin: Begin::Keyword { word: "KEYS", from: -2 },
            find: Find::Range { last: -1, step: 1, limit: 0 },
            access: "RW access delete incomplete",
        },
    ])
    .keys_by(keys)
    .categories("keyspace dangerous")
    .tips("nondeterministic_output")
    .secret(is_secret)
    .usage("host port key destination-db timeout [COPY] [REPLACE] [AUTH password | AUTH2 username password] [KEYS key [key ...]]")
    .about("generic", "2.6.0", "Moves keys to another server")];

/// The options before KEYS, each with its values, as ranges of the arguments. The last one may reach beyond them.
pub fn options<'a>(args: Args<'a>) -> impl Iterator<Item = Range<usize>> + 'a {
    let option = move |at: usize| match args.get(at)?.to_ascii_lowercase().as_slice() {
        b"keys" => None,
        b"auth" => Some(at..at + 2),
        b"auth2" => Some(at..at + 3),
        _ => Some(at..at + 1),
    };
    std::iter::successors(option(6), move |last| option(last.end))
}

/// The index of the word KEYS.
pub fn keys_option(args: Args<'_>) -> Option<usize> {
    Some(options(args).last().map_or(6, |last| last.end)).filter(|at| *at < args.len())
}

pub fn keys(args: Args<'_>) -> Range<usize> {
    match keys_option(args) {
        _ if args.len() < 4 => 0..0,
        None => 3..4,
        Some(at) if args[3].is_empty() => at + 1..args.len(),
        Some(_) => 0..0,
    }
}

pub fn is_secret(args: Args<'_>, index: usize) -> bool {
    options(args).any(|option| option.start < index && index < option.end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_hidden_and_is_no_option() {
        let found = |line: &str| {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            (keys(&args), (0..args.len()).filter(|index| is_secret(&args, *index)).collect::<Vec<_>>())
        };
        assert_eq!(found("MIGRATE h 1 k 0 9 COPY"), (3..4, vec![]));
        assert_eq!(found("MIGRATE h 1 k 0 9 AUTH keys"), (3..4, vec![7]));
        assert_eq!(found("MIGRATE h 1  0 9 AUTH2 u keys KEYS a keys auth b"), (10..14, vec![7, 8]));
        assert_eq!(found("MIGRATE h 1 k 0 9 KEYS a").0, 0..0);
        assert_eq!(found("MIGRATE h").0, 0..0);
    }
}
