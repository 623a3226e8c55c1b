//! CLUSTER MIGRATION: Redis's interface to atomic slot migration.
//!
//! A task is one of the topology's migrations. If the planner splits an import to fit into memory, the ID that
//! IMPORT returns stands for all parts, which have consecutive numbers.

use super::slots::{Here, format_ranges, master_id, slot};
use kvorum_cluster::{MoveEnd, SlotSet, Transfer};
use kvorum_connection::command::{Answer, Call, DONE, DeferredReply, reply};
use kvorum_keyspace::{Args, Error, Sink};
use kvorum_node::{MigrationStats, Reshard};
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

const UNKNOWN_ARGUMENT: Error = Error::new("ERR unknown argument");

pub(in crate::command) fn migration(Call { command, args, context, out, .. }: Call<'_>) -> Answer {
    let here = Here::of(context)?;
    let selection = || match (args[3].to_ascii_lowercase().as_slice(), &args[4..]) {
        (b"all", []) => Ok(None),
        // No migration has the number 0.
        (b"id", [id]) => Ok(Some(parse_id(id).unwrap_or(0..=0))),
        (b"all" | b"id", _) => Err(Error::wrong_arity(command.name)),
        _ => Err(UNKNOWN_ARGUMENT),
    };
    match args[2].to_ascii_lowercase().as_slice() {
        b"import" if args.len().is_multiple_of(2) => Err(Error::wrong_arity(command.name)),
        b"import" if !context.is_master() => Err(Error::new("ERR slot migration not allowed on replica.")),
        b"import" => import(here, parse_ranges(&args[3..])?),
        b"cancel" => cancel(here, selection()?.as_ref(), out),
        b"status" => {
            status(&here, selection()?.as_ref(), out);
            DONE
        }
        _ => Err(UNKNOWN_ARGUMENT),
    }
}

/// The numbers of a task's migrations.
type TaskId = RangeInclusive<u64>;

/// 40 hex digits: the number of further parts, and the first part.
fn format_id(id: &TaskId) -> String {
    format!("{:024x}{:016x}", id.end() - id.start(), id.start())
}

fn parse_id(text: &[u8]) -> Option<TaskId> {
    let (further, first) =
        std::str::from_utf8(text).ok().filter(|it| it.len() == 40)?.split_at_checked(24)?;
    let first = u64::from_str_radix(first, 16).ok()?;
    Some(first..=first.checked_add(u64::from_str_radix(further, 16).ok()?)?)
}

fn parse_ranges(args: Args<'_>) -> Result<SlotSet, Error> {
    let mut slots = SlotSet::EMPTY;
    for [first, last] in args.as_chunks().0 {
        let first = slot(first)?;
        let last = slot(last)?;
        if first > last {
            return Err(Error::owned(format!(
                "ERR start slot number {first} is greater than end slot number {last}"
            )));
        }
        if let Some(repeated) = SlotSet::from(first..=last).iter().find(|slot| slots.contains(*slot)) {
            return Err(Error::owned(format!("ERR Slot {repeated} specified multiple times")));
        }
        slots.insert(first..=last);
    }
    Ok(slots)
}

fn import(Here { node, view, shard }: Here, slots: SlotSet) -> Answer {
    const OWNED: Error = Error::new("ERR this node is already the owner of the slot range");
    let source =
        view.topology.shards.iter().find(|source| slots.iter().all(|slot| source.slots.contains(slot)));
    if source.ok_or(Error::new("ERR slots belong to different source nodes"))?.id == shard {
        return Err(OWNED);
    }
    DeferredReply::of_change(async move {
        let plan = node.reshard(Reshard::MoveSlots(vec![(slots, shard)]).into()).await;
        reply(move |out| match plan.as_ref().map(|plan| plan.moves.first().zip(plan.moves.last())) {
            Ok(Some((first, last))) => out.bulk(format_id(&(first.id..=last.id)).as_bytes()),
            Ok(None) => out.error(OWNED.text()),
            Err(error) => out.error(format!("ERR {error}").as_bytes()),
        })
    })
    .answer()
}

