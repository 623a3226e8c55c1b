//! Sets.

use super::{
    Command, Work, counted,
    generic::{Scanned, scan_elements},
    key, keys, number, random, read, write,
};
use crate::access::budget::reserve;
use crate::command::Across;
use crate::value::HELD_MEMBER_BYTES;
use crate::value::collect_within;
use crate::{
    Args, Error, Outcome, Reader, Record, Sink, Writer,
    keyspace::database::Key,
    value::{Data, Encoding, Member, Members, ValueRef, set},
};

pub(super) static COMMANDS: &[Command] = &[
    write("sadd", -3, sadd)
        .flags("denyoom fast")
        .keys(&[key(1, "RW insert")])
        .usage("key member [member ...]")
        .about("set", "1.0.0", "Adds members to a set"),
    write("srem", -3, srem)
        .flags("fast")
        .keys(&[key(1, "RW delete")])
        .usage("key member [member ...]")
        .about("set", "1.0.0", "Removes set members"),
    read("smembers", 2, smembers)
        .keys(&[key(1, "RO access")])
        .tips("nondeterministic_output_order")
        .usage("key")
        .about("set", "1.0.0", "Lists a set's members"),
    read("sismember", 3, sismember).flags("fast").keys(&[key(1, "RO")]).usage("key member").about(
        "set",
        "1.0.0",
        "Checks whether a set contains a member",
    ),
    read("smismember", -3, smismember)
        .flags("fast")
        .keys(&[key(1, "RO access")])
        .usage("key member [member ...]")
        .about("set", "6.2.0", "Checks which of several members a set contains"),
    read("scard", 2, scard).flags("fast").keys(&[key(1, "RO")]).usage("key").about(
        "set",
        "1.0.0",
        "Counts a set's members",
    ),
    write("spop", -2, spop)
        .flags("fast")
        .keys(&[key(1, "RW access delete")])
        .tips("nondeterministic_output")
        .work(Work::POPPED)
        .usage("key [count]")
        .about("set", "1.0.0", "Pops random set members"),
    read("srandmember", -2, srandmember)
        .keys(&[key(1, "RO access")])
        .tips("nondeterministic_output")
        .work(Work::COUNT_BEHIND_KEY)
        .usage("key [count]")
        .about("set", "1.0.0", "Returns random set members"),
    write("smove", 4, smove)
        .flags("fast")
        .across(Across::SetMove)
        .keys(&[key(1, "RW access delete"), key(2, "RW insert")])
        .usage("source destination member")
        .about("set", "1.0.0", "Moves a member to another set"),
    read("sinter", -2, sinter)
        .across(Across::Intersection)
        .keys(&[keys(1, -1, 1, "RO access")])
        .tips("nondeterministic_output_order")
        .usage("key [key ...]")
        .about("set", "1.0.0", "Computes a set intersection"),
    read("sintercard", -3, sintercard)
        .flags("movablekeys")
        .across(Across::Intersection)
        .keys(&[counted(1, "RO access")])
        .usage("numkeys key [key ...] [LIMIT limit]")
        .about("set", "7.0.0", "Counts the members of a set intersection"),
    write("sinterstore", -3, sinterstore)
        .flags("denyoom")
        .across(Across::Intersection)
        .keys(&[key(1, "OW update"), keys(2, -1, 1, "RO access")])
        .usage("destination key [key ...]")
        .about("set", "1.0.0", "Stores a set intersection"),
    read("sunion", -2, sunion)
        .across(Across::Values)
        .keys(&[keys(1, -1, 1, "RO access")])
        .tips("nondeterministic_output_order")
        .usage("key [key ...]")
        .about("set", "1.0.0", "Computes a set union"),
    write("sunionstore", -3, sunionstore)
        .flags("denyoom")
        .across(Across::Values)
        .keys(&[key(1, "OW update"), keys(2, -1, 1, "RO access")])
        .usage("destination key [key ...]")
        .about("set", "1.0.0", "Stores a set union"),
    read("sdiff", -2, sdiff)
        .across(Across::Difference)
        .keys(&[keys(1, -1, 1, "RO access")])
        .tips("nondeterministic_output_order")
        .usage("key [key ...]")
        .about("set", "1.0.0", "Computes a set difference"),
    write("sdiffstore", -3, sdiffstore)
        .flags("denyoom")
        .across(Across::Difference)
        .keys(&[key(1, "OW update"), keys(2, -1, 1, "RO access")])
        .usage("destination key [key ...]")
        .about("set", "1.0.0", "Stores a set difference"),
    read("sscan", -3, sscan)
        .keys(&[key(1, "RO access")])
        .tips("nondeterministic_output")
        .work(Work::COUNT_OR_FEW)
        .usage("key cursor [MATCH pattern] [COUNT count]")
        .about("set", "2.8.0", "Scans a set with a cursor"),
];

