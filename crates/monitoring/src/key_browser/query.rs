//! The query string of a key browser request.

use super::text::{MAX_KEY_BYTES, unescape_key, unescape_pattern};
use kvorum_keyspace::value::TYPE_NAMES;

/// The longest cursor is a stream ID: two 64-bit numbers and a hyphen.
const MAX_CURSOR_BYTES: usize = 41;

const AGGREGATIONS: [&str; 5] = ["avg", "min", "max", "sum", "count"];

#[derive(Default, Debug)]
pub(crate) struct BrowseQuery {
    pub(crate) db: u16,
    /// Digits and hyphens. `None` selects the first page.
    pub(super) cursor: Option<String>,
    pub(super) pattern: Option<Vec<u8>>,
    pub(super) kind: Option<&'static str>,
    pub(super) key: Option<Vec<u8>>,
    /// The length of a plot's range. `None` selects all samples.
    pub(super) span_ms: Option<u64>,
    pub(super) aggregation: Option<&'static str>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum QueryError {
    #[error("unknown parameter {0:?}: expected db, cursor, match, type, key, span or aggregation")]
    Unknown(String),
    #[error("invalid `db`: expected a database number")]
    Database,
    #[error("invalid `db`: the number is out of range")]
    NoSuchDatabase,
    #[error("invalid `cursor`: expected a non-negative integer, or an entry ID for a stream")]
    Cursor,
    #[error("invalid `type`: expected one of {}", TYPE_NAMES.join(", "))]
    Type,
    #[error("invalid `span`: expected milliseconds")]
    Span,
    #[error("invalid `aggregation`: expected one of {}", AGGREGATIONS.join(", "))]
    Aggregation,
    #[error("`{0}` exceeds the limit of {MAX_KEY_BYTES} bytes")]
    TooLong(&'static str),
    #[error("missing parameter `key`")]
    MissingKey,
}

impl BrowseQuery {
    /// Parses form-encoded parameters. An empty one counts as absent, except that a key can be empty.
    pub(crate) fn parse(text: &str) -> Result<BrowseQuery, QueryError> {
        let mut query = BrowseQuery::default();
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            let (name, encoded) = pair.split_once('=').unwrap_or((pair, ""));
            let bytes: Vec<u8> = percent_encoding::percent_decode_str(&encoded.replace('+', " ")).collect();
            let value = String::from_utf8_lossy(&bytes);
            match name {
                "db" | "cursor" | "match" | "type" | "span" | "aggregation" if value.is_empty() => {}
                "db" => query.db = value.parse().map_err(|_| QueryError::Database)?,
                "cursor" if is_cursor(&bytes) => query.cursor = Some(value.into_owned()),
                "cursor" => return Err(QueryError::Cursor),
                "match" => query.pattern = Some(limited("match", unescape_pattern(&bytes))?),
                "type" => {
                    query.kind =
                        Some(TYPE_NAMES.iter().copied().find(|kind| *kind == value).ok_or(QueryError::Type)?)
                }
                "key" => query.key = Some(limited("key", unescape_key(&bytes))?),
                "span" => query.span_ms = Some(value.parse().map_err(|_| QueryError::Span)?),
                "aggregation" => {
                    let known = AGGREGATIONS.into_iter().find(|name| *name == value);
                    query.aggregation = Some(known.ok_or(QueryError::Aggregation)?);
                }
                _ => return Err(QueryError::Unknown(name.to_owned())),
            }
        }
        Ok(query)
    }

    /// The cursor as a number. It is below 2^63, so adding a page size cannot overflow.
    pub(super) fn offset(&self) -> Result<u64, QueryError> {
        let offset = self.cursor.as_deref().map_or(Ok(0), str::parse::<i64>);
        offset.ok().and_then(|offset| u64::try_from(offset).ok()).ok_or(QueryError::Cursor)
    }
}

fn is_cursor(text: &[u8]) -> bool {
    text.len() <= MAX_CURSOR_BYTES
        && text.first().is_some_and(u8::is_ascii_digit)
        && text.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'-'))
}

fn limited(name: &'static str, value: Vec<u8>) -> Result<Vec<u8>, QueryError> {
    if value.len() > MAX_KEY_BYTES { Err(QueryError::TooLong(name)) } else { Ok(value) }
}
