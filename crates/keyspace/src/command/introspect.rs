//! COMMAND and its subcommands. The replies come from the command table, in the format of Redis 8.6.

use super::{
    Command, Flags, KeySpec, Table, details,
    key_spec::{Begin, Find},
    usage::{self, Argument, Kind},
};
use crate::{
    Args, Error, Outcome, Sink, glob,
    reply::error::{QUOTED_BYTES, first, until_zero},
};

/// Answers `COMMAND [COUNT|INFO|DOCS|GETKEYS|GETKEYSANDFLAGS|LIST|HELP …]` about the commands of a table. The arity has been checked.
pub fn command(table: &Table, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let Some((sub, rest)) = args[1..].split_first() else {
        all(table, out);
        return Ok(());
    };
    match sub.to_ascii_lowercase().as_slice() {
        b"count" => out.count(table.commands().len()),
        b"info" => info_of(table, rest, out),
        b"docs" => docs_of(table, rest, out),
        b"getkeys" => get_keys(table, rest, false, out)?,
        b"getkeysandflags" => get_keys(table, rest, true, out)?,
        b"list" => list(table, rest, out)?,
        b"help" => table.lookup(args[0]).into_iter().for_each(|container| super::help::write(container, out)),
        _ => return Err(Error::unknown_subcommand("command", sub)),
    }
    Ok(())
}

/// Redis's error for a command that does not exist; it quotes the first arguments.
pub fn unknown_command(args: Args<'_>) -> Error {
    let mut shown = Vec::new();
    for arg in &args[1..] {
        if shown.len() >= QUOTED_BYTES {
            break;
        }
        let room = QUOTED_BYTES - shown.len();
        shown.push(b'\'');
        shown.extend_from_slice(first(until_zero(arg), room));
        shown.extend_from_slice(b"' ");
    }
    let name = first(until_zero(args[0]), QUOTED_BYTES);
    let separator: &[u8] = if shown.is_empty() { b"'" } else { b"', with args beginning with: " };
    Error::one_line([b"ERR unknown command '", name, separator, &shown].concat())
}

fn all(table: &Table, out: &mut dyn Sink) {
    out.array(table.commands().len());
    table.commands().iter().for_each(|row| info(row, out));
}

fn info_of(table: &Table, names: Args<'_>, out: &mut dyn Sink) {
    if names.is_empty() {
        return all(table, out);
    }
    out.array(names.len());
    for name in names {
        match find(table, name) {
            Some(row) => info(row, out),
            None => out.null(),
        }
    }
}

/// The row with this full name, unless COMMAND hides it.
fn find(table: &Table, name: &[u8]) -> Option<&'static Command> {
    let container = name.split(|&byte| byte == b'|').next().and_then(|name| table.lookup(name));
    table.find(name).filter(|row| !container.is_some_and(|top| top.opaque && top.name != row.name))
}

fn info(row: &Command, out: &mut dyn Sink) {
    out.array(10);
    out.bulk(row.name.as_bytes());
    out.int(i64::from(row.arity));
    statuses(row.flags.names(), out);
    // Cluster clients refuse an unknown command without a key. Any node answers a search, so its first argument may choose one.
    let positions = if row.flags.has(super::Flags::SEARCHES) { [1; 3] } else { fixed_positions(row.keys) };
    positions.into_iter().for_each(|position| out.int(position));
    let categories: Vec<String> = row.acl_categories().map(|category| format!("@{category}")).collect();
    statuses(categories.iter().map(String::as_str), out);
    let tips = words(row.tips);
    out.set(tips.len());
    tips.iter().for_each(|tip| out.bulk(tip.as_bytes()));
    out.set(row.keys.len());
    for (index, spec) in row.keys.iter().enumerate() {
        let mode = spec.access.split(' ').next().filter(|_| row.flags.has(Flags::TERSE_KEYS));
        key_spec(
            &KeySpec { access: mode.unwrap_or(spec.access), ..*spec },
            details::key_note(row, index),
            out,
        );
    }
    out.set(row.shown_subcommands().len());
    row.shown_subcommands().iter().for_each(|row| info(row, out));
}

fn words(text: &'static str) -> Vec<&'static str> {
    text.split_ascii_whitespace().collect()
}

fn statuses<'a>(names: impl Iterator<Item = &'a str>, out: &mut dyn Sink) {
    let names: Vec<&str> = names.collect();
    out.set(names.len());
    names.iter().for_each(|name| out.simple(name));
}

