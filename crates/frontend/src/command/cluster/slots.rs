//! The subcommands of CLUSTER that move slots or measure them.
//!
//! `redis-cli --cluster` moves a slot key by key. Here SETSLOT MIGRATING only hides the keys from GETKEYSINSLOT, so that it finds none to send, and
//! SETSLOT NODE makes the whole move. No slot is ever open, so a tool that is interrupted leaves nothing to fix.
//! See `adaptations::WHOLE_SLOT_MIGRATION`.

use crate::backend::vacancy::OnServer;
use kvorum_cluster::{MoveEnd, NodeId, ShardId, SlotSet, Topology, Transfer, View};
use kvorum_config::SlotMetrics;
use kvorum_connection::command::{Answer, Call, DONE, DeferredReply, integer, reply};
use kvorum_connection::port::PortContext;
use kvorum_connection::stats::costs::CommandCost;
use kvorum_keyspace::{Args, Error, Sink, Slot};
use kvorum_node::{Load, Node, Reshard};
use std::sync::Arc;
use std::time::Duration;

/// Tools tell the target first. Another node waits this long to hear of that move, before it begins one itself.
const TOLD_AFTER: Duration = Duration::from_secs(1);
const INVALID_SLOT: Error = Error::new("ERR Invalid or out of range slot");
const DOWN: Error = Error::new("CLUSTERDOWN The cluster is down");

/// The cluster as the node behind a port sees it.
pub(in crate::command) struct Here {
    pub(in crate::command) node: Node,
    pub(in crate::command) view: Arc<View>,
    pub(in crate::command) shard: ShardId,
}

impl Here {
    pub(in crate::command) fn of(context: PortContext<'_>) -> Result<Here, Error> {
        let replica = context.replica.ok_or(DOWN)?;
        let view = replica.view();
        let shard = view.topology.replica(replica.id()).ok_or(DOWN)?.0.id;
        Ok(Here { node: context.node().cloned().ok_or(DOWN)?, view, shard })
    }

    /// The shard of any of its replicas.
    fn shard_of(&self, node_id: &[u8], error: &str) -> Result<ShardId, Error> {
        let found = NodeId::parse(node_id).ok().and_then(|id| self.view.topology.replica_by_node_id(id));
        found.map(|(shard, _)| shard.id).ok_or_else(|| Error::quoting(error, node_id, ""))
    }

    fn owns(&self, slot: Slot) -> bool {
        owner(&self.view.topology, slot) == Some(self.shard)
    }
}

fn owner(topology: &Topology, slot: Slot) -> Option<ShardId> {
    topology.shard_of_slot(slot).map(|shard| shard.id)
}

pub(in crate::command) fn slot(text: &[u8]) -> Result<Slot, Error> {
    integer(text).ok().and_then(|number| Slot::new(u16::try_from(number).ok()?)).ok_or(INVALID_SLOT)
}

fn range(first: &[u8], last: &[u8]) -> Result<SlotSet, Error> {
    match (slot(first)?, slot(last)?) {
        (first, last) if first <= last => Ok(SlotSet::from(first..=last)),
        (first, last) => {
            Err(Error::owned(format!("ERR Start slot number {first} is greater than end slot number {last}")))
        }
    }
}

fn is(word: &[u8], name: &str) -> bool {
    word.eq_ignore_ascii_case(name.as_bytes())
}

/// Replies `OK`, or the reason.
fn later<E: std::fmt::Display + Send + 'static>(
    work: impl Future<Output = Result<(), E>> + Send + 'static,
) -> Answer {
    DeferredReply::of_change(async move {
        let outcome = work.await;
        reply(move |out| match outcome {
            Ok(()) => out.ok(),
            Err(why) => out.error(format!("ERR {why}").as_bytes()),
        })
    })
    .answer()
}

pub(in crate::command) fn setslot(Call { args, context, out, .. }: Call<'_>) -> Answer {
    const UNKNOWN: &str = "ERR I don't know about node ";
    let (here, slot) = (Here::of(context)?, slot(args[2])?);
    match &args[3..] {
        [word] if is(word, "stable") => context.port.moves.set_migrating(slot, false),
        [word, _] if is(word, "migrating") && !here.owns(slot) => {
            return Err(Error::owned(format!("ERR I'm not the owner of hash slot {slot}")));
        }
        [word, _] if is(word, "importing") && here.owns(slot) => {
            return Err(Error::owned(format!("ERR I'm already the owner of hash slot {slot}")));
        }
        [word, node] if is(word, "migrating") => {
            here.shard_of(node, UNKNOWN)?;
            context.port.moves.set_migrating(slot, true);
        }
        [word, node] if is(word, "importing") => _ = here.shard_of(node, UNKNOWN)?,
        [word, node] if is(word, "node") => {
            let target = here.shard_of(node, "ERR Unknown node ")?;
            context.port.moves.set_migrating(slot, false);
            if owner(&here.view.topology, slot) != Some(target) {
                return later(move_slot(here, slot, target));
            }
        }
        _ => {
            return Err(Error::new(
                "ERR Invalid CLUSTER SETSLOT action or number of arguments. Try CLUSTER HELP",
            ));
        }
    }
    out.ok();
    DONE
}

