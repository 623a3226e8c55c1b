//! The commands and categories of Redis 8.8, its modules and Valkey 9.1 that Kvorum lacks.
//!
//! Rules may name them, without effect. They are stored as text and the catalog takes precedence, so such a rule
//! applies as soon as a later version has the command.

use kvorum_keyspace::command::data;

const COMMANDS: &str = include_str!("absent-commands.txt");
const CATEGORIES: [&str; 2] = ["array", "search"];
/// Kvorum 0.2 also lacks these categories and their commands.
const LEVEL_3_CATEGORIES: [&str; 6] = ["bloom", "cms", "cuckoo", "json", "tdigest", "topk"];

/// The command or subcommand with this name, in upper or lower case.
pub(crate) fn command(name: &[u8]) -> Option<&'static str> {
    COMMANDS.split_ascii_whitespace().find(|known| known.as_bytes().eq_ignore_ascii_case(name))
}

/// The category with this lower-case name.
pub(super) fn category(name: &[u8]) -> Option<&'static str> {
    CATEGORIES.into_iter().find(|known| known.as_bytes() == name)
}

/// Whether a stored rule or selector denies a name that Kvorum 0.2 does not know. That version disables a user
/// who is denied an unknown category, and drops the denial of an unknown command when it changes the user.
pub(crate) fn has_new_denial(rule: &str) -> bool {
    let mut denied = rule.trim_end_matches(')').split(' ').filter_map(|word| word.strip_prefix('-'));
    denied.any(|name| match name.strip_prefix('@') {
        Some(name) => CATEGORIES.contains(&name) || LEVEL_3_CATEGORIES.contains(&name),
        None => match data().find(name.as_bytes()) {
            Some(row) => row.acl_categories().any(|category| LEVEL_3_CATEGORIES.contains(&category)),
            None => name != "psync" && command(name.as_bytes()).is_some(),
        },
    })
}
