//! Runs a command on the data ports of shard leaders, as the client's user, and merges the replies.
//!
//! A call waits for an election. If a leader fails during one, only a command that is safe to repeat is sent
//! again; the others get `UNKNOWN`.

use bytes::Bytes;
use futures::future::join_all;
use kvorum_cluster::ShardId;
use kvorum_connection::command::endpoint::{error_of, pinned_slot, require_standalone, topology};
use kvorum_connection::command::{Answer, Call, DeferredReply, integer, reply};
use kvorum_connection::route::{CLUSTER_DOWN, UNKNOWN};
use kvorum_endpoint::{BatchOptions, Outcome, Retry};
use kvorum_keyspace::{ArgVec, Error, Flags, Sink, Slot};
use kvorum_resp::client::Reply;
use kvorum_resp::{Protocol, RespSink};
use std::collections::BTreeMap;
use std::sync::Arc;

type ShardReplies = Vec<(ShardId, Bytes)>;

/// Calls the owner of a slot, or all shards that have slots, when first polled.
fn call_leaders(
    call: &Call<'_>,
    slot: Option<Slot>,
    protocol: Protocol,
    retry: Retry,
) -> impl Future<Output = Result<ShardReplies, Error>> + use<> {
    let router = call.context.router(&call.session.client);
    let options = BatchOptions { protocol, ..call.session.batch_options() };
    let db = call.session.client.db();
    let args: Vec<Vec<u8>> = call.args.iter().map(|arg| arg.to_vec()).collect();
    async move {
        let down = || Error::new(CLUSTER_DOWN);
        let router = router.ok_or_else(down)?;
        let routes = router.routes().ok_or_else(down)?;
        let owners = routes
            .shards()
            .iter()
            .filter(|(_, slots)| slot.map_or(!slots.is_empty(), |it| slots.contains(it)));
        let shards: Vec<ShardId> = owners.map(|(shard, _)| *shard).collect();
        let args: ArgVec<'_> = args.iter().map(Vec::as_slice).collect();
        let calls: Vec<_> =
            shards.iter().map(|shard| router.call(*shard, options.clone(), db, &args, retry)).collect();
        let mut replies = ShardReplies::new();
        for (shard, (_, outcome)) in shards.into_iter().zip(join_all(calls).await) {
            match outcome {
                Outcome::Replies(it) => replies.push((shard, it.encoded)),
                Outcome::Refused(text) => return Err(Error::owned(text)),
                Outcome::Unknown => return Err(Error::new(UNKNOWN)),
                Outcome::TooLarge => {
                    return Err(Error::new("OOM the reply is larger than maxmemory-clients allows"));
                }
                _ => return Err(down()),
            }
        }
        if replies.is_empty() { Err(down()) } else { Ok(replies) }
    }
}

fn answer(
    replies: impl Future<Output = Result<ShardReplies, Error>> + Send + 'static,
    write: impl FnOnce(ShardReplies, &mut RespSink) + Send + 'static,
) -> Answer {
    let merging = async move {
        let replies = replies.await;
        reply(move |out| match replies {
            Ok(replies) => match replies.iter().find(|(_, reply)| error_of(reply).is_some()) {
                // The leader has counted this error.
                Some((_, error)) => out.append_counted(error, 1, &[]),
                None => write(replies, out),
            },
            Err(error) => out.error(error.text()),
        })
    };
    DeferredReply { is_counted_by_leader: true, ..DeferredReply::remote(merging) }.answer()
}

/// Passes the first leader's reply on.
fn forward(call: &Call<'_>, slot: Option<Slot>, retry: Retry) -> Answer {
    let replies = call_leaders(call, slot, call.session.client.protocol(), retry);
    answer(replies, |replies, out| out.encoded(&replies[0].1))
}

/// Calls all leaders with a command that is safe to repeat, and decodes their replies.
pub(in crate::command) fn merge(
    call: &Call<'_>,
    write: impl FnOnce(Vec<(ShardId, Reply)>, &mut RespSink) + Send + 'static,
) -> Answer {
    answer(call_leaders(call, None, Protocol::Resp2, Retry::Always), move |replies, out| {
        let decode = |(shard, mut bytes)| Some((shard, Reply::decode_trusted(&mut bytes)?));
        write(replies.into_iter().filter_map(decode).collect(), out);
    })
}

pub(in crate::command) fn standalone_only(call: Call<'_>) -> Answer {
    require_standalone(&call)?;
    forward_as_is(&call, None)
}

