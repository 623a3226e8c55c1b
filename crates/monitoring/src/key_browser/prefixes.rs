//! The memory usage of a database by key prefix, estimated from a sample of keys.

use super::error::BrowseError;
use super::session::UserSession;
use super::text::escape;
use bytes::Bytes;
use kvorum_resp::client::Reply;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Sampling ends at the first of these limits.
const MAX_KEYS: usize = 1000;
const MAX_NAME_BYTES: usize = 1 << 20;
const MAX_TIME: Duration = Duration::from_secs(2);
/// A prefix has at most this many parts and bytes.
const MAX_PARTS: usize = 3;
const MAX_PREFIX_BYTES: usize = 128;
/// A prefix with several parts needs this share of the readable keys, so that IDs get no rows of their own.
const COMMON_ONE_IN: usize = 20;
const MAX_ROWS: usize = 100;

/// The response of `/console/prefixes`.
#[derive(Serialize)]
pub(crate) struct PrefixReport {
    /// The keys of the database, and those that were looked at. Both include keys that the user cannot read.
    keys: u64,
    sampled: usize,
    is_exact: bool,
    /// The largest first.
    prefixes: Vec<PrefixRow>,
}

#[derive(PartialEq, Eq, Debug, Serialize)]
struct PrefixRow {
    /// Escaped like a key name. Empty for the keys without a colon.
    prefix: String,
    keys: u64,
    /// `None` if the user may not run MEMORY USAGE.
    bytes: Option<u64>,
}

pub(crate) async fn sample_prefixes(session: &mut UserSession<'_>) -> Result<PrefixReport, BrowseError> {
    let keys = session.call(&[b"DBSIZE"]).await?.integer().unwrap_or(0);
    let scans = keys <= MAX_KEYS as u64 && session.login.permissions.may_run(session.db, &[b"SCAN", b"0"]);
    let (mut names, is_exact) = sample(session, scans).await?;
    let sampled = names.len();
    names.retain(|name| session.login.permissions.may_read(session.db, name));
    let commands: Vec<Vec<&[u8]>> = names.iter().map(|name| vec![&b"MEMORY"[..], b"USAGE", name]).collect();
    let sizes = session.call_permitted(&commands).await?;
    let sized = Vec::from_iter(names.iter().map(|name| &name[..]).zip(sizes.iter().map(Reply::integer)));
    let scale = if is_exact { 1.0 } else { keys as f64 / sampled.max(1) as f64 };
    Ok(PrefixReport { keys, sampled, is_exact, prefixes: group(&sized, scale) })
}

/// Returns key names, and whether these are all. The start of a scan would be a biased sample of a larger database,
/// because keys with one hash tag are adjacent.
async fn sample(session: &mut UserSession<'_>, scans: bool) -> Result<(Vec<Bytes>, bool), BrowseError> {
    let started = Instant::now();
    let (mut names, mut name_bytes) = (Vec::new(), 0);
    let mut cursor = Bytes::from_static(b"0");
    while names.len() < MAX_KEYS && name_bytes < MAX_NAME_BYTES && started.elapsed() < MAX_TIME {
        let before = names.len();
        if scans {
            let reply = session.call(&[b"SCAN", &cursor, b"COUNT", b"100"]).await?;
            cursor = Bytes::copy_from_slice(reply.element(0).bytes());
            names.extend(reply.element(1).elements().iter().map(|name| Bytes::copy_from_slice(name.bytes())));
            if cursor == "0" {
                return Ok((names, true));
            }
        } else {
            let Reply::String(name) = session.call(&[b"RANDOMKEY"]).await? else { break };
            names.push(Bytes::copy_from_slice(&name));
        }
        name_bytes += names[before..].iter().map(Bytes::len).sum::<usize>();
    }
    Ok((names, false))
}

/// Counts each key under its longest common prefix. Each stands for `scale` keys of the database.
fn group(keys: &[(&[u8], Option<u64>)], scale: f64) -> Vec<PrefixRow> {
    let mut counts: BTreeMap<&[u8], usize> = BTreeMap::new();
    for prefix in keys.iter().flat_map(|(name, _)| prefixes(name)) {
        *counts.entry(prefix).or_default() += 1;
    }
    let common = (keys.len() / COMMON_ONE_IN).max(2);
    let mut groups: BTreeMap<&[u8], (u64, Option<u64>)> = BTreeMap::new();
    for (name, size) in keys {
        let longest = prefixes(name).filter(|prefix| counts[prefix] >= common).last();
        let (count, bytes) = groups.entry(longest.or(prefixes(name).next()).unwrap_or_default()).or_default();
        *count += 1;
        *bytes = size.map(|size| size + bytes.unwrap_or(0)).or(*bytes);
    }
    let scaled = |number: u64| (number as f64 * scale).round() as u64;
    let mut rows = Vec::from_iter(groups.into_iter().map(|(prefix, (count, bytes))| PrefixRow {
        prefix: escape(prefix),
        keys: scaled(count),
        bytes: bytes.map(scaled),
    }));
    rows.sort_by_key(|row| std::cmp::Reverse((row.bytes, row.keys)));
    rows.truncate(MAX_ROWS);
    rows
}

/// The beginnings of a name that end with a colon, the shortest first.
fn prefixes(name: &[u8]) -> impl Iterator<Item = &[u8]> {
    let colons = name.iter().take(MAX_PREFIX_BYTES).enumerate().filter(|(_, byte)| **byte == b':');
    colons.take(MAX_PARTS).map(|(at, _)| &name[..=at])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_prefixes_get_rows_and_ids_do_not() {
        let mut names = Vec::from_iter((0..60).map(|n| format!("shop:cart:{n}")));
        names.extend((0..40).map(|n| format!("shop:{}:{n}", n / 2)));
        names.extend(["rare:a:1".to_owned(), "plain".to_owned(), "x".repeat(MAX_PREFIX_BYTES) + ":"]);
        let keys = Vec::from_iter(names.iter().map(|name| (name.as_bytes(), Some(10))));
        let row = |prefix: &str, keys| PrefixRow { prefix: prefix.to_owned(), keys, bytes: Some(10 * keys) };
        assert_eq!(
            group(&keys, 2.0),
            [row("shop:cart:", 120), row("shop:", 80), row("", 4), row("rare:", 2)]
        );
        assert_eq!(group(&[(b"\xff:", None)], 1.0), [PrefixRow { bytes: None, ..row(r"\xff:", 1) }]);
    }

    #[test]
    fn only_the_largest_prefixes_are_listed() {
        let names = Vec::from_iter((0..2 * MAX_ROWS).map(|n| format!("{n}:")));
        let rows = group(&Vec::from_iter(names.iter().map(String::as_bytes).zip((0..).map(Some))), 1.0);
        assert_eq!((rows.len(), &*rows[0].prefix), (MAX_ROWS, "199:"));
    }
}