fn cancel(Here { node, view, shard }: Here, task: Option<&TaskId>, out: &mut dyn Sink) -> Answer {
    let own = view.topology.moves.queue.iter().filter(|it| it.transfer.concerns(shard) && !it.cancelled);
    let ids: BTreeSet<u64> =
        own.map(|it| it.id).filter(|id| task.is_none_or(|task| task.contains(id))).collect();
    if ids.is_empty() {
        out.int(0);
        return DONE;
    }
    let tasks = if task.is_some() { 1 } else { ids.len() };
    DeferredReply::of_change(async move {
        let outcome = node.cancel_listed_moves(ids).await;
        reply(move |out| match outcome {
            Ok(()) => out.count(tasks),
            Err(error) => out.error(format!("ERR {error}").as_bytes()),
        })
    })
    .answer()
}

/// A task has the highest state of its parts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum State<'a> {
    Completed,
    Cancelled,
    Failed(&'a str),
    Queued,
    Running,
}

struct Part<'a> {
    id: u64,
    transfer: &'a Transfer,
    state: State<'a>,
    stats: MigrationStats,
}

fn status(here: &Here, task: Option<&TaskId>, out: &mut dyn Sink) {
    let moves = &here.view.topology.moves;
    let stats = here.node.migration_stats(&here.view.topology);
    let part = |id, transfer, state| Part {
        id,
        transfer,
        state,
        stats: stats.get(&id).copied().unwrap_or_default(),
    };
    let running = moves.running_on(here.shard).map(|it| it.id);
    let queued = moves.queue.iter().map(|it| {
        part(it.id, &it.transfer, if Some(it.id) == running { State::Running } else { State::Queued })
    });
    let ended = moves.ended.iter().rev().map(|it| match &it.end {
        MoveEnd::Finished => part(it.id, &it.transfer, State::Completed),
        MoveEnd::Cancelled => part(it.id, &it.transfer, State::Cancelled),
        MoveEnd::Failed(why) => part(it.id, &it.transfer, State::Failed(why)),
    });
    let own = queued.chain(ended).filter(|it| it.transfer.concerns(here.shard));
    let parts: Vec<Part<'_>> = own.filter(|it| task.is_none_or(|task| task.contains(&it.id))).collect();
    let tasks = parts.chunks(if task.is_some() { usize::MAX } else { 1 });
    out.array(tasks.len());
    for parts in tasks {
        write_task(here, task.unwrap_or(&(parts[0].id..=parts[0].id)), parts, out);
    }
}

fn write_task(here: &Here, id: &TaskId, parts: &[Part<'_>], out: &mut dyn Sink) {
    let Transfer { source, target, .. } = *parts[0].transfer;
    let is_import = target == here.shard;
    let slots = parts.iter().fold(SlotSet::EMPTY, |all, part| all.with(&part.transfer.slots));
    let state = parts.iter().map(|part| part.state).fold(State::Completed, State::max);
    let (name, error) = match state {
        State::Completed => ("completed", ""),
        State::Cancelled => ("canceled", ""),
        State::Failed(why) => ("failed", why),
        State::Queued => ("none", ""),
        State::Running if is_import => ("accumulate-buffer", ""),
        State::Running => ("send-bulk-and-stream", ""),
    };
    let texts = [
        ("id", format_id(id)),
        ("slots", format_ranges(&slots)),
        ("source", master_id(&here.view, source)),
        ("dest", master_id(&here.view, target)),
        ("operation", if is_import { "import" } else { "migrate" }.to_owned()),
        ("state", name.to_owned()),
        ("last_error", error.to_owned()),
    ];
    let stats = || parts.iter().map(|part| part.stats);
    let numbers: [(&str, Option<u64>); 5] = [
        ("retries", Some(stats().map(|it| it.attempts.saturating_sub(1)).sum())),
        ("create_time", stats().filter_map(|it| it.created_ms).min()),
        ("start_time", stats().filter_map(|it| it.started_ms).min()),
        ("end_time", stats().filter_map(|it| it.ended_ms).max().filter(|_| state < State::Queued)),
        (
            "write_pause_ms",
            Some(stats().filter(|_| !is_import).map(|it| it.write_pause.as_millis() as u64).sum()),
        ),
    ];
    out.map(texts.len() + numbers.len());
    for (field, text) in texts {
        out.bulk(field.as_bytes());
        out.bulk(text.as_bytes());
    }
    for (field, number) in numbers {
        out.bulk(field.as_bytes());
        out.int(number.map_or(-1, u64::cast_signed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_names_all_parts_of_an_import() {
        assert_eq!(format_id(&(26..=26)), format!("{:040x}", 26), "the name in GETSLOTMIGRATIONS");
        assert_eq!(parse_id(format_id(&(26..=300)).as_bytes()), Some(26..=300));
        assert_eq!(parse_id(&[b'f'; 40]), None);
    }
}
