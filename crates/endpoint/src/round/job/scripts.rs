//! Makes the shards' script caches and function libraries look like those of one server.
//!
//! The cluster has a script if any shard has it, because a shard fetches a missing one from the others.
//! Libraries must be on every shard. Both follow migrating slots, so a change covers all slots.

use super::{Job, Remaining};
use crate::round::Shards;
use crate::round::reply::{self, Reply};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kvorum_cluster::SlotSet;
use kvorum_keyspace::command::routed;
use kvorum_keyspace::{Args, lookup};
use std::collections::BTreeSet;

impl<S: Shards> Job<S> {
    async fn on_all_shards(&self, args: Args<'_>) -> Vec<Reply> {
        self.cover(Remaining::all_shards(), |_| self.batch(args)).await
    }

    pub(super) async fn load_script(&self, args: Args<'_>) -> Reply {
        reply::combine(&successes(self.on_all_shards(args).await), true, reply::first)
    }

    pub(super) async fn scripts_exist(&self, args: Args<'_>) -> Reply {
        reply::combine(&successes(self.on_all_shards(args).await), false, |parts| {
            // The replies differ only in their digits 0 and 1.
            let mut any = parts.first()?.encoded.to_vec();
            for part in parts {
                for (own, other) in any.iter_mut().zip(&part.encoded) {
                    *own = (*own).max(*other);
                }
            }
            Some(Reply::new(any))
        })
    }

    pub(super) async fn flush_scripts(&self, args: Args<'_>) -> Reply {
        let mut replies = self.on_all_shards(args).await;
        // A shard that was flushed early may have fetched a script from one that was flushed late.
        if replies.len() > 1 && !replies.iter().any(Reply::is_error) {
            let batch = |_: &SlotSet| self.routed_batch(&routed::DROP_SCRIPT_COPIES, b"", args);
            replies.extend(self.cover(Remaining::all_shards(), batch).await);
        }
        reply::combine(&replies, true, reply::first)
    }

    /// FUNCTION LOAD and RESTORE. A library that only some shards have does not count as existing.
    pub(super) async fn add_libraries(&self, args: Args<'_>) -> Reply {
        let Some(mut replies) = self.on_all_shards_at_once(args).await else {
            return self.add_libraries_in_turn(args).await;
        };
        let has_met_library = replies.iter().any(|reply| reply.fails_with("ERR Library "));
        if has_met_library && !replies.iter().all(Reply::is_error) {
            replies = self.on_all_shards(&self.replacing(args)).await;
        }
        reply::combine(&replies, true, reply::first)
    }

