//! The syntax of a redis.conf: a name and its words in each line, with Redis's rules for quotes.

use super::directives::was_ignored;
use super::files::Format;
use super::{ConfigError, Directive, Place};
use crate::settings::name::{Setting, normal};
use kvorum_resp::split_words;
use std::path::Path;

pub(super) fn parse(path: &Path, text: &str) -> Result<Vec<Directive>, ConfigError> {
    let mut found = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let refuse = |why: &str| ConfigError(format!("{}:{number}: {why}", path.display()));
        let line = line.as_bytes().trim_ascii();
        if line.starts_with(b"#") {
            continue;
        }
        let words = words_of(line).map_err(refuse)?;
        let Some((name, words)) = words.split_first() else { continue };
        let name = normal(&String::from_utf8_lossy(name));
        if name.contains('=') || words.len() > 1 && words[0] == b"=" {
            return Err(refuse(
                "this line is TOML, but the file is a redis.conf, which has no `=` after a name",
            ));
        }
        let Some(value) = value_of(&name, line, words) else {
            return Err(refuse(&format!(
                "{name}: expected one value; in a redis.conf, quote values with spaces, and put comments on \
                 their own line"
            )));
        };
        let place = Place::Line { file: path.to_owned(), line: number, format: Format::Redis };
        found.push(Directive { name, value, place });
    }
    Ok(found)
}

pub(super) fn words_of(line: &[u8]) -> Result<Vec<Vec<u8>>, &'static str> {
    split_words(line).map_err(|_| "unclosed quote, or no space after a closing quote")
}

/// The value of a line with these `words` after its name; `None` if the setting does not take that many.
pub(super) fn value_of(name: &str, line: &[u8], words: &[Vec<u8>]) -> Option<Vec<u8>> {
    if name == "user" {
        return Some(line.iter().copied().skip_while(|byte| !byte.is_ascii_whitespace()).collect());
    }
    let value = words.join(&b' ');
    let is_miscounted =
        |setting: Setting| words.is_empty() || words.len() > 1 && !setting.form().has_several_words();
    if Setting::named(name).is_some_and(is_miscounted) && !was_ignored(name, &value) {
        None
    } else {
        Some(value)
    }
}