fn of_record(record: Option<Record<'_>>) -> Result<Option<Members<'_>>, Error> {
    record.map(|record| record.value.set()).transpose()
}

fn read_set<'a>(reader: &'a Reader<'_>, key: &[u8]) -> Result<Members<'a>, Error> {
    Ok(of_record(reader.get(key))?.unwrap_or_default())
}

/// The set that a command changes, and its form.
fn of_data(form: Option<Encoding>, data: &Data) -> Result<(Members<'_>, Encoding), Error> {
    let members = ValueRef::of_data(form, data).map(|value| value.set()).transpose()?;
    Ok((members.unwrap_or_default(), form.unwrap_or(Encoding::IntegerSet)))
}

/// Adds members. Returns how many are new.
fn add(writer: &mut Writer<'_>, key: Key<'_>, members: &[&[u8]]) -> Result<usize, Error> {
    let limits = &writer.rules().limits;
    if members.len() > limits.set_entries.min(limits.set_texts)
        && writer.rules().follows_8_6()
        && let Some(form) = writer.get(key).map(|record| record.form)
        && set::is_too_small(form, members.len(), writer.rules())
    {
        writer.reencode(key, |data, rules| set::make_large(data, form, rules));
    }
    let mut added = 0;
    writer.try_change(key, "sadd", members, |form, data, rules| {
        of_data(form, data)?;
        let form = form.unwrap_or_else(|| set::create(data, members, rules));
        let (new, form) = set::add(data, members.iter().copied(), form, rules);
        added = new;
        Ok((new > 0).then_some(form))
    })?;
    Ok(added)
}

/// Removes members. Returns how many there were.
fn remove(writer: &mut Writer<'_>, key: Key<'_>, members: &[&[u8]]) -> Result<usize, Error> {
    let mut removed = 0;
    writer.try_change(key, "srem", members, |form, data, _| {
        let (_, form) = of_data(form, data)?;
        removed = set::remove(data, members.iter().copied(), form);
        Ok((removed > 0).then_some(form))
    })?;
    Ok(removed)
}

fn sadd(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let key = writer.key(args[1]);
    out.count(add(writer, key, &args[2..])?);
    Ok(())
}

fn srem(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let key = writer.key(args[1]);
    out.count(remove(writer, key, &args[2..])?);
    Ok(())
}

fn smembers(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let members = read_set(reader, args[1])?;
    out.set(members.len());
    members.iter().for_each(|member| out.bulk(&member));
    Ok(())
}

fn sismember(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    out.int(i64::from(read_set(reader, args[1])?.contains(args[2])));
    Ok(())
}

fn smismember(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let members = read_set(reader, args[1])?;
    out.array(args.len() - 2);
    args[2..].iter().for_each(|member| out.int(i64::from(members.contains(member))));
    Ok(())
}

fn scard(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    out.count(read_set(reader, args[1])?.len());
    Ok(())
}

fn spop(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let count = match &args[2..] {
        [] => None,
        [count] => Some(number::count(count)?),
        _ => return Err(Error::SYNTAX),
    };
    let key = writer.key(args[1]);
    let (mut draws, wanted) = (writer.random(), count.unwrap_or(1));
    let detail = [wanted as u64, writer.seed()].map(u64::to_le_bytes);
    let most_bytes = writer.keyspace().result_bytes();
    writer.try_change(key, "spop", &[detail.as_flattened()], |form, data, rules| {
        let (members, form) = of_data(form, data)?;
        let len = members.len();
        if random::distinct_bytes(len, wanted) > most_bytes {
            return Err(Error::OVER_SERVER_MEMORY);
        }
        reserve(random::distinct_bytes(len, wanted))?;
        let mut ranks = random::distinct(len, wanted, |below| (draws.draw() % below as u64) as usize);
        match count {
            Some(_) => out.set(ranks.len()),
            None if len == 0 => out.null(),
            None => {}
        }
        ranks.iter().filter_map(|rank| members.at(*rank)).for_each(|member| out.bulk(&member));
        if ranks.is_empty() {
            return Ok(None);
        }
        ranks.sort_unstable();
        set::remove_ranks(data, &ranks, form);
        if count.is_none() || 5 * (len - ranks.len()) > ranks.len() {
            return Ok(Some(form));
        }
        // Redis makes a new set of the members that are left if they are few.
        let has_texts = rules.follows_8_6() && form != Encoding::IntegerSet;
        let smallest = if has_texts { Encoding::SmallSet } else { Encoding::IntegerSet };
        let (form, left) =
            set::build_from(smallest, len - ranks.len(), Members::of(form, data.content()).iter(), rules);
        *data = left;
        Ok(Some(form))
    })?;
    Ok(())
}

fn srandmember(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let count = match &args[2..] {
        [] => {
            let members = read_set(reader, args[1])?;
            let member = random::one(reader, members.len()).and_then(|rank| members.at(rank));
            out.bulk_or_null(member.as_deref());
            return Ok(());
        }
        [count] => number::negatable(count)?,
        _ => return Err(Error::SYNTAX),
    };
    let members = read_set(reader, args[1])?;
    let chosen = random::elements::<_, HELD_MEMBER_BYTES>(
        reader,
        (members.len(), count),
        |rank| members.at(rank),
        |member| member.len(),
    )?;
    out.array(chosen.len());
    chosen.iter().for_each(|member| out.bulk(member));
    Ok(())
}

fn smove(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (source, destination, member) = (writer.key(args[1]), writer.key(args[2]), args[3]);
    let there = match of_record(writer.get(source))? {
        None => false,
        Some(members) => {
            let there = members.contains(member);
            of_record(writer.get(destination))?;
            there
        }
    };
    if there && args[1] != args[2] {
        remove(writer, source, &[member])?;
        add(writer, destination, &[member])?;
    }
    out.int(i64::from(there));
    Ok(())
}

/// How sets are combined.
#[derive(Clone, Copy)]
enum Operation {
    Union,
    Intersection,
    Difference,
}

/// The combination of several sets; an intersection ends at `limit` members. The order is that of the first set or, for an intersection, of the smallest one.
/// Also returns the memory that the vector holds.
fn combine<'a>(
    reader: &'a Reader<'_>,
    keys: Args<'_>,
    operation: Operation,
    limit: usize,
) -> Result<(Vec<Member<'a>>, usize), Error> {
    let mut sets = keys.iter().map(|key| read_set(reader, key)).collect::<Result<Vec<_>, _>>()?;
    if let Operation::Intersection = operation {
        sets.sort_by_key(|set| set.len());
    }
    let Some((first, others)) = sets.split_first() else { return Ok((Vec::new(), 0)) };
    let rules = &reader.keyspace().rules;
    let hold = |members: usize| reader.keyspace().admit_scratch(members, HELD_MEMBER_BYTES);
    let mut capacity = first.len().min(limit);
    hold(capacity)?;
    let members = match operation {
        Operation::Union => {
            let total: usize = sets.iter().map(|set| set.len()).sum();
            capacity = 0;
            let mut all = Vec::new();
            // Many sets with the same members need no more memory than a few.
            let mut different = first.len();
            for (n, set) in sets.iter().enumerate() {
                hold(all.len() + set.len())?;
                if all.len() + set.len() > capacity {
                    let old_bytes = capacity * HELD_MEMBER_BYTES;
                    capacity = total.min(2 * (all.len() + set.len()));
                    let other_bytes = old_bytes.max(capacity * set::DEDUPLICATED_BYTES);
                    reader.keyspace().hold(capacity * HELD_MEMBER_BYTES + other_bytes)?;
                    all.reserve_exact(capacity - all.len());
                }
                all.extend(set.iter());
                if all.len() > 4 * different || n == others.len() {
                    set::deduplicate(&mut all, rules);
                    different = all.len();
                }
            }
            all
        }
        Operation::Intersection => {
            let common = first.iter().filter(|member| others.iter().all(|set| set.contains(member)));
            collect_within(capacity, common.take(limit))
        }
        Operation::Difference => {
            let all = || others.iter().flat_map(|set| set.iter());
            let fits = |bytes| reader.keyspace().can_spare(capacity * HELD_MEMBER_BYTES + bytes);
            let merged = set::merged(first.len(), others.iter().map(|set| set.len()), all, fits, rules);
            let is_left = |member: &Member<'_>| match &merged {
                Some(others) => others.get(member).is_none(),
                None => !others.iter().any(|set| set.contains(member)),
            };
            collect_within(capacity, first.iter().filter(is_left))
        }
    };
    Ok((members, capacity * HELD_MEMBER_BYTES))
}

