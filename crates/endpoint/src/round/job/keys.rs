//! Commands on all keys of the cluster: KEYS, DBSIZE, flushes, RANDOMKEY and SCAN.

use super::{Job, Remaining};
use crate::round::Shards;
use crate::round::classify::KEYLESS_SLOT;
use crate::round::reply::{self, NOT_SERVED, Reply};
use kvorum_cluster::{ShardId, SlotSet};
use kvorum_keyspace::command::integer;
use kvorum_keyspace::command::routed::{self, RoutedCommand};
use kvorum_keyspace::{Args, Slot};

/// The maximum number of slot ranges that one SCAN call visits.
const MAX_SCANNED_RANGES: usize = 16;
/// SCAN's default for COUNT.
const DEFAULT_COUNT: u64 = 10;

impl<S: Shards> Job<S> {
    /// Runs a command once for each slot, at different moments, and merges the replies.
    pub(super) async fn on_all_slots(
        &self,
        routed: &'static RoutedCommand,
        args: Args<'_>,
        merge: impl FnOnce(&[Reply]) -> Option<Reply>,
    ) -> Reply {
        let batch = |slots: &SlotSet| self.routed_batch(routed, slots.to_string().as_bytes(), args);
        let replies = self.cover(Remaining::all_slots(), batch).await;
        if self.options().reply_limit.is_some_and(|limit| reply::size_bytes(&replies) > limit) {
            return Reply::too_large();
        }
        reply::combine(&replies, routed.row.is_write(), merge)
    }

    /// A key has existed when its shard was read. Only the answer that there is none needs one moment for all shards.
    pub(super) async fn random_key(&self, args: Args<'_>) -> Reply {
        let reply = self.on_all_slots(&routed::RANDOMKEY, args, choose).await;
        if reply.is_error() || reply::bulk(&reply.encoded).is_some() {
            return reply;
        }
        self.in_one_step(&routed::RANDOMKEY, args, choose).await
    }

    /// Scans the range of the cursor's slot. It continues with the next ranges while it has fewer than COUNT
    /// keys, so that a small database takes one call, as in Redis.
    pub(super) async fn scan(&self, args: Args<'_>) -> Option<Reply> {
        let mut missing = scan_count(args).unwrap_or(DEFAULT_COUNT);
        let mut cursor = args[1].to_vec();
        let mut pages = Vec::new();
        while missing > 0 && pages.len() < MAX_SCANNED_RANGES {
            let Some((shard, range)) = self.range_from(routed::cursor_slot(&cursor).unwrap_or(KEYLESS_SLOT))
            else {
                return Some(Reply::error(NOT_SERVED));
            };
            let step = [&[args[0], &cursor], &args[2..]].concat();
            let batch = self.routed_batch(&routed::SCAN, range.to_string().as_bytes(), &step);
            let Some(page) = self.send(shard, Some(range.clone()), batch).await else { continue };
            let Some(mut elements) = reply::elements(&page.encoded) else {
                if pages.is_empty() {
                    return Some(page.clone());
                }
                // The next call gets the error.
                break;
            };
            cursor = reply::bulk(elements.next()?)?.to_vec();
            let keys = elements.next()?;
            missing = missing.saturating_sub(reply::header(b'*', keys)?.0);
            pages.push(Reply::new(page.encoded.slice_ref(keys)));
            if cursor == b"0" || range.contains(routed::cursor_slot(&cursor)?) {
                break;
            }
        }
        reply::concatenate(
            &pages,
            &[format!("*2\r\n${}\r\n", cursor.len()).as_bytes(), &cursor, b"\r\n"].concat(),
            self.shards.meter(),
        )
    }

    /// The owner of a slot, and its consecutive slots from that one on.
    fn range_from(&self, slot: Slot) -> Option<(ShardId, SlotSet)> {
        self.shards.routes()?.shards().iter().find_map(|(shard, slots)| {
            let range = slots.ranges().find(|range| range.contains(&slot))?;
            Some((*shard, (slot..=*range.end()).into()))
        })
    }
}

fn scan_count(args: Args<'_>) -> Option<u64> {
    let option =
        args[2..].as_chunks::<2>().0.iter().rfind(|option| option[0].eq_ignore_ascii_case(b"count"))?;
    u64::try_from(integer(option[1]).ok()?).ok().filter(|count| *count > 0)
}

/// Chooses one of the shards' random keys, in proportion to their numbers of keys.
fn choose(parts: &[Reply]) -> Option<Reply> {
    let mut candidates = Vec::new();
    let mut total = 0u64;
    let mut random = 0;
    for part in parts {
        let mut elements = reply::elements(&part.encoded)?;
        let key = elements.next()?;
        total = total.checked_add(reply::integer(elements.next()?)?)?;
        random = reply::integer(elements.next()?)?;
        candidates.push((total, key));
    }
    let (_, key) = candidates.into_iter().find(|(end, _)| total == 0 || random % total < *end)?;
    Some(Reply::new(key.to_vec()))
}