/// Returns when this server knows the target as the owner.
async fn move_slot(Here { node, shard, .. }: Here, slot: Slot, target: ShardId) -> Result<(), String> {
    let until = async |fits: &(dyn Fn(&Topology) -> bool + Sync)| {
        let view = node
            .views()
            .wait_for(|view| view.as_ref().is_some_and(|view| fits(&view.topology)))
            .await
            .ok()?
            .clone();
        view.map(|view| Arc::clone(&view.topology))
    };
    let has_arrived = |topology: &Topology| owner(topology, slot) == Some(target);
    let queued = |topology: &Topology| {
        let is_it = |transfer: &Transfer| transfer.target == target && transfer.slots.contains(slot);
        topology.moves.queue.iter().find(|it| is_it(&it.transfer)).map(|it| it.id)
    };
    let wait = if shard == target { Duration::ZERO } else { TOLD_AFTER };
    let known =
        tokio::time::timeout(wait, until(&|topology| has_arrived(topology) || queued(topology).is_some()))
            .await;
    let id = match known.ok().flatten() {
        Some(topology) => queued(&topology),
        None => {
            let request = Reshard::MoveSlots(vec![(SlotSet::from(slot..=slot), target)]);
            let plan = node.reshard(request.into()).await.map_err(|error| error.to_string())?;
            plan.moves.first().map(|planned| planned.id)
        }
    };
    let Some(id) = id else { return Ok(()) };
    let has_ended = |topology: &Topology| {
        has_arrived(topology) || topology.moves.last >= id && topology.moves.queued(id).is_none()
    };
    let topology = until(&has_ended).await.ok_or("the server is shutting down")?;
    match topology.moves.end_of(id) {
        _ if has_arrived(&topology) => Ok(()),
        Some(MoveEnd::Finished) => Ok(()),
        Some(MoveEnd::Failed(why)) => Err(format!("slot {slot} was not migrated: {why}")),
        Some(MoveEnd::Cancelled) | None => {
            Err(format!("slot {slot} was not migrated: the migration was cancelled"))
        }
    }
}

pub(in crate::command) fn migrateslots(Call { args, context, .. }: Call<'_>) -> Answer {
    let (here, mut given, mut rest) = (Here::of(context)?, Vec::new(), &args[2..]);
    while let [word, tail @ ..] = rest {
        let mut slots = SlotSet::EMPTY;
        rest = if is(word, "slotsrange") { tail } else { return Err(Error::SYNTAX) };
        let node = loop {
            match rest {
                [word, node, ..] if is(word, "node") && !slots.is_empty() => break *node,
                [first, last, ..] => slots = slots.with(&range(first, last)?),
                _ => return Err(Error::SYNTAX),
            }
            rest = &rest[2..];
        };
        rest = &rest[2..];
        if !slots.iter().all(|slot| here.owns(slot)) {
            return Err(Error::new("ERR Slots are not served by this node."));
        }
        match here.shard_of(node, "ERR Unknown node name: ")? {
            target if target == here.shard => {
                return Err(Error::new("ERR Slots are already served by the target node."));
            }
            target => given.push((slots, target)),
        }
    }
    later(async move { here.node.reshard(Reshard::MoveSlots(given).into()).await.map(drop) })
}

pub(in crate::command) fn cancelslotmigrations(Call { context, .. }: Call<'_>) -> Answer {
    let Here { node, view, shard } = Here::of(context)?;
    if !view.topology.moves.queue.iter().any(|it| it.transfer.source == shard) {
        return Err(Error::new("ERR No migrations ongoing"));
    }
    later(async move { node.cancel_moves(Some(shard)).await })
}

