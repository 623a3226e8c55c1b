//! Commands that need several steps or several shards. A job starts when all earlier commands of its
//! connection have replies.

mod blocking;
mod flights;
mod keys;
mod one_step;
mod scripts;

pub(super) use flights::{Cancellation, Flights};

use super::reply::{self, NOT_SERVED, Reply};
use super::{RoundOptions, Shards};
use crate::{BatchCommand, BatchOptions, Routes, ShardBatch};
use futures::FutureExt;
use kvorum_cluster::{ShardId, SlotSet};
use kvorum_keyspace::command::routed::{self, RoutedCommand};
use kvorum_keyspace::{Args, Command, SLOTS};
use std::sync::Arc;

/// What a job does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum JobKind {
    DbSize,
    Keys,
    Scan,
    RandomKey,
    FlushDb,
    FlushAll,
    LoadScript,
    ScriptsExist,
    FlushScripts,
    AddLibraries,
    RemoveLibraries,
    Kill,
    /// Runs one of the commands above unchanged on one shard.
    OnShard(ShardId),
    /// Prepares a command: copies its scripts from other shards.
    FetchScripts,
    /// Prepares a blocking read: fixes its position, so that a resubmission skips nothing.
    ResolveIds,
    /// Runs a blocking command whose keys are in several slots.
    Block,
}

impl JobKind {
    /// The job of a command that covers all shards.
    pub(super) fn of(command: &Command) -> Option<JobKind> {
        Some(match command.name {
            "dbsize" => JobKind::DbSize,
            "keys" => JobKind::Keys,
            "scan" => JobKind::Scan,
            "randomkey" => JobKind::RandomKey,
            "flushdb" => JobKind::FlushDb,
            "flushall" => JobKind::FlushAll,
            "script|load" => JobKind::LoadScript,
            "script|exists" => JobKind::ScriptsExist,
            "script|flush" => JobKind::FlushScripts,
            "function|load" | "function|restore" => JobKind::AddLibraries,
            "function|delete" | "function|flush" => JobKind::RemoveLibraries,
            "script|kill" | "function|kill" => JobKind::Kill,
            _ => return None,
        })
    }

    /// Like [`of`](Self::of), in cluster mode. One shard has all keys of a pinned database.
    pub(super) fn in_database(command: &Command, db: u16) -> Option<JobKind> {
        use JobKind::{DbSize, FlushDb, Keys, RandomKey, Scan};
        JobKind::of(command)
            .filter(|kind| db == 0 || !matches!(kind, DbSize | Keys | Scan | RandomKey | FlushDb))
    }
}

pub(super) enum JobResult {
    /// The reply to the command.
    Done(Reply),
    /// The command is to run with these arguments.
    Resolved(Vec<Vec<u8>>),
    /// The command is to run. `has_all` is false if one of its scripts was not found.
    Fetched { has_all: bool },
}

pub(super) struct Job<S: Shards> {
    shards: S,
    pub(super) flights: Arc<Flights<S::Pending>>,
    /// Holds only the client's command.
    request: ShardBatch,
}

/// The slots and shards that a command for all shards has yet to reach.
struct Remaining {
    slots: SlotSet,
    /// The shards that need no visit apart from these slots; `None` for all.
    visited: Option<Vec<ShardId>>,
}

impl Remaining {
    fn all_slots() -> Remaining {
        Remaining { slots: SlotSet::all(), visited: None }
    }

    /// Includes the shards without slots.
    fn all_shards() -> Remaining {
        Remaining { slots: SlotSet::all(), visited: Some(Vec::new()) }
    }

    /// The shards to ask next, each with its share of the slots; `None` if a slot has no owner.
    fn shares(&self, routes: &Routes) -> Option<Vec<(ShardId, SlotSet)>> {
        let mut shares = Vec::new();
        for (shard, owned) in routes.shards() {
            let share =
                if self.slots.len() == usize::from(SLOTS) { owned.clone() } else { self.slots.within(owned) };
            if !share.is_empty() || self.visited.as_ref().is_some_and(|visited| !visited.contains(shard)) {
                shares.push((*shard, share));
            }
        }
        (shares.iter().map(|(_, share)| share.len()).sum::<usize>() == self.slots.len()).then_some(shares)
    }
}

impl<S: Shards> Job<S> {
    pub(super) fn new(shards: S, command: BatchCommand<'_>, options: &RoundOptions) -> Job<S> {
        // A job is never planned again, and its batches run in either mode.
        let mut request = ShardBatch::new(BatchOptions { is_standalone: false, ..options.batch.clone() });
        request.push_packed(command.command, command.db, command.packed, command.slot);
        Job { shards, flights: Arc::new(Flights::new()), request }
    }

