//! Runs a query by labels in all shards of a cluster, from any node.
//!
//! Contract: the reply covers each slot exactly once, or is an error. Each leader reads linearizably, but the shards do not read at one moment.

use crate::backend::vacancy::OnServer;
use bytes::Bytes;
use futures::{StreamExt, stream};
use kvorum_cluster::ShardId;
use kvorum_connection::command::{Answer, Call, DeferredReply, Reply, reply};
use kvorum_connection::route::CLUSTER_DOWN;
use kvorum_keyspace::command::series::{self, MAX_REPLY_BYTES, Search, TOO_LARGE};
use kvorum_keyspace::{ArgVec, Error, Sink};
use kvorum_memory::Reservation;
use kvorum_node::{ForwardError, ForwardedClient, Node};
use kvorum_replica::Batch;
use kvorum_resp::RespSink;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Shards that are asked at a time.
const AT_A_TIME: usize = 32;
/// Pause before a shard is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// A larger result is encoded on another thread.
const SMALL_BYTES: usize = 128 << 10;
/// The parts are in memory as they arrived, decoded, and reduced by GROUPBY.
const PART_COPIES: usize = 3;

const MOVING: Error = Error::new("TRYAGAIN label queries are unavailable during slot migration");

/// A search of one client.
struct Gathering {
    node: Node,
    level: u16,
    args: Vec<Vec<u8>>,
    user: Vec<String>,
    /// The limit for all parts together.
    most_bytes: u64,
    /// No question is repeated after this time.
    deadline: Instant,
    memory: Reservation,
}

pub(in crate::command) fn in_all_shards(Call { session, args, context, .. }: Call<'_>) -> Answer {
    let node = context.node().cloned().ok_or(Error::new(CLUSTER_DOWN))?;
    let level = node.views().borrow().as_ref().ok_or(Error::new(CLUSTER_DOWN))?.topology.level;
    Search::parse(args, level)?;
    let (allowance, client) = (&context.port.server.allowance, &session.client);
    let (mut out, reply_bytes) =
        (RespSink::new(client.protocol()), allowance.reply_bytes(client.no_evict.is_on()));
    out.limit(usize::try_from(reply_bytes).unwrap_or(usize::MAX), || allowance.meter());
    let gathering = Gathering {
        node,
        level,
        args: args.iter().map(|arg| arg.to_vec()).collect(),
        user: client.if_restricted(|user| user.forwarded()).unwrap_or_default(),
        most_bytes: MAX_REPLY_BYTES.min(reply_bytes / 4),
        deadline: Instant::now() + context.port.settings.failover_hold(),
        memory: allowance.reservation(),
    };
    DeferredReply { is_busy: true, ..DeferredReply::new(gathering.reply(out)).before_next() }.answer()
}

impl Gathering {
    async fn reply(self, out: RespSink) -> Reply {
        match self.encode(out).await {
            Ok(encoded) => reply(move |out| *out = encoded),
            Err(error) => reply(move |out| out.error(error.text())),
        }
    }

    async fn encode(self, mut out: RespSink) -> Result<RespSink, Error> {
        let mut parts = self.parts().await?;
        while !Search::is_complete(&parts) {
            self.pause(|| MOVING).await?;
            parts = self.parts().await?;
        }
        let bytes: usize = parts.iter().map(Bytes::len).sum();
        let is_small = bytes <= SMALL_BYTES;
        let encode = move || {
            let mut memory = self.memory;
            memory.set((PART_COPIES * bytes) as u64);
            let args: ArgVec<'_> = self.args.iter().map(Vec::as_slice).collect();
            Search::parse(&args, self.level)?.answer(&parts, &mut out)?;
            if out.is_cut() { Err(TOO_LARGE) } else { Ok(out) }
        };
        if is_small {
            encode()
        } else {
            tokio::task::spawn_blocking(encode).await.unwrap_or(Err(Error::new(CLUSTER_DOWN)))
        }
    }

    /// The parts of the shards that have or get slots. Each may take an equal share of the limit. Those that need more then take turns.
    async fn parts(&self) -> Result<Vec<Bytes>, Error> {
        let view = self.node.views().borrow().clone().ok_or(Error::new(CLUSTER_DOWN))?;
        let topology = &view.topology;
        let owners = topology
            .shards
            .iter()
            .filter(|it| !it.slots.is_empty() || topology.moves.running_on(it.id).is_some());
        let shards: Vec<ShardId> = owners.map(|shard| shard.id).collect();
        let share = self.most_bytes / shards.len().max(1) as u64;
        let mut answers = stream::iter(shards)
            .map(|shard| async move { (shard, self.ask(shard, share).await) })
            .buffer_unordered(AT_A_TIME);
        let (mut parts, mut large) = (Vec::new(), Vec::new());
        while let Some((shard, part)) = answers.next().await {
            match part {
                Err(error) if error == TOO_LARGE => large.push(shard),
                part => parts.push(part?),
            }
        }
        for shard in large {
            let left = self.most_bytes.saturating_sub(parts.iter().map(|part| part.len() as u64).sum());
            parts.push(self.ask(shard, left).await?);
        }
        Ok(parts)
    }

    /// The part of one shard. It is empty, and so incomplete, if the shard was removed meanwhile.
    async fn ask(&self, shard: ShardId, most_bytes: u64) -> Result<Bytes, Error> {
        let (command, args) = series::ask_shard(&self.args, most_bytes);
        while self.node.views().borrow().as_ref().is_some_and(|view| view.topology.shard(shard).is_some()) {
            let mut batch = Batch::new();
            batch.push(command, 0, &args.iter().map(Vec::as_slice).collect::<ArgVec<'_>>());
            let (mut views, client) =
                (self.node.views(), ForwardedClient { protocol: 2, user: self.user.clone() });
            let asked = views.borrow().as_ref().map(|view| view.leaders.last(shard));
            // A leader that hangs is not awaited when it has a successor.
            let replaced = async {
                _ = views.wait_for(|now| now.as_ref().map(|view| view.leaders.last(shard)) != asked).await
            };
            let answer = tokio::select! {
                biased;
                answer = self.node.forward(shard, 0, client, batch) => answer,
                () = replaced => Err(ForwardError::Unknown),
            };
            match answer {
                Ok(replies) => return content(&replies.encoded),
                Err(ForwardError::Refused(text)) => return Err(Error::owned(text)),
                Err(ForwardError::NotTaken(_)) => {
                    return Err(Error::new("ERR TSDB: a label query is limited to 2 MiB"));
                }
                Err(ForwardError::NotLeader(_) | ForwardError::Paused(_) | ForwardError::Unknown) => {}
            }
            self.pause(|| {
                Error::owned(format!(
                    "CLUSTERDOWN shard {shard} is not responding, and a label query needs all shards"
                ))
            })
            .await?;
        }
        Ok(Bytes::new())
    }

    /// Waits before a question is repeated; fails when the time is over.
    async fn pause(&self, error: impl FnOnce() -> Error) -> Result<(), Error> {
        sleep(RETRY_PAUSE).await;
        if Instant::now() < self.deadline { Ok(()) } else { Err(error()) }
    }
}

/// The bytes of an encoded bulk string, or the error that stands in its place.
fn content(encoded: &Bytes) -> Result<Bytes, Error> {
    match encoded.strip_suffix(b"\r\n").unwrap_or_default() {
        [b'-', error @ ..] => Err(Error::owned(error)),
        bulk => Ok(encoded.slice_ref(bulk.splitn(2, |byte| *byte == b'\n').nth(1).unwrap_or_default())),
    }
}