pub(in crate::command) fn getslotmigrations(Call { context, out, .. }: Call<'_>) -> Answer {
    let Here { view, shard, .. } = Here::of(context)?;
    let moves = &view.topology.moves;
    let running = moves.running_on(shard).map(|it| it.id);
    let queued = moves
        .queue
        .iter()
        .map(|it| (it.id, &it.transfer, if Some(it.id) == running { "running" } else { "waiting" }, ""));
    let ended = moves.ended.iter().map(|it| match &it.end {
        MoveEnd::Finished => (it.id, &it.transfer, "success", ""),
        MoveEnd::Cancelled => (it.id, &it.transfer, "cancelled", ""),
        MoveEnd::Failed(why) => (it.id, &it.transfer, "failed", why.as_str()),
    });
    let own: Vec<_> = ended.chain(queued).filter(|(_, transfer, ..)| transfer.concerns(shard)).collect();
    out.array(own.len());
    for (id, transfer, state, message) in own.into_iter().rev() {
        let fields = [
            ("name", format!("{id:040x}")),
            ("operation", if transfer.source == shard { "EXPORT" } else { "IMPORT" }.to_owned()),
            ("slot_ranges", format_ranges(&transfer.slots)),
            ("target_node", master_id(&view, transfer.target)),
            ("source_node", master_id(&view, transfer.source)),
            ("state", state.to_owned()),
            ("message", message.to_owned()),
        ];
        out.map(fields.len());
        for (name, value) in fields {
            out.bulk(name.as_bytes());
            out.bulk(value.as_bytes());
        }
    }
    DONE
}

/// The node ID of a shard's master; empty if the shard was removed.
pub(in crate::command) fn master_id(view: &View, shard: ShardId) -> String {
    view.topology.shard(shard).map(|shard| view.master(shard).node_id.to_string()).unwrap_or_default()
}

pub(in crate::command) fn format_ranges(slots: &SlotSet) -> String {
    Vec::from_iter(slots.ranges().map(|range| format!("{}-{}", range.start(), range.end()))).join(" ")
}

/// A figure of SLOT-STATS.
type Metric = (&'static str, fn(&(Load, CommandCost)) -> u64);

fn metrics(enabled: SlotMetrics) -> Vec<Metric> {
    let mut metrics: Vec<Metric> = vec![
        ("key-count", |(load, _)| load.keys),
        ("memory-bytes", |(load, _)| load.bytes),
        ("commands", |(load, _)| load.commands),
    ];
    if enabled.has_cpu() {
        metrics.push(("cpu-usec", |(_, cost)| cost.micros()));
    }
    if enabled.has_network() {
        metrics.push(("network-bytes-in", |(_, cost)| cost.request_bytes));
        metrics.push(("network-bytes-out", |(_, cost)| cost.reply_bytes));
    }
    metrics
}

pub(in crate::command) fn slot_stats(Call { args, context, out, .. }: Call<'_>) -> Answer {
    let (here, shard) = (Here::of(context)?, context.shard().ok_or(DOWN)?);
    let own = &here.view.topology.shard(here.shard).ok_or(DOWN)?.slots;
    let metrics = metrics(context.port.settings.cluster_slot_stats_enabled.get());
    let of = |slots: SlotSet| -> Vec<(Slot, (Load, CommandCost))> {
        slots.iter().zip(std::iter::zip(shard.loads(&slots), context.port.costs.of_slots(&slots))).collect()
    };
    let rows = match &args[2..] {
        [word, first, last] if is(word, "slotsrange") => of(range(first, last)?.within(own)),
        [word, metric, options @ ..] if is(word, "orderby") => {
            let metric = metrics.iter().find(|(name, _)| is(metric, name));
            let (_, figure) = metric.ok_or(Error::new("ERR Unrecognized sort metric for ORDERBY."))?;
            let ((limit, is_ascending), mut rows) = (order(options)?, of(own.clone()));
            rows.sort_by_key(|(_, load)| if is_ascending { figure(load) } else { u64::MAX - figure(load) });
            rows.truncate(limit);
            rows
        }
        _ => return Err(Error::unknown_subcommand_or_arity("cluster", args[1])),
    };
    out.array(rows.len());
    for (slot, load) in rows {
        out.array(2);
        out.count(slot.index());
        out.map(metrics.len());
        for (name, figure) in &metrics {
            out.bulk(name.as_bytes());
            out.int(figure(&load).cast_signed());
        }
    }
    DONE
}

/// The limit, and whether the order is ascending.
fn order(mut options: Args<'_>) -> Result<(usize, bool), Error> {
    const LIMIT: Error = Error::new("ERR Limit has to lie in between 1 and 16384 (maximum number of slots).");
    let (mut limit, mut is_ascending) = (None, None);
    loop {
        options = match options {
            [] => return Ok((limit.unwrap_or(16), is_ascending.unwrap_or(false))),
            [word, count, rest @ ..] if is(word, "limit") && limit.is_none() => {
                limit =
                    Some(integer(count).ok().filter(|count| (1..=16384).contains(count)).ok_or(LIMIT)?
                        as usize);
                rest
            }
            [word, rest @ ..] if (is(word, "asc") || is(word, "desc")) && is_ascending.is_none() => {
                is_ascending = Some(is(word, "asc"));
                rest
            }
            [word, rest @ ..]
                if is(word, "asc") || is(word, "desc") || is(word, "limit") && !rest.is_empty() =>
            {
                return Err(Error::new("ERR Multiple filters of the same type are disallowed."));
            }
            _ => return Err(Error::SYNTAX),
        };
    }
}
