//! The settings of a TOML file, as text.

use super::files::Format;
use super::{ConfigError, Directive, Place, directives};
use crate::settings::name::{Setting, normal, unknown};
use crate::values::spelling::Form;
use std::ops::Range;
use std::path::Path;
use toml_edit::{Document, Item, Value};

pub(super) fn parse(path: &Path, text: &str) -> Result<Vec<Directive>, ConfigError> {
    let line_at = |span: Option<Range<usize>>| {
        1 + text.bytes().take(span.map_or(0, |span| span.start)).filter(|byte| *byte == b'\n').count()
    };
    let refuse = |line: usize, why: &str| ConfigError(format!("{}:{line}: {why}", path.display()));
    let document = Document::parse(text).map_err(|error| {
        let line = line_at(error.span());
        refuse(line, &cause(text.lines().nth(line - 1).unwrap_or_default(), error.message()))
    })?;
    let mut found: Vec<Directive> = Vec::new();
    for (key, item) in document.iter() {
        let line = line_at(document.key(key).and_then(toml_edit::Key::span));
        let Some(setting) = Setting::named(key) else {
            let why = match normal(key).as_str() {
                _ if item.is_table() => {
                    format!("unexpected section `{key}`: settings belong at the top level; remove the header")
                }
                "port" => {
                    "`port` is a redis.conf directive; in TOML, set `base-port` or `endpoint-port`".to_owned()
                }
                "user" => "`user` is a redis.conf directive; in TOML, set `aclfile`".to_owned(),
                name if directives::is_of_redis(name) => {
                    format!("`{key}` is an unsupported redis.conf directive; remove it")
                }
                _ => unknown(key),
            };
            return Err(refuse(line, &why));
        };
        let name = setting.name();
        if found.iter().any(|other| other.name == name) {
            return Err(refuse(line, &format!("{name}: duplicate setting")));
        }
        let value = text_of(item, setting, text).map_err(|why| refuse(line, &format!("{name}: {why}")))?;
        let place = Place::Line { file: path.to_owned(), line, format: Format::Toml };
        found.push(Directive { name, value: value.into_bytes(), place });
    }
    Ok(found)
}

/// A value as it would stand in a flag. `source` is the text of the file.
fn text_of(item: &Item, setting: Setting, source: &str) -> Result<String, String> {
    let form = setting.form();
    let single = |value: &Value| match value {
        Value::String(text) => Ok(text.value().clone()),
        Value::Boolean(_) if form == Form::Text => Err("expected a quoted string".to_owned()),
        Value::Integer(number) if form != Form::Text => Ok(number.value().to_string()),
        Value::Array(_) | Value::InlineTable(_) => {
            Err("expected one value, not a list or a table".to_owned())
        }
        other => Ok(other.span().map_or("", |span| &source[span]).to_owned()),
    };
    if let Some(table) = item.as_table_like().filter(|_| setting.name() == "peer-addresses") {
        let pair = |(announced, used): (&str, &Item)| match (Setting::named(announced), used.as_str()) {
            (Some(_), _) => {
                Err(format!("`{announced}` is inside this table; move it above the table header"))
            }
            (None, Some(used)) => Ok(format!("{announced}={used}")),
            (None, None) => Err("expected \"host:port\" = \"host:port\"".to_owned()),
        };
        return Ok(table.iter().map(pair).collect::<Result<Vec<_>, _>>()?.join(","));
    }
    match item.as_value() {
        Some(Value::Array(items)) if form.has_several_words() => {
            Ok(items.iter().map(single).collect::<Result<Vec<_>, _>>()?.join(" "))
        }
        Some(value) => single(value),
        None => Err("expected a value, not a section".to_owned()),
    }
}

/// Why a line is no TOML. The value is not quoted, because it may be a password.
fn cause(line: &str, message: &str) -> String {
    let message = message.replace('\n', "; ");
    let (key, value) = line
        .split_once('=')
        .map_or((line.trim(), None), |(key, value)| (key.trim_ascii(), Some(value.trim())));
    match value {
        _ if message.contains("duplicate") => format!("{key}: duplicate setting"),
        _ if key.starts_with([';', '/']) => "a comment begins with # in TOML".to_owned(),
        None if key.starts_with(char::is_alphabetic) => {
            "expected `name = value` in TOML; the name of a redis.conf must not end with .toml".to_owned()
        }
        Some(value) if Setting::named(key).is_some() => match value.chars().next() {
            None | Some('#') => format!("{key}: the value is missing"),
            Some('"') if value.contains('\\') => {
                format!("{key}: {message}; a string with \\ needs single quotes in TOML")
            }
            Some('"' | '\'' | '[' | '{') => format!("{key}: {message}"),
            Some(_) => format!("{key}: this value needs quotes in TOML: {key} = \"…\""),
        },
        _ => format!("invalid TOML: {message}"),
    }
}