/// First key, last key and step, as clients knew them before Redis 7; zeros when the keys are not in one row of fixed positions.
fn fixed_positions(specs: &[KeySpec]) -> [i64; 3] {
    let mut found: Option<[i64; 3]> = None;
    for spec in specs {
        let (Begin::Index(first), Find::Range { last, step, limit: 0 }) = (spec.begin, spec.find) else {
            continue;
        };
        let (first, last) = (i64::from(first), i64::from(last));
        let last = if last < 0 { last } else { first + last };
        found = match found {
            None => Some([first, last, i64::from(step)]),
            Some([begin, end, 1]) if step == 1 && end + 1 == first => Some([begin, last, 1]),
            Some(_) => return [0; 3],
        };
    }
    found.unwrap_or_default()
}

fn key_spec(spec: &KeySpec, note: Option<&str>, out: &mut dyn Sink) {
    out.map(3 + usize::from(note.is_some()));
    if let Some(note) = note {
        field("notes", note, out);
    }
    out.bulk(b"flags");
    statuses(spec.access.split(' '), out);
    out.bulk(b"begin_search");
    match spec.begin {
        Begin::Index(index) => part("index", &[("index", index.into())], out),
        Begin::Keyword { word, from } => {
            out.map(2);
            field("type", "keyword", out);
            out.bulk(b"spec");
            out.map(2);
            field("keyword", word, out);
            out.bulk(b"startfrom");
            out.int(from.into());
        }
        Begin::Unknown => part("unknown", &[], out),
    }
    out.bulk(b"find_keys");
    match spec.find {
        Find::Range { last, step, limit } => {
            let fields = [("lastkey", last.into()), ("keystep", step.into()), ("limit", limit.into())];
            part("range", &fields, out);
        }
        Find::Count { number, first, step } => {
            let fields = [("keynumidx", number.into()), ("firstkey", first.into()), ("keystep", step.into())];
            part("keynum", &fields, out);
        }
        Find::Unknown => part("unknown", &[], out),
    }
}

/// One half of a key specification: its type and its numbers.
fn part(kind: &str, numbers: &[(&str, i64)], out: &mut dyn Sink) {
    out.map(2);
    field("type", kind, out);
    out.bulk(b"spec");
    out.map(numbers.len());
    for (name, number) in numbers {
        out.bulk(name.as_bytes());
        out.int(*number);
    }
}

fn docs_of(table: &Table, names: Args<'_>, out: &mut dyn Sink) {
    let rows: Vec<&Command> = match names {
        [] => table.commands().to_vec(),
        names => names.iter().filter_map(|name| find(table, name)).collect(),
    };
    out.map(rows.len());
    for row in rows {
        out.bulk(row.name.as_bytes());
        docs(row, out);
    }
}

fn docs(row: &Command, out: &mut dyn Sink) {
    let complexity = details::complexity(row);
    let history = details::history(row);
    let fields = 3
        + usize::from(complexity.is_some())
        + usize::from(!history.is_empty())
        + usize::from(row.internal || row.deprecated.is_some())
        + 2 * usize::from(row.deprecated.is_some())
        + usize::from(!row.usage.is_empty())
        + usize::from(!row.shown_subcommands().is_empty());
    out.map(fields);
    field("summary", row.summary, out);
    field("since", row.since, out);
    field("group", row.group, out);
    if let Some(complexity) = complexity {
        field("complexity", complexity, out);
    }
    if row.internal || row.deprecated.is_some() {
        out.bulk(b"doc_flags");
        let flags = [(row.deprecated.is_some(), "deprecated"), (row.internal, "syscmd")];
        statuses(flags.into_iter().filter_map(|(set, name)| set.then_some(name)), out);
    }
    if let Some((since, replaced_by)) = row.deprecated {
        field("deprecated_since", since, out);
        field("replaced_by", replaced_by, out);
    }
    if !history.is_empty() {
        out.bulk(b"history");
        out.set(history.len());
        for (version, change) in history {
            out.array(2);
            field(version, change, out);
        }
    }
    if !row.usage.is_empty() {
        out.bulk(b"arguments");
        arguments(row, &usage::arguments(row.usage), &mut (0..row.keys.len()), out);
    }
    if !row.shown_subcommands().is_empty() {
        out.bulk(b"subcommands");
        out.map(row.shown_subcommands().len());
        for row in row.shown_subcommands() {
            out.bulk(row.name.as_bytes());
            docs(row, out);
        }
    }
}

