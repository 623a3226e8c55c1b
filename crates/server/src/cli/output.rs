//! Output shared by the commands: standard output, tables, and shell commands for the user to paste.

use std::fmt::Write as _;
use std::io::Write as _;
use std::path::Path;

use anyhow::{Context, Result};
use kvorum_monitoring::DatabaseSize;
use kvorum_node::Databases;

/// Writes to standard output. Unlike `print!`, it returns an error if the pipe is closed.
pub(super) fn print(text: &str) -> Result<()> {
    kvorum_progress::suspend(|| std::io::stdout().write_all(text.as_bytes()))
        .context("writing to standard output")
}

/// Formats rows as a table with headings. Each column is as wide as its widest cell.
pub(super) fn columns(text: &mut String, headings: &[&str], rows: Vec<Vec<String>>) {
    let widths: Vec<usize> = headings
        .iter()
        .enumerate()
        .map(|(i, h)| rows.iter().map(|row| row[i].chars().count()).chain([h.len()]).max().unwrap_or(0))
        .collect();
    let headings = headings.iter().map(|h| (*h).to_owned()).collect();
    for row in [headings].into_iter().chain(rows) {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(&widths) {
            let _ = write!(line, "{cell:width$}  ");
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
}

/// Appends a table of all databases if one of them has a quota or evicts, and otherwise of the used pinned ones.
pub(super) fn databases(text: &mut String, pinned: &Databases, sizes: &[DatabaseSize]) {
    let size = |bytes: Option<u64>| bytes.map_or("-".to_owned(), kvorum_progress::bytes);
    if sizes.iter().any(DatabaseSize::is_limited) {
        let headings =
            ["database", "shards", "keys", "data", "policy", "quota per shard", "hit ratio", "evicted"];
        let rows = sizes.iter().map(|it| {
            let shards = it.shards.iter().map(u16::to_string).collect::<Vec<_>>().join(",");
            let hit_permille = (1000 * it.hits).checked_div(it.hits + it.misses);
            vec![
                it.db.to_string(),
                if shards.is_empty() { "-".to_owned() } else { shards },
                it.keys.to_string(),
                size(Some(it.bytes)),
                it.policy.clone().unwrap_or_else(|| "-".to_owned()),
                size(it.quota),
                hit_permille.map_or("-".to_owned(), |permille| format!("{:.1}%", permille as f64 / 10.0)),
                it.evicted_keys.to_string(),
            ]
        });
        return further_table(text, &headings, rows.collect());
    }
    let rows = pinned.used().map(|it| {
        let keys = it.keys.map_or("-".to_owned(), |keys| keys.to_string());
        vec![it.db.to_string(), it.shard.to_string(), keys, size(it.bytes)]
    });
    further_table(text, &["database", "shard", "keys", "data"], rows.collect());
}

fn further_table(text: &mut String, headings: &[&str], rows: Vec<Vec<String>>) {
    if !rows.is_empty() {
        text.truncate(text.trim_end().len());
        text.push_str("\n\n");
        columns(text, headings, rows);
    }
}

/// The path of this program, relative to the current directory if possible, quoted for a shell.
pub(super) fn program() -> Result<String> {
    let program = std::env::current_exe().context("locating the kvorum binary")?;
    let here = std::env::current_dir().ok();
    let shown = match here.and_then(|here| Some(program.strip_prefix(here).ok()?.to_owned())) {
        Some(relative) => Path::new(".").join(relative),
        None => program,
    };
    Ok(quoted(&shown.display().to_string()))
}

pub(super) fn quoted(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-+:,=@%".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::quoted;

    #[test]
    fn words_are_quoted_for_a_shell_when_they_must_be() {
        assert_eq!(quoted("./kvorum-data/server-1/kvorum.toml"), "./kvorum-data/server-1/kvorum.toml");
        assert_eq!(quoted("my data"), "'my data'");
        assert_eq!(quoted("it's"), r"'it'\''s'");
    }
}