    pub(super) async fn run(self, kind: JobKind) -> JobResult {
        let args = &self.command().args()[..];
        JobResult::Done(match kind {
            JobKind::DbSize => self.in_one_step(&routed::DBSIZE, args, reply::sum).await,
            JobKind::Keys => {
                self.on_all_slots(&routed::KEYS, args, |parts| {
                    reply::concatenate(parts, b"", self.shards.meter())
                })
                .await
            }
            JobKind::RandomKey => self.random_key(args).await,
            JobKind::FlushDb => self.in_one_step(&routed::FLUSHDB, args, reply::first).await,
            JobKind::FlushAll => self.in_one_step(&routed::FLUSHALL, args, reply::first).await,
            JobKind::Scan => self.scan(args).await.unwrap_or_else(Reply::unexpected),
            JobKind::LoadScript => self.load_script(args).await,
            JobKind::ScriptsExist => self.scripts_exist(args).await,
            JobKind::FlushScripts => self.flush_scripts(args).await,
            JobKind::AddLibraries => self.add_libraries(args).await,
            JobKind::RemoveLibraries => self.remove_libraries(args).await,
            JobKind::Kill => self.kill(args).await,
            JobKind::Block => self.block(args).await,
            JobKind::OnShard(shard) => self.on_shard(shard, self.batch(args)).await,
            JobKind::FetchScripts => return JobResult::Fetched { has_all: self.fetch_scripts(args).await },
            JobKind::ResolveIds => return self.resolve_ids(args).await,
        })
    }

    async fn resolve_ids(&self, args: Args<'_>) -> JobResult {
        let mut batch = ShardBatch::new(self.options().clone());
        batch.push(&routed::RESOLVE_IDS.row, self.command().db, &routed::RESOLVE_IDS.args(b"", args), None);
        let (_, reply) = self.on_owner(batch).await;
        let resolved: Option<Vec<Vec<u8>>> = reply::elements(&reply.encoded)
            .and_then(|elements| elements.map(|element| Some(reply::bulk(element)?.to_vec())).collect());
        match resolved.filter(|resolved| resolved.len() == args.len()) {
            Some(resolved) => JobResult::Resolved(resolved),
            None => JobResult::Done(reply),
        }
    }

    fn command(&self) -> BatchCommand<'_> {
        self.request.get(0)
    }

    fn options(&self) -> &BatchOptions {
        &self.request.options
    }

    /// A batch of the client's command, with these arguments.
    fn batch(&self, args: Args<'_>) -> ShardBatch {
        self.batch_of(self.command().command, args)
    }

    fn routed_batch(&self, routed: &'static RoutedCommand, parameter: &[u8], inner: Args<'_>) -> ShardBatch {
        self.batch_of(&routed.row, &routed.args(parameter, inner))
    }

    /// The batch is in database 0, the only one that every shard serves.
    fn batch_of(&self, command: &'static Command, args: Args<'_>) -> ShardBatch {
        let mut batch = ShardBatch::new(self.options().clone());
        batch.push(command, 0, args, None);
        batch
    }

    /// Sends a command at once. `None` if it did not run because the routes changed, for example for `slots`.
    fn send(
        &self,
        shard: ShardId,
        slots: Option<SlotSet>,
        mut batch: ShardBatch,
    ) -> impl Future<Output = Option<Reply>> + use<S> {
        batch.options.slots = slots.map(Box::new);
        let pending = self.flights.track(self.shards.send(shard, batch));
        pending.map(|(batch, outcome)| Reply::of(outcome, batch.options.protocol))
    }

    fn shard_ids(&self) -> Vec<ShardId> {
        self.shards.routes().iter().flat_map(|routes| routes.shards()).map(|(shard, _)| *shard).collect()
    }

    /// Runs a command on a shard, whichever slots it owns.
    async fn on_shard(&self, shard: ShardId, batch: ShardBatch) -> Reply {
        while self.shard_ids().contains(&shard) {
            if let Some(reply) = self.send(shard, None, batch.clone()).await {
                return reply;
            }
        }
        Reply::error(NOT_SERVED)
    }

    /// Runs a command on the shard that owns the slot of the client's command. Also returns that shard.
    async fn on_owner(&self, batch: ShardBatch) -> (Option<ShardId>, Reply) {
        let slot = self.command().slot;
        while let Some(shard) = self.shards.routes().and_then(|routes| super::classify::owner(&routes, slot))
        {
            if let Some(reply) = self.send(shard, slot.map(|slot| (slot..=slot).into()), batch.clone()).await
            {
                return (Some(shard), reply);
            }
        }
        (None, Reply::error(NOT_SERVED))
    }

    /// Sends commands until each slot is covered by exactly one reply. A command runs only while its shard owns
    /// all slots of its share, so a share that a migration has changed is divided again.
    async fn cover(&self, mut remaining: Remaining, batch: impl Fn(&SlotSet) -> ShardBatch) -> Vec<Reply> {
        let mut replies = Vec::new();
        loop {
            let Some(shares) = self.shards.routes().and_then(|routes| remaining.shares(&routes)) else {
                replies.push(Reply::error(NOT_SERVED));
                return replies;
            };
            if shares.is_empty() {
                return replies;
            }
            let mut flights = Vec::new();
            for (shard, share) in &shares {
                flights.push(self.send(*shard, Some(share.clone()), batch(share)));
            }
            let outcomes = futures::future::join_all(flights).await;
            remaining.slots = SlotSet::EMPTY;
            for (outcome, (shard, share)) in outcomes.into_iter().zip(shares) {
                let Some(reply) = outcome else {
                    remaining.slots = remaining.slots.with(&share);
                    continue;
                };
                replies.push(reply);
                if let Some(visited) = &mut remaining.visited {
                    visited.push(shard);
                }
            }
        }
    }
}