fn field(name: &str, value: &str, out: &mut dyn Sink) {
    out.bulk(name.as_bytes());
    out.bulk(value.as_bytes());
}

/// Writes arguments. Each key takes the next key specification while there is one.
fn arguments(row: &Command, list: &[Argument], specs: &mut std::ops::Range<usize>, out: &mut dyn Sink) {
    out.array(list.len());
    for argument in list {
        let flags: Vec<&str> = [
            (argument.optional, "optional"),
            (argument.multiple, "multiple"),
            (argument.multiple_token, "multiple_token"),
        ]
        .into_iter()
        .filter_map(|(set, name)| set.then_some(name))
        .collect();
        let is_key = argument.kind == Kind::Key;
        let versions = details::argument_versions(row, argument);
        // A group has `arguments`, and anything else `display_text`.
        let fields = 3
            + versions.len()
            + usize::from(is_key)
            + usize::from(!argument.token.is_empty())
            + usize::from(!flags.is_empty());
        out.map(fields);
        field("name", &argument.name, out);
        field("type", argument.kind.name(), out);
        if argument.parts.is_empty() {
            field("display_text", &argument.name, out);
        }
        if is_key {
            let spec = specs.start;
            specs.start = (spec + 1).min(specs.end.saturating_sub(1));
            out.bulk(b"key_spec_index");
            out.count(spec);
        }
        if !argument.token.is_empty() {
            field("token", argument.token, out);
        }
        for (name, version) in versions {
            field(name, version, out);
        }
        if !flags.is_empty() {
            out.bulk(b"flags");
            statuses(flags.into_iter(), out);
        }
        if !argument.parts.is_empty() {
            out.bulk(b"arguments");
            arguments(row, &argument.parts, specs, out);
        }
    }
}

fn get_keys(table: &Table, args: Args<'_>, with_flags: bool, out: &mut dyn Sink) -> Outcome {
    const INVALID: Error = Error::new("ERR Invalid arguments specified for command");
    let row = table
        .lookup(args[0])
        .and_then(|row| if row.opaque { Some(row) } else { row.resolve(args).ok() })
        .ok_or(Error::new("ERR Invalid command specified"))?;
    if row.keys.is_empty() || row.routes_without_keys() {
        return Err(Error::new("ERR The command has no key arguments"));
    }
    row.check_arity(args).map_err(|_| Error::new("ERR Invalid number of arguments specified for command"))?;
    let needs_keys = !row.flags.has(Flags::NO_MANDATORY_KEYS);
    let lacks_keys =
        |spec: &KeySpec| matches!(spec.begin, Begin::Index(_)) && spec.find(args).next().is_none();
    if needs_keys && row.keys.iter().any(lacks_keys) {
        return Err(INVALID);
    }
    let keys: Vec<_> = row.accesses(args).map(|(index, access)| (args[index], access)).collect();
    if needs_keys && keys.is_empty() {
        return Err(INVALID);
    }
    out.array(keys.len());
    for (key, access) in keys {
        if with_flags {
            out.array(2);
            out.bulk(key);
            statuses(access.split(' '), out);
        } else {
            out.bulk(key);
        }
    }
    Ok(())
}

fn list(table: &Table, filter: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let rows = || {
        let tops = table.commands().iter().copied();
        tops.flat_map(|row| std::iter::once(row).chain(row.shown_subcommands()))
    };
    let names: Vec<&str> = match filter {
        [] => rows().map(|row| row.name).collect(),
        [by, kind, value] if by.eq_ignore_ascii_case(b"filterby") => {
            let is = |name: &str| kind.eq_ignore_ascii_case(name.as_bytes());
            let in_category =
                |row: &&Command| row.acl_categories().any(|name| name.as_bytes().eq_ignore_ascii_case(value));
            let matches = |row: &&Command| glob::matches(value, row.name.as_bytes(), true);
            if is("module") {
                let module = super::modules::MODULES.iter().find(|module| module.name.as_bytes() == *value);
                rows()
                    .filter(|row| module.is_some_and(|module| module.groups.contains(&row.group)))
                    .map(|row| row.name)
                    .collect()
            } else if is("aclcat") {
                rows().filter(in_category).map(|row| row.name).collect()
            } else if is("pattern") {
                rows().filter(matches).map(|row| row.name).collect()
            } else {
                return Err(Error::SYNTAX);
            }
        }
        _ => return Err(Error::SYNTAX),
    };
    out.array(names.len());
    names.iter().for_each(|name| out.bulk(name.as_bytes()));
    Ok(())
}
