//! XDELEX and XACKDEL of Redis 8.2: they remove entries, and take care of the groups that still need them.

use super::{change_if, exact_id, of_record};
use crate::command::options::{Keyword, apply_all, assign, keyword};
use crate::{
    Args, Error, Outcome, Sink, Writer,
    command::number,
    keyspace::checksum::UNANNOUNCED,
    value::stream::{Id, ReferencePolicy, Stream},
};

/// The reply for an id that is not there.
const UNKNOWN: i64 = -1;
const REMOVED: i64 = 1;
/// The reply for an entry that a group still needs.
const KEPT: i64 = 2;

#[derive(Default)]
struct Options<'a> {
    policy: Option<ReferencePolicy>,
    ids: Option<Args<'a>>,
}

impl<'a> Options<'a> {
    const KEYWORDS: &'a [Keyword<'a, Self>] = &[
        keyword("acked", 0, |it, _| it.choose(ReferencePolicy::Acked)),
        keyword("delref", 0, |it, _| it.choose(ReferencePolicy::DelRef)),
        keyword("ids", 1, Self::select)
            .with_more_values(|_, values| Self::counted(values).map_or(0, <[_]>::len)),
        keyword("keepref", 0, |it, _| it.choose(ReferencePolicy::KeepRef)),
    ];

    fn choose(&mut self, policy: ReferencePolicy) -> Outcome {
        self.policy.replace(policy).map_or(Ok(()), |_| Err(Error::SYNTAX))
    }

    fn select(&mut self, values: Args<'a>) -> Outcome {
        assign(&mut self.ids, Self::counted(values)?)
    }

    /// The IDs after their number.
    fn counted(values: Args<'a>) -> Result<Args<'a>, Error> {
        let count = number::least(
            values.first().ok_or(Error::SYNTAX)?,
            1,
            "ERR Number of IDs must be a positive integer",
        )?;
        values
            .get(1..=count)
            .ok_or(Error::new("ERR The `numids` parameter must match the number of arguments"))
    }
}

/// Reads the options: the treatment, and the texts of the ids.
fn parse(args: Args<'_>) -> Result<(ReferencePolicy, Args<'_>), Error> {
    let Options { policy, ids } = apply_all(Options::KEYWORDS, Options::default(), args)?;
    Ok((policy.unwrap_or_default(), ids.ok_or(Error::new("ERR IDS option is required"))?))
}

/// Removes an entry, unless a group needs it and that matters.
fn remove(stream: &mut Stream, id: Id, policy: ReferencePolicy) -> i64 {
    match policy {
        ReferencePolicy::Acked if stream.is_needed(id) => return KEPT,
        ReferencePolicy::DelRef => stream.forget(id),
        _ => {}
    }
    if stream.entries.remove(id) { REMOVED } else { UNKNOWN }
}

/// Changes the stream of a command. As in Redis, the event is `xdel`, and only if an entry was removed.
fn delete(
    writer: &mut Writer<'_>,
    name: &'static str,
    args: Args<'_>,
    edit: impl FnOnce(&mut Stream) -> Vec<i64>,
) -> Vec<i64> {
    let mut has_shrunk = false;
    let results = change_if(writer.named(UNANNOUNCED), args[1], name, &args[2..], |stream| {
        let before = stream.entries.len();
        let groups_size = stream.groups_size();
        let results = edit(stream);
        has_shrunk = stream.entries.len() < before;
        (results, has_shrunk || stream.groups_size() < groups_size)
    });
    if has_shrunk {
        writer.notify("xdel", args[1]);
    }
    results
}

fn reply(results: &[i64], out: &mut dyn Sink) {
    out.array(results.len());
    results.iter().for_each(|result| out.int(*result));
}

pub(super) fn xdelex(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let key = writer.key(args[1]);
    let exists = of_record(writer.get(key))?.is_some();
    let (policy, ids) = parse(&args[2..])?;
    if !exists {
        reply(&vec![UNKNOWN; ids.len()], out);
        return Ok(());
    }
    let ids = ids.iter().map(|id| exact_id(id, 0)).collect::<Result<Vec<_>, _>>()?;
    let results = delete(writer, "xdelex", args, |stream| {
        ids.into_iter().map(|id| remove(stream, id, policy)).collect()
    });
    reply(&results, out);
    Ok(())
}

pub(super) fn xackdel(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let key = writer.key(args[1]);
    let exists = of_record(writer.get_or_notify(key))?.is_some_and(|stream| stream.group(args[2]).is_some());
    let (policy, ids) = parse(&args[3..])?;
    if !exists {
        reply(&vec![UNKNOWN; ids.len()], out);
        return Ok(());
    }
    let ids = ids.iter().map(|id| exact_id(id, 0)).collect::<Result<Vec<_>, _>>()?;
    let results = delete(writer, "xackdel", args, |stream| {
        let one = |id| match stream.acknowledge(args[2], &[id]) {
            0 => UNKNOWN,
            _ if remove(stream, id, policy) == KEPT => KEPT,
            // An entry that had been removed before counts, too.
            _ => REMOVED,
        };
        ids.into_iter().map(one).collect()
    });
    reply(&results, out);
    Ok(())
}
