//! A page of keys from all shards. SCAN cursors are in slot order, so they survive failovers and migrations.

use super::error::BrowseError;
use super::query::BrowseQuery;
use super::session::UserSession;
use super::summary::{KeySummary, summarize};
use super::text::escape;
use kvorum_cluster::{ShardId, View};
use kvorum_keyspace::command::routed::cursor_slot;
use kvorum_keyspace::{SLOTS, Slot, home_slot};
use kvorum_resp::client::{ErrorCode, Reply};
use serde::Serialize;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// COUNT of a SCAN call, and its value while few keys match.
const COUNT: usize = 100;
const SPARSE_COUNT: usize = 1000;
/// A page ends at the first of these limits.
const ENOUGH_KEYS: usize = 50;
const MAX_SCANS: usize = 20;
const MAX_SCAN_TIME: Duration = Duration::from_secs(2);
/// SCAN cursors have 31 bits, and start with the slot.
const CURSORS_PER_SLOT: u64 = (1 << 31) / SLOTS as u64;

/// The response of `/console/keys`.
#[derive(Serialize)]
pub(crate) struct KeyPage {
    user: String,
    databases: u16,
    keys: Vec<KeySummary>,
    /// The cursor of the next page.
    next: Option<String>,
    /// The fraction of the slots before `next`.
    progress: f64,
    /// Shards that were skipped because they have no reachable leader.
    unavailable_shards: BTreeSet<u16>,
}

pub(crate) async fn list_keys(
    session: &mut UserSession<'_>,
    view: &View,
    query: &BrowseQuery,
) -> Result<KeyPage, BrowseError> {
    let started = Instant::now();
    let mut cursor = query.offset()?;
    let mut count = COUNT;
    let mut keys = Vec::new();
    let mut unavailable_shards = BTreeSet::new();
    for _ in 0..MAX_SCANS {
        match scan(session, query, cursor, count).await {
            Ok(reply) => {
                cursor = reply.element(0).integer().unwrap_or(0);
                let mut names: Vec<&[u8]> = reply.element(1).elements().iter().map(Reply::bytes).collect();
                // SCAN itself ignores key patterns, as in Redis.
                names.retain(|name| session.login.permissions.may_read(session.db, name));
                count = if names.len() * SPARSE_COUNT <= COUNT * count { SPARSE_COUNT } else { COUNT };
                keys.extend(summarize(session, &names).await?);
            }
            Err(error) if error.code() == Some(ErrorCode::ClusterDown) => {
                let (shard, last_slot) = range_at(view, query.db, cursor).ok_or(error)?;
                unavailable_shards.insert(shard.0);
                cursor = cursor_after(last_slot);
            }
            Err(error) => return Err(error),
        }
        if cursor == 0 || keys.len() >= ENOUGH_KEYS || started.elapsed() >= MAX_SCAN_TIME {
            break;
        }
    }
    let next = Some(cursor).filter(|cursor| *cursor != 0);
    Ok(KeyPage {
        user: escape(&session.login.name),
        databases: view.topology.databases,
        keys,
        next: next.map(|cursor| cursor.to_string()),
        progress: next.and_then(slot_at).map_or(1.0, |slot| f64::from(slot.number()) / f64::from(SLOTS)),
        unavailable_shards,
    })
}

async fn scan(
    session: &mut UserSession<'_>,
    query: &BrowseQuery,
    cursor: u64,
    count: usize,
) -> Result<Reply, BrowseError> {
    let cursor = cursor.to_string();
    let count = count.to_string();
    let mut command: Vec<&[u8]> = vec![b"SCAN", cursor.as_bytes(), b"COUNT", count.as_bytes()];
    if let Some(pattern) = &query.pattern {
        command.extend_from_slice(&[b"MATCH", pattern]);
    }
    if let Some(kind) = query.kind {
        command.extend_from_slice(&[b"TYPE", kind.as_bytes()]);
    }
    session.call(&command).await
}

fn slot_at(cursor: u64) -> Option<Slot> {
    cursor_slot(cursor.to_string().as_bytes())
}

/// The shard that a cursor points into, and the last of its consecutive slots. One shard has all of a pinned database.
fn range_at(view: &View, db: u16, cursor: u64) -> Option<(ShardId, Slot)> {
    if let Some(home) = home_slot(db) {
        return Some((view.topology.shard_of_slot(home)?.id, Slot::new(SLOTS - 1)?));
    }
    let slot = slot_at(cursor)?;
    let shard = view.topology.shard_of_slot(slot)?;
    let range = shard.slots.ranges().find(|range| range.contains(&slot))?;
    Some((shard.id, *range.end()))
}

/// The first cursor of the next slot; 0 after the last slot.
fn cursor_after(slot: Slot) -> u64 {
    u64::from((slot.number() + 1) % SLOTS) * CURSORS_PER_SLOT
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipping_a_slot_misses_no_key_of_the_next() {
        for number in [0, 5460, SLOTS - 2] {
            let cursor = cursor_after(Slot::new(number).unwrap());
            assert_eq!(slot_at(cursor - 1), Slot::new(number));
            assert_eq!(slot_at(cursor), Slot::new(number + 1));
        }
        assert_eq!(cursor_after(Slot::new(SLOTS - 1).unwrap()), 0);
    }
}