fn reply(reader: &Reader<'_>, keys: Args<'_>, operation: Operation, out: &mut dyn Sink) -> Outcome {
    let (members, _) = combine(reader, keys, operation, usize::MAX)?;
    out.set(members.len());
    members.iter().for_each(|member| out.bulk(member));
    Ok(())
}

fn store(writer: &mut Writer<'_>, args: Args<'_>, operation: Operation, out: &mut dyn Sink) -> Outcome {
    let (len, form, data): (usize, Encoding, Data) = {
        let reader = writer.reader();
        let (members, held_bytes) = combine(&reader, &args[2..], operation, usize::MAX)?;
        writer.admit_collection(
            args[1],
            Encoding::Set,
            members.iter().map(|member| member.len()),
            held_bytes,
        )?;
        let smallest = match operation {
            Operation::Difference if writer.rules().follows_8_6() => difference_form(&reader, &args[2..]),
            _ => Encoding::IntegerSet,
        };
        let (form, data) = set::build_from(smallest, members.len(), members.iter(), writer.rules());
        (members.len(), form, data)
    };
    let key = writer.key(args[1]);
    let event = match operation {
        Operation::Union => "sunionstore",
        Operation::Intersection => "sinterstore",
        Operation::Difference => "sdiffstore",
    };
    writer.named(event).put_result(key, form, data);
    out.count(len);
    Ok(())
}

