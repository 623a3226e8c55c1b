//! The commands that rules can name: those of the data ports and of the Sentinel port.
//!
//! It follows from the command tables, so a new command has its categories and its keys here without further
//! work.

use kvorum_keyspace::command::{ACL_CATEGORIES, Table};
use kvorum_keyspace::{Args, Command};
use std::fmt;

/// A command or a subcommand.
pub(super) struct Entry {
    pub(super) command: &'static Command,
    /// One bit for each of [`ACL_CATEGORIES`]. A subcommand also has those of its container.
    pub(super) categories: u32,
}

/// All commands and subcommands, with their ACL categories.
pub struct Catalog {
    data_table: &'static Table,
    /// Sorted by the address of the row.
    entries: Vec<Entry>,
}

impl Catalog {
    pub fn new(data_table: &'static Table, sentinel_table: &Table) -> Catalog {
        let bits = |command: &Command| {
            command.acl_categories().filter_map(|name| category(name.as_bytes())).sum::<u32>()
        };
        let mut entries = Vec::new();
        for &top in data_table.commands().iter().chain(sentinel_table.commands()) {
            for command in std::iter::once(top).chain(top.shown_subcommands()) {
                entries.push(Entry { command, categories: bits(top) | bits(command) });
            }
        }
        entries.sort_by_key(|entry| address(entry.command));
        entries.dedup_by_key(|entry| address(entry.command));
        Catalog { data_table, entries }
    }

    pub(super) fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// The index of a row among the [`entries`](Self::entries).
    #[inline]
    pub(super) fn index(&self, command: &Command) -> Option<usize> {
        self.entries.binary_search_by_key(&address(command), |entry| address(entry.command)).ok()
    }

    /// The command or subcommand with this full name, in upper or lower case.
    pub fn find(&self, name: &[u8]) -> Option<&'static Command> {
        let mut commands = self.entries.iter().map(|entry| entry.command);
        commands.find(|command| command.name.as_bytes().eq_ignore_ascii_case(name))
    }

    /// The top-level command of a data port with this name.
    pub fn lookup(&self, name: &[u8]) -> Option<&'static Command> {
        self.data_table.lookup(name)
    }
}

impl PartialEq for Catalog {
    fn eq(&self, other: &Catalog) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for Catalog {}

impl fmt::Debug for Catalog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Catalog({})", self.entries.len())
    }
}

fn address(command: &Command) -> usize {
    std::ptr::from_ref(command).addr()
}

/// The bit of a category, in upper or lower case.
pub(super) fn category(name: &[u8]) -> Option<u32> {
    const { assert!(ACL_CATEGORIES.len() <= u32::BITS as usize) };
    ACL_CATEGORIES.iter().position(|known| known.as_bytes().eq_ignore_ascii_case(name)).map(|bit| 1 << bit)
}

/// The row that a request names. Rights belong to it, also when the request runs as another command, such as
/// SORT as SORT_RO.
#[inline]
pub fn named(top: &'static Command, args: Args<'_>) -> &'static Command {
    args.get(1)
        .filter(|_| !top.shown_subcommands().is_empty())
        .and_then(|name| top.subcommand(name))
        .unwrap_or(top)
}
