//! The commands that rules can name: those of the data ports and of the Sentinel port.
//!
//! It follows from the command tables, so a new command has its categories and its keys here without further work.

use kvorum_keyspace::command::ACL_CATEGORIES;
use kvorum_keyspace::{Args, Command, Run};
use std::sync::LazyLock;

/// A command or a subcommand.
pub(super) struct Entry {
    pub(super) command: &'static Command,
    /// One bit for each of [`ACL_CATEGORIES`]. A subcommand also has those of its container.
    pub(super) categories: u32,
}

/// Sorted by the address of the row.
static ENTRIES: LazyLock<Vec<Entry>> = LazyLock::new(|| {
    let bits = |command: &Command| {
        command.acl_categories().filter_map(|name| category(name.as_bytes())).sum::<u32>()
    };
    let tops =
        [crate::command::table(), crate::sentinel::table()].into_iter().flat_map(|table| table.commands());
    let rows = tops.flat_map(|&top| {
        let all = std::iter::once(top).chain(top.shown_subcommands());
        all.map(move |command| Entry { command, categories: bits(top) | bits(command) })
    });
    let mut entries: Vec<Entry> = rows.collect();
    entries.sort_by_key(|entry| address(entry.command));
    entries.dedup_by_key(|entry| address(entry.command));
    entries
});

/// The command of Redis 7.0 that does not exist here. Rules that were written for Redis name it, without effect.
static PSYNC: Command = Command::new("psync", -1, Run::Server(&()));

fn address(command: &Command) -> usize {
    std::ptr::from_ref(command).addr()
}

pub(super) fn entries() -> &'static [Entry] {
    &ENTRIES
}

/// The index of a row among the [`entries`].
#[inline]
pub(super) fn index(command: &Command) -> Option<usize> {
    ENTRIES.binary_search_by_key(&address(command), |entry| address(entry.command)).ok()
}

/// The bit of a category, in upper or lower case.
pub(super) fn category(name: &[u8]) -> Option<u32> {
    ACL_CATEGORIES.iter().position(|known| known.as_bytes().eq_ignore_ascii_case(name)).map(|bit| 1 << bit)
}

/// The command or subcommand with this full name, in upper or lower case.
pub(super) fn find(name: &[u8]) -> Option<&'static Command> {
    ENTRIES
        .iter()
        .map(|entry| entry.command)
        .chain([&PSYNC])
        .find(|command| command.name.as_bytes().eq_ignore_ascii_case(name))
}

/// The row that a request names. Rights belong to it, also when the request runs as another command, such as SORT as SORT_RO.
#[inline]
pub(crate) fn named(top: &'static Command, args: Args<'_>) -> &'static Command {
    args.get(1)
        .filter(|_| !top.shown_subcommands().is_empty())
        .and_then(|name| top.subcommand(name))
        .unwrap_or(top)
}
