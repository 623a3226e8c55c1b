//! The keys that an import writes. Its source decides when they expire, so they stay when their TTLs end.
//!
//! The text is a value of the setting `import-mode`, and so persisted and frozen: clauses with a blank between them.
//! A clause is a list of databases or `*`, a colon, and a glob pattern in hex digits. No pattern means all keys.

use crate::glob;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// The keys whose expiration `import-mode` suspends.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ImportScope(Arc<[ScopeClause]>);

/// Some keys of some databases.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ScopeClause {
    /// Empty for all databases.
    pub databases: Vec<u16>,
    /// A glob pattern; empty for all keys.
    pub pattern: Vec<u8>,
}

/// The text is no [`ImportScope`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct InvalidScope;

impl fmt::Display for InvalidScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limit = ImportScope::MAX_TEXT_BYTES >> 10;
        write!(f, "expected yes, no, or a selection of `kvorum import` of up to {limit} KiB")
    }
}

impl ImportScope {
    /// Every server keeps the text in its topology.
    const MAX_TEXT_BYTES: usize = 256 << 10;

    /// Every key.
    pub fn all() -> ImportScope {
        ImportScope::from_iter([ScopeClause::default()])
    }

    pub(crate) fn contains(&self, db: u16, key: &[u8]) -> bool {
        self.patterns(db).any(|pattern| pattern.is_empty() || glob::matches(pattern, key, false))
    }

    pub(crate) fn contains_database(&self, db: u16) -> bool {
        self.patterns(db).any(<[u8]>::is_empty)
    }

    fn patterns(&self, db: u16) -> impl Iterator<Item = &[u8]> {
        let clauses =
            self.0.iter().filter(move |clause| clause.databases.is_empty() || clause.databases.contains(&db));
        clauses.map(|clause| clause.pattern.as_slice())
    }
}

impl FromIterator<ScopeClause> for ImportScope {
    fn from_iter<I: IntoIterator<Item = ScopeClause>>(clauses: I) -> ImportScope {
        ImportScope(clauses.into_iter().collect())
    }
}

impl FromStr for ImportScope {
    type Err = InvalidScope;

    fn from_str(text: &str) -> Result<ImportScope, InvalidScope> {
        if text.len() > ImportScope::MAX_TEXT_BYTES {
            return Err(InvalidScope);
        }
        text.split(' ').map(parse_clause).collect::<Option<_>>().ok_or(InvalidScope)
    }
}

fn parse_clause(text: &str) -> Option<ScopeClause> {
    let (databases, pattern) = text.split_once(':')?;
    let databases = match databases {
        "*" => Vec::new(),
        list => list.split(',').map(|db| db.parse().ok()).collect::<Option<_>>()?,
    };
    Some(ScopeClause { databases, pattern: hex::decode(pattern).ok()? })
}

impl fmt::Display for ImportScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let clauses = self.0.iter().map(|clause| {
            let list = Vec::from_iter(clause.databases.iter().map(u16::to_string)).join(",");
            format!("{}:{}", if list.is_empty() { "*" } else { &list }, hex::encode(&clause.pattern))
        });
        f.write_str(&Vec::from_iter(clauses).join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Database 1, and the keys `a*` of every database.
    const SCOPE: &str = "1: *:612a";

    #[test]
    fn the_text_is_frozen() {
        let scope: ImportScope = SCOPE.parse().unwrap();
        assert_eq!(scope.to_string(), SCOPE);
        assert!(scope.contains(1, b"x") && scope.contains(7, b"ab") && !scope.contains(0, b"ba"));
        for text in ["", "yes", "1", "x:", "1:6", "1:  2:"] {
            assert_eq!(text.parse::<ImportScope>(), Err(InvalidScope), "{text:?}");
        }
    }
}