/// A command on keys that runs only where one shard has the whole database.
pub(in crate::command) fn database_owner(call: Call<'_>) -> Answer {
    match pinned_slot(&call) {
        Some(home) => forward_as_is(&call, Some(home)),
        None => standalone_only(call),
    }
}

/// Forwards any command. After a failover, it is repeated only if it has no effects.
pub(crate) fn forward_as_is(call: &Call<'_>, slot: Option<Slot>) -> Answer {
    let flags = call.command.flags;
    let has_effects = flags.has(Flags::WRITE) || flags.has(Flags::ADMIN) && !flags.has(Flags::INSPECTS);
    forward(call, slot, if has_effects { Retry::Never } else { Retry::Always })
}

/// SHUTDOWN stops the leader's server. As in Redis, the connection then closes without a reply.
pub(in crate::command) fn shutdown(call: Call<'_>) -> Answer {
    require_standalone(&call)?;
    let client = Arc::clone(&call.session.client);
    let replies = call_leaders(&call, None, client.protocol(), Retry::Never);
    let stopping = async move {
        let replies = replies.await;
        if replies == Err(Error::new(UNKNOWN)) {
            client.kill();
            std::future::pending::<()>().await;
        }
        replies
    };
    answer(stopping, |_, out| out.ok())
}

/// A command that must succeed on every leader, and is safe to repeat.
pub(in crate::command) fn all(call: Call<'_>) -> Answer {
    forward(&call, None, Retry::Always)
}

/// A subcommand of CLUSTER whose first argument is a slot. Any leader rejects an invalid one.
pub(in crate::command) fn slot_owner(call: Call<'_>) -> Answer {
    topology::require_slots(&call)?;
    let slot = u16::try_from(integer(call.args[2])?).ok().and_then(Slot::new);
    forward(&call, pinned_slot(&call).or(slot).or(Slot::new(0)), Retry::Always)
}

fn integers(replies: &[(ShardId, Reply)]) -> impl Iterator<Item = i64> {
    replies.iter().filter_map(|(_, reply)| reply.integer())
}

pub(in crate::command) fn minimum(call: Call<'_>) -> Answer {
    merge(&call, |replies, out| out.int(integers(&replies).min().unwrap_or(0)))
}

pub(in crate::command) fn maximum(call: Call<'_>) -> Answer {
    merge(&call, |replies, out| out.int(integers(&replies).max().unwrap_or(0)))
}

/// A report for humans, with a heading for each shard if there are several.
pub(in crate::command) fn reports(call: Call<'_>) -> Answer {
    merge(&call, |replies, out| {
        let section = |(shard, reply): &(ShardId, Reply)| match replies.len() {
            1 => reply.text(),
            _ => format!("Shard {shard}:\n{}", reply.text()),
        };
        out.verbatim("txt", replies.iter().map(section).collect::<Vec<_>>().join("\n").as_bytes());
    })
}

/// LATENCY LATEST: for each event, its last spike and its worst one in any shard.
pub(in crate::command) fn latest_spikes(call: Call<'_>) -> Answer {
    merge(&call, |replies, out| {
        let mut events: BTreeMap<&[u8], ([i64; 2], i64)> = BTreeMap::new();
        for row in replies.iter().flat_map(|(_, reply)| reply.elements()) {
            let number = |index| row.element(index).integer().unwrap_or(0);
            let (last, worst) = events.entry(row.element(0).bytes()).or_default();
            *last = [number(1), number(2)].max(*last);
            *worst = number(3).max(*worst);
        }
        out.array(events.len());
        for (event, ([at_s, took_ms], worst_ms)) in events {
            out.array(4);
            out.bulk(event);
            out.int(at_s);
            out.int(took_ms);
            out.int(worst_ms);
        }
    })
}

/// LATENCY HISTORY: the worst spike of each second.
pub(in crate::command) fn spike_history(call: Call<'_>) -> Answer {
    merge(&call, |replies, out| {
        let mut spikes: BTreeMap<i64, i64> = BTreeMap::new();
        for row in replies.iter().flat_map(|(_, reply)| reply.elements()) {
            let worst = spikes.entry(row.element(0).integer().unwrap_or(0)).or_default();
            *worst = row.element(1).integer().unwrap_or(0).max(*worst);
        }
        out.array(spikes.len());
        for (at_s, took_ms) in spikes {
            out.array(2);
            out.int(at_s);
            out.int(took_ms);
        }
    })
}