/// The smallest form of a difference. If the other sets are small, Redis copies the first set and removes their members.
fn difference_form(reader: &Reader<'_>, keys: Args<'_>) -> Encoding {
    let sets: Vec<_> = keys.iter().filter_map(|key| reader.peek(key)?.value.set().ok()).collect();
    let rules = &reader.keyspace().rules;
    let total: usize = sets.iter().map(|set| set.len()).sum();
    match sets.first().filter(|first| first.len().saturating_mul(sets.len()) / 2 > total) {
        Some(first) if first.len() > rules.limits.set_entries.max(rules.limits.set_texts) => Encoding::Set,
        Some(first) => set::build(first.len(), first.iter(), rules).0,
        None => Encoding::IntegerSet,
    }
}

fn sinter(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    reply(reader, &args[1..], Operation::Intersection, out)
}

fn sunion(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    reply(reader, &args[1..], Operation::Union, out)
}

fn sdiff(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    reply(reader, &args[1..], Operation::Difference, out)
}

fn sinterstore(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    store(writer, args, Operation::Intersection, out)
}

fn sunionstore(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    store(writer, args, Operation::Union, out)
}

fn sdiffstore(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    store(writer, args, Operation::Difference, out)
}

fn sintercard(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let count = number::least(args[1], 1, "ERR numkeys should be greater than 0")?;
    if count > args.len() - 2 {
        return Err(Error::new("ERR Number of keys can't be greater than number of args"));
    }
    let (keys, mut options) = args[2..].split_at(count);
    let mut limit = 0;
    while let [option, rest @ ..] = options {
        let [value, rest @ ..] = rest else { return Err(Error::SYNTAX) };
        if !option.eq_ignore_ascii_case(b"limit") {
            return Err(Error::SYNTAX);
        }
        limit = number::least(value, 0, "ERR LIMIT can't be negative")?;
        options = rest;
    }
    let limit = if limit == 0 { usize::MAX } else { limit };
    out.count(combine(reader, keys, Operation::Intersection, limit)?.0.len());
    Ok(())
}

fn sscan(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    scan_elements(
        (reader, args, Scanned::Members),
        |record| record.value.set(),
        out,
        |members, step, options, found| {
            members.scan(step, |member| {
                if options.matches(&member) {
                    found.push(&member);
                }
            })
        },
    )
}