    /// The same arguments with a policy that never fails because a library exists.
    fn replacing<'a>(&self, args: Args<'a>) -> [&'a [u8]; 4] {
        let last = args[args.len() - 1];
        match self.command().command.subname() {
            "load" => [args[0], args[1], b"REPLACE", last],
            _ if last.eq_ignore_ascii_case(b"flush") => [args[0], args[1], args[2], last],
            _ => [args[0], args[1], args[2], b"REPLACE"],
        }
    }

    /// Without a round, the owner of slot 0 decides whether the command succeeds. The other shards replace their version,
    /// which a migration may have brought there in the meantime.
    async fn add_libraries_in_turn(&self, args: Args<'_>) -> Reply {
        let (remaining, decision) = loop {
            let routes = self.shards.routes();
            let is_first = |slots: &SlotSet| slots.contains(crate::round::classify::KEYLESS_SLOT);
            let first =
                routes.and_then(|routes| routes.shards().iter().find(|(_, slots)| is_first(slots)).cloned());
            let Some((shard, slots)) = first else { return Reply::error(reply::NOT_SERVED) };
            let remaining = Remaining { slots: SlotSet::all().without(&slots), visited: Some(vec![shard]) };
            if let Some(reply) = self.send(shard, Some(slots), self.batch(args)).await {
                break (remaining, reply);
            }
        };
        let last = args[args.len() - 1];
        if decision.is_error() {
            if self.is_same_library(&decision, last).await != Some(true) {
                return decision;
            }
            // Clients take this error for success, but the first LOAD may not have reached every shard.
            let replies = self.cover(remaining, |_| self.batch(args)).await;
            let has_failed = |reply: &Reply| reply.is_error() && reply.encoded != decision.encoded;
            return replies.into_iter().find(has_failed).unwrap_or(decision);
        }
        let replacing = self.replacing(args);
        let mut replies = self.cover(remaining, |_| self.batch(&replacing)).await;
        replies.push(decision);
        reply::combine(&replies, true, reply::first)
    }

    /// Whether the library that already exists according to `error` has this source.
    async fn is_same_library(&self, error: &Reply, source: &[u8]) -> Option<bool> {
        let name = error.error_text()?.strip_prefix(b"ERR Library '")?.strip_suffix(b"' already exists")?;
        let list: [&[u8]; 5] = [b"FUNCTION", b"LIST", b"LIBRARYNAME", name, b"WITHCODE"];
        let command = lookup(list[0])?.resolve(&list).ok()?;
        let (_, listed) = self.on_owner(self.batch_of(command, &list)).await;
        let last_field = [format!("${}\r\n", source.len()).as_bytes(), source, b"\r\n"].concat();
        Some(reply::elements(&listed.encoded)?.any(|library| library.ends_with(&last_field)))
    }

    /// FUNCTION DELETE and FLUSH.
    pub(super) async fn remove_libraries(&self, args: Args<'_>) -> Reply {
        let replies = match self.on_all_shards_at_once(args).await {
            Some(replies) => replies,
            None => self.on_all_shards(args).await,
        };
        let replies = preferring(replies, |reply| !reply.fails_with("ERR Library not found"));
        reply::combine(&replies, true, reply::first)
    }

    /// SCRIPT KILL and FUNCTION KILL. They name no slots, because a busy shard cannot open a session.
    pub(super) async fn kill(&self, args: Args<'_>) -> Reply {
        let kills = self.shard_ids().into_iter().map(|shard| self.on_shard(shard, self.batch(args)));
        let replies = successes(futures::future::join_all(kills).await);
        reply::combine(&preferring(replies, |reply| !reply.fails_with("NOTBUSY")), false, reply::first)
    }

    /// Copies the scripts that the command names to its shard. Returns whether all were found.
    pub(super) async fn fetch_scripts(&self, args: Args<'_>) -> bool {
        let mut calls = BTreeSet::new();
        routed::for_each_sha(self.command().command, args, &mut |name, sha| {
            _ = calls.insert((name, sha.to_vec()))
        });
        let mut has_all = true;
        for (name, sha) in &calls {
            has_all &= self.fetch_script(&[name.as_bytes(), sha, b"0"]).await;
        }
        has_all
    }

    async fn fetch_script(&self, call: Args<'_>) -> bool {
        let export = self.routed_batch(&routed::EXPORT_SCRIPT, b"", call);
        let (target, own) = self.on_owner(export.clone()).await;
        let (Some(target), Some(missed_at)) = (target, reply::integer(&own.encoded)) else {
            return !own.is_error();
        };
        let mut exports = FuturesUnordered::new();
        for shard in self.shard_ids().into_iter().filter(|shard| *shard != target) {
            exports.push(self.on_shard(shard, export.clone()));
        }
        while let Some(exported) = exports.next().await {
            if let Some(sealed) = reply::bulk(&exported.encoded) {
                let parameter = [&missed_at.to_be_bytes(), sealed].concat();
                // If this fails, the next check finds the script missing again.
                self.on_shard(target, self.routed_batch(&routed::IMPORT_SCRIPT, &parameter, call)).await;
                return true;
            }
        }
        false
    }
}

/// The replies without errors, or all if there is none.
fn successes(replies: Vec<Reply>) -> Vec<Reply> {
    preferring(replies, |reply| !reply.is_error())
}

/// The preferred replies, or all if there is none.
fn preferring(mut replies: Vec<Reply>, is_preferred: impl Fn(&Reply) -> bool) -> Vec<Reply> {
    if replies.iter().any(&is_preferred) {
        replies.retain(is_preferred);
    }
    replies
}
