//! The optional fields of COMMAND DOCS and COMMAND INFO, from `details.txt`.

use super::Command;
use super::usage::Argument;
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// The texts by section and command.
static TEXTS: LazyLock<BTreeMap<[&str; 2], Vec<&str>>> = LazyLock::new(|| {
    let mut texts = BTreeMap::<_, Vec<_>>::new();
    let mut section = "";
    for line in include_str!("details.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        let Some((commands, text)) = line.split_once(": ") else {
            section = line.trim_matches(['[', ']']);
            continue;
        };
        for command in commands.split(' ') {
            texts.entry([section, command]).or_default().push(text);
        }
    }
    texts
});

pub(super) fn complexity(row: &Command) -> Option<&'static str> {
    let inherited = || texts("subcommand_complexity", row.container()).next();
    texts("complexity", row.name).next().or_else(inherited)
}

/// Versions with their changes, oldest first.
pub(super) fn history(row: &Command) -> Vec<(&'static str, &'static str)> {
    pairs("history", row).collect()
}

/// The note of the key specification with this index.
pub(super) fn key_note(row: &Command, index: usize) -> Option<&'static str> {
    pairs("notes", row).find(|(number, _)| number.parse() == Ok(index)).map(|(_, note)| note)
}

/// The fields `since` and `deprecated_since` of an argument, if it has them.
pub(super) fn argument_versions(row: &Command, argument: &Argument) -> Vec<(&'static str, &'static str)> {
    let is_it = |label: &str| match (argument.token, argument.parts.first()) {
        ("", Some(first)) => label.strip_prefix('<') == Some(first.token),
        ("", None) => label == argument.name,
        (token, _) => label == token,
    };
    let version = |field| {
        pairs(field, row)
            .find(|(_, labels)| labels.split(' ').any(is_it))
            .map(|(version, _)| (field, version))
    };
    ["since", "deprecated_since"].into_iter().filter_map(version).collect()
}

/// The texts of a command, split after their first word.
fn pairs(section: &'static str, row: &Command) -> impl Iterator<Item = (&'static str, &'static str)> {
    texts(section, row.name).filter_map(|text| text.split_once(' '))
}

fn texts(section: &'static str, command: &'static str) -> impl Iterator<Item = &'static str> {
    TEXTS.get(&[section, command]).into_iter().flatten().copied()
}
