//! The replies to HELP, made from the rows of a container's subcommands.

use super::replay::{help_1, help_2};
use super::{Command, data};
use crate::{Args, FEATURE_LEVEL, Feature, FeatureLevel, Reader, Sink};

/// Writes a heading, and two lines for each subcommand: its usage, and what it does.
pub fn write(container: &Command, out: &mut dyn Sink) {
    write_at(FEATURE_LEVEL, container, out);
}

fn write_at(level: u16, container: &Command, out: &mut dyn Sink) {
    let mut rows: Vec<&Command> = container.subcommands.iter().collect();
    rows.sort_by_key(|row| row.name);
    out.array(1 + 2 * rows.len());
    out.simple(&format!("{} has these subcommands:", container.name.to_ascii_uppercase()));
    for row in rows {
        out.simple(format!("{} {}", row.subname().to_ascii_uppercase(), row.usage).trim_end());
        out.simple(&format!("    {}.", help_2::description(row.name, level).unwrap_or(row.summary)));
    }
}

/// Answers HELP of a container of commands on data.
pub(crate) fn of_data(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) {
    let level = reader.keyspace().rules.level;
    match data().lookup(args[0]) {
        Some(container) if level.supports(Feature::GeneratedHelp) => write_at(level, container, out),
        _ => help_1::write(args[0], out),
    }
}
