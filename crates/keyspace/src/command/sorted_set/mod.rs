//! Sorted sets.

pub(crate) mod combine;
pub(super) mod geo;
mod range;

use super::{
    Command, Work, blocking, counted,
    generic::{Scanned, scan_elements},
    key, keys, number, random, read, write,
};
use crate::argv::lowercase;
use crate::command::Across;
use crate::{
    Args, Error, Outcome, Reader, Record, Sink, Writer,
    keyspace::database::Key,
    value::{Data, Encoding, Scored, ValueRef, double, sorted_set},
};
use range::By;
use smallvec::SmallVec;
use std::ops::Range;

pub(super) static COMMANDS: &[Command] = &[
    write("zadd", -4, zadd)
        .flags("denyoom fast")
        .keys(&[key(1, "RW update")])
        .usage("key [NX | XX] [GT | LT] [CH] [INCR] score member [score member ...]")
        .about("sorted-set", "1.2.0", "Adds or updates sorted set members"),
    write("zincrby", 4, zincrby)
        .flags("denyoom fast")
        .keys(&[key(1, "RW access update")])
        .usage("key increment member")
        .about("sorted-set", "1.2.0", "Increments a sorted set member's score"),
    write("zrem", -3, zrem)
        .flags("fast")
        .keys(&[key(1, "RW delete")])
        .usage("key member [member ...]")
        .about("sorted-set", "1.2.0", "Removes sorted set members"),
    read("zcard", 2, zcard).flags("fast").keys(&[key(1, "RO")]).usage("key").about(
        "sorted-set",
        "1.2.0",
        "Counts a sorted set's members",
    ),
    read("zscore", 3, zscore).flags("fast").keys(&[key(1, "RO access")]).usage("key member").about(
        "sorted-set",
        "1.2.0",
        "Returns a sorted set member's score",
    ),
    read("zmscore", -3, zmscore)
        .flags("fast")
        .keys(&[key(1, "RO access")])
        .usage("key member [member ...]")
        .about("sorted-set", "6.2.0", "Returns several sorted set members' scores"),
    read("zrank", -3, zrank)
        .flags("fast")
        .keys(&[key(1, "RO access")])
        .usage("key member [WITHSCORE]")
        .about("sorted-set", "2.0.0", "Returns a sorted set member's ascending rank"),
    read("zrevrank", -3, zrevrank)
        .flags("fast")
        .keys(&[key(1, "RO access")])
        .usage("key member [WITHSCORE]")
        .about("sorted-set", "2.0.0", "Returns a sorted set member's descending rank"),
    read("zrange", -4, range::zrange)
        .keys(&[key(1, "RO access")])
        .work(Work::Part(|value, args| range::selected(value, &args[2..], (None, None))))
        .usage("key start:string stop:string [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]")
        .about("sorted-set", "1.2.0", "Returns a range of a sorted set"),
    write("zrangestore", -5, range::zrangestore)
        .flags("denyoom")
        .across(Across::Values)
        .keys(&[key(1, "OW update"), key(2, "RO access")])
        .work(Work::Part(|value, args| range::selected(value, &args[3..], (None, None))))
        .usage("dst src min:string max:string [BYSCORE | BYLEX] [REV] [LIMIT offset count]")
        .about("sorted-set", "6.2.0", "Stores a range of a sorted set"),
    read("zrevrange", -4, range::zrevrange)
        .keys(&[key(1, "RO access")])
        .deprecated("6.2.0", "ZRANGE with the REV argument")
        .work(Work::Part(|value, args| range::selected(value, &args[2..], (Some(By::Rank), Some(true)))))
        .usage("key start stop [WITHSCORES]")
        .about("sorted-set", "1.2.0", "Lists sorted set members by rank range, descending"),
    read("zrangebyscore", -4, range::zrangebyscore)
        .keys(&[key(1, "RO access")])
        .deprecated("6.2.0", "ZRANGE with the BYSCORE argument")
        .work(Work::Part(|value, args| range::selected(value, &args[2..], (Some(By::Score), Some(false)))))
        .usage("key min max [WITHSCORES] [LIMIT offset count]")
        .about("sorted-set", "1.0.5", "Lists sorted set members by score range"),
    read("zrevrangebyscore", -4, range::zrevrangebyscore)
        .keys(&[key(1, "RO access")])
        .deprecated("6.2.0", "ZRANGE with the REV and BYSCORE arguments")
        .work(Work::Part(|value, args| range::selected(value, &args[2..], (Some(By::Score), Some(true)))))
        .usage("key max min [WITHSCORES] [LIMIT offset count]")
        .about("sorted-set", "2.2.0", "Lists sorted set members by score range, descending"),
    read("zrangebylex", -4, range::zrangebylex)
        .keys(&[key(1, "RO access")])
        .deprecated("6.2.0", "ZRANGE with the BYLEX argument")
        .work(Work::Part(|value, args| range::selected(value, &args[2..], (Some(By::Name), Some(false)))))
        .usage("key min:string max:string [LIMIT offset count]")
        .about("sorted-set", "2.8.9", "Lists sorted set members by lexicographic range"),
    read("zrevrangebylex", -4, range::zrevrangebylex)
        .keys(&[key(1, "RO access")])
        .deprecated("6.2.0", "ZRANGE with the REV and BYLEX arguments")
        .work(Work::Part(|value, args| range::selected(value, &args[2..], (Some(By::Name), Some(true)))))
        .usage("key max:string min:string [LIMIT offset count]")
        .about("sorted-set", "2.8.9", "Lists sorted set members by lexicographic range, descending"),
    read("zcount", 4, range::zcount).flags("fast").keys(&[key(1, "RO access")]).usage("key min max").about(
        "sorted-set",
        "2.0.0",
        "Counts sorted set members by score range",
    ),
    read("zlexcount", 4, range::zlexcount)
        .flags("fast")
        .keys(&[key(1, "RO access")])
        .usage("key min:string max:string")
        .about("sorted-set", "2.8.9", "Counts sorted set members by lexicographic range"),
    write("zremrangebyrank", 4, range::zremrangebyrank)
        .keys(&[key(1, "RW delete")])
        .work(Work::Part(|value, args| range::selected(value, &args[2..], (Some(By::Rank), Some(false)))))
        .usage("key start stop")
        .about("sorted-set", "2.0.0", "Removes sorted set members by rank range"),
    write("zremrangebyscore", 4, range::zremrangebyscore)
        .keys(&[key(1, "RW delete")])
        .work(Work::Part(|value, args| range::selected(value, &args[2..], (Some(By::Score), Some(false)))))
        .usage("key min max")
        .about("sorted-set", "1.2.0", "Removes sorted set members by score range"),
    write("zremrangebylex", 4, range::zremrangebylex)
        .keys(&[key(1, "RW delete")])
        .work(Work::Part(|value, args| range::selected(value, &args[2..], (Some(By::Name), Some(false)))))
        .usage("key min:string max:string")
        .about("sorted-set", "2.8.9", "Removes sorted set members by lexicographic range"),
    write("zpopmin", -2, zpopmin)
        .flags("fast")
        .keys(&[key(1, "RW access delete")])
        .work(Work::POPPED)
        .usage("key [count]")
        .about("sorted-set", "5.0.0", "Pops a sorted set's lowest-scoring members"),
    write("zpopmax", -2, zpopmax)
        .flags("fast")
        .keys(&[key(1, "RW access delete")])
        .work(Work::POPPED)
        .usage("key [count]")
        .about("sorted-set", "5.0.0", "Pops a sorted set's highest-scoring members"),
    write("zmpop", -4, zmpop)
        .flags("movablekeys")
        .across(Across::FirstKey)
        .keys(&[counted(1, "RW access delete")])
        .work(Work::COUNT_OR_FEW)
        .usage("numkeys key [key ...] <MIN | MAX> [COUNT count]")
        .about("sorted-set", "7.0.0", "Pops from the first non-empty sorted set"),
    write("bzpopmin", -3, bzpopmin)
        .flags("blocking fast was_noscript")
        .across(Across::FirstKey)
        .keys(&[keys(1, -2, 1, "RW access delete")])
        .usage("key [key ...] timeout:double")
        .about("sorted-set", "5.0.0", "Pops a sorted set's lowest-scoring member, or blocks"),
    write("bzpopmax", -3, bzpopmax)
        .flags("blocking fast was_noscript")
        .across(Across::FirstKey)
        .keys(&[keys(1, -2, 1, "RW access delete")])
        .usage("key [key ...] timeout:double")
        .about("sorted-set", "5.0.0", "Pops a sorted set's highest-scoring member, or blocks"),
    write("bzmpop", -5, bzmpop)
        .flags("blocking movablekeys timeout_first")
        .across(Across::FirstKey)
        .keys(&[counted(2, "RW access delete")])
        .work(Work::COUNT_OR_FEW)
        .usage("timeout:double numkeys key [key ...] <MIN | MAX> [COUNT count]")
        .about("sorted-set", "7.0.0", "Pops from the first non-empty sorted set, or blocks"),
    read("zrandmember", -2, zrandmember)
        .keys(&[key(1, "RO access")])
        .tips("nondeterministic_output")
        .work(Work::COUNT_BEHIND_KEY)
        .usage("key [count [WITHSCORES]]")
        .about("sorted-set", "6.2.0", "Returns random sorted set members"),
    read("zunion", -3, combine::zunion)
        .flags("movablekeys")
        .across(Across::Values)
        .keys(&[counted(1, "RO access")])
        .usage(
            "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM | MIN | MAX>] [WITHSCORES]",
        )
        .about("sorted-set", "6.2.0", "Computes a sorted set union"),
    write("zunionstore", -4, combine::zunionstore)
        .flags("denyoom movablekeys")
        .across(Across::Values)
        .keys(&[key(1, "OW update"), counted(2, "RO access")])
        .usage(
            "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM | MIN | MAX>]",
        )
        .about("sorted-set", "2.0.0", "Stores a sorted set union"),
    read("zinter", -3, combine::zinter)
        .flags("movablekeys")
        .across(Across::Intersection)
        .keys(&[counted(1, "RO access")])
        .usage(
            "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM | MIN | MAX>] [WITHSCORES]",
        )
        .about("sorted-set", "6.2.0", "Computes a sorted set intersection"),
    write("zinterstore", -4, combine::zinterstore)
        .flags("denyoom movablekeys")
        .across(Across::Intersection)
        .keys(&[key(1, "OW update"), counted(2, "RO access")])
        .usage(
            "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM | MIN | MAX>]",
        )
        .about("sorted-set", "2.0.0", "Stores a sorted set intersection"),
    read("zintercard", -3, combine::zintercard)
        .flags("movablekeys")
        .across(Across::Intersection)
        .keys(&[counted(1, "RO access")])
        .usage("numkeys key [key ...] [LIMIT limit]")
        .about("sorted-set", "7.0.0", "Counts the members of a sorted set intersection"),
    read("zdiff", -3, combine::zdiff)
        .flags("movablekeys")
        .across(Across::Difference)
        .keys(&[counted(1, "RO access")])
        .usage("numkeys key [key ...] [WITHSCORES]")
        .about("sorted-set", "6.2.0", "Computes a sorted set difference"),
    write("zdiffstore", -4, combine::zdiffstore)
        .flags("denyoom movablekeys")
        .across(Across::Difference)
        .keys(&[key(1, "OW update"), counted(2, "RO access")])
        .usage("destination numkeys key [key ...]")
        .about("sorted-set", "6.2.0", "Stores a sorted set difference"),
    read("zscan", -3, zscan)
        .keys(&[key(1, "RO access")])
        .tips("nondeterministic_output")
        .work(Work::COUNT_OR_FEW)
        .usage("key cursor [MATCH pattern] [COUNT count]")
        .about("sorted-set", "2.8.0", "Scans a sorted set with a cursor"),
];

fn of_record(record: Option<Record<'_>>) -> Result<Option<Scored<'_>>, Error> {
    record.map(|record| record.value.sorted_set()).transpose()
}

/// The sorted set that a command changes, and its form.
fn of_data(form: Option<Encoding>, data: &Data) -> Result<(Scored<'_>, Encoding), Error> {
    let members = ValueRef::of_data(form, data).map(|value| value.sorted_set()).transpose()?;
    Ok((members.unwrap_or_default(), form.unwrap_or(Encoding::SmallSortedSet)))
}

fn read_sorted_set<'a>(reader: &'a Reader<'_>, key: &[u8]) -> Result<Scored<'a>, Error> {
    Ok(of_record(reader.get(key))?.unwrap_or_default())
}

/// Values for each member of a command, which usually has one.
type Few<T> = SmallVec<T, 2>;

/// The conditions of ZADD.
#[derive(Clone, Copy, Default)]
struct Conditions {
    only_new: bool,
    only_existing: bool,
    only_greater: bool,
    only_less: bool,
    /// Whether scores are added to those that members have.
    adds: bool,
}

impl Conditions {
    /// The score that a member gets; `None` when it is not to be changed.
    fn decide(self, old: Option<f64>, score: f64) -> Result<Option<f64>, Error> {
        let Some(old) = old else { return Ok((!self.only_existing).then_some(score)) };
        if self.only_new {
            return Ok(None);
        }
        let score = if self.adds { old + score } else { score };
        if score.is_nan() {
            return Err(Error::new("ERR resulting score is not a number (NaN)"));
        }
        let is_refused = self.only_greater && score <= old || self.only_less && score >= old;
        Ok((!is_refused).then_some(score))
    }
}

/// The effect of ZADD.
#[derive(Default)]
struct Added {
    new: usize,
    changed: usize,
    /// The score of the last member; `None` when it was not to be changed.
    score: Option<f64>,
}

fn add(
    writer: &mut Writer<'_>,
    key: Key<'_>,
    conditions: Conditions,
    pairs: &[(f64, &[u8])],
) -> Result<Added, Error> {
    let mut added = Added::default();
    let numbers: Few<[u8; 8]> = pairs.iter().map(|(score, _)| score.to_bits().to_le_bytes()).collect();
    let detail: Few<&[u8]> =
        pairs.iter().zip(&numbers).flat_map(|((_, member), score)| [&score[..], member]).collect();
    // Redis converts by the number of arguments, whether the members are new or not.
    let is_many = pairs.len() > writer.rules().limits.sorted_set_entries && writer.rules().follows_8_6();
    if is_many && writer.get(key).is_some_and(|record| record.form == Encoding::SmallSortedSet) {
        writer.reencode(key, sorted_set::make_large);
    }
    writer.try_change(key, "zadd", &detail, |form, data, rules| {
        let form = form
            .or_else(|| (is_many && !conditions.only_existing).then(|| sorted_set::make_large(data, rules)));
        let (mut known, mut form) = of_data(form, data)?;
        for (score, member) in pairs {
            let old = known.score(member);
            // Only an addition can fail, and it has one pair.
            added.score = conditions.decide(old, *score)?;
            if let Some(score) = added.score.filter(|score| Some(*score) != old) {
                form = sorted_set::put(data, (member, score), form, rules);
                if old.is_some() { added.changed += 1 } else { added.new += 1 }
            }
            known = Scored::of(data.content());
        }
        Ok((added.changed + added.new > 0).then_some(form))
    })?;
    Ok(added)
}

fn zadd(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    add_command(writer, args, Conditions::default(), out)
}

fn zincrby(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    add_command(writer, args, Conditions { adds: true, ..Conditions::default() }, out)
}

fn add_command(
    writer: &mut Writer<'_>,
    args: Args<'_>,
    mut conditions: Conditions,
    out: &mut dyn Sink,
) -> Outcome {
    let (mut counts_changed, mut pairs) = (false, &args[2..]);
    // Most scores are seen to be no option without a copy.
    while let [option @ [b'A'..=b'z', ..], rest @ ..] = pairs {
        match lowercase(option).as_slice() {
            b"nx" => conditions.only_new = true,
            b"xx" => conditions.only_existing = true,
            b"gt" => conditions.only_greater = true,
            b"lt" => conditions.only_less = true,
            b"ch" => counts_changed = true,
            b"incr" => conditions.adds = true,
            _ => break,
        }
        pairs = rest;
    }
    let Conditions { only_new, only_existing, only_greater, only_less, adds } = conditions;
    if pairs.is_empty() || !pairs.len().is_multiple_of(2) {
        return Err(Error::SYNTAX);
    }
    if only_new && only_existing {
        return Err(Error::new("ERR XX and NX options at the same time are not compatible"));
    }
    if only_greater && (only_new || only_less) || only_less && only_new {
        return Err(Error::new("ERR GT, LT, and/or NX options at the same time are not compatible"));
    }
    if adds && pairs.len() > 2 {
        return Err(Error::new("ERR INCR option supports a single increment-element pair"));
    }
    let score = |pair: &[&'_ [u8]]| double::parse(pair[0]).ok_or(Error::NOT_A_FLOAT);
    let pairs = pairs.as_chunks::<2>().0.iter().map(|pair| Ok((score(pair)?, pair[1])));
    let pairs: Few<(f64, &[u8])> = pairs.collect::<Result<_, Error>>()?;
    let key = writer.key(args[1]);
    if conditions.adds {
        writer.named("zincr");
    }
    let added = add(writer, key, conditions, &pairs)?;
    match added.score {
        _ if !adds => out.count(added.new + if counts_changed { added.changed } else { 0 }),
        score => double_or_null(writer.rules().level, score, out),
    }
    Ok(())
}

fn zrem(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let key = writer.key(args[1]);
    let mut removed = 0;
    writer.try_change(key, "zrem", &args[2..], |form, data, _| {
        let (_, form) = of_data(form, data)?;
        removed = args[2..].iter().filter(|member| sorted_set::remove(data, member)).count();
        Ok((removed > 0).then_some(form))
    })?;
    out.count(removed);
    Ok(())
}

/// Removes the members whose ranks `choose` finds in the sorted set. They must depend on nothing but the set and `detail`. Returns false when
/// there is no sorted set.
fn remove(
    writer: &mut Writer<'_>,
    key: Key<'_>,
    event: &'static str,
    detail: &[&[u8]],
    choose: impl FnOnce(Scored<'_>) -> Range<usize>,
) -> Result<bool, Error> {
    let (mut is_there, mut is_whole) = (false, false);
    writer.try_change(key, event, detail, |form, data, _| {
        is_there = form.is_some();
        let (members, form) = of_data(form, data)?;
        if !is_there {
            return Ok(None);
        }
        let ranks = choose(members);
        // A large set is freed elsewhere.
        is_whole = ranks.len() == members.len();
        if is_whole || ranks.is_empty() {
            return Ok(None);
        }
        sorted_set::remove_ranks(data, ranks);
        Ok(Some(form))
    })?;
    if is_whole {
        writer.named(event).remove(key);
    }
    Ok(is_there)
}

fn zcard(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    out.count(read_sorted_set(reader, args[1])?.len());
    Ok(())
}

fn double_or_null(level: u16, score: Option<f64>, out: &mut dyn Sink) {
    match score {
        Some(score) => double::reply(level, score, out),
        None => out.null(),
    }
}

fn zscore(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    double_or_null(reader.keyspace().rules.level, read_sorted_set(reader, args[1])?.score(args[2]), out);
    Ok(())
}

fn zmscore(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let members = read_sorted_set(reader, args[1])?;
    out.array(args.len() - 2);
    args[2..]
        .iter()
        .for_each(|member| double_or_null(reader.keyspace().rules.level, members.score(member), out));
    Ok(())
}

/// ZRANK and ZREVRANK.
fn rank(reader: &Reader<'_>, args: Args<'_>, end: End, out: &mut dyn Sink) -> Outcome {
    let with_score = match &args[3..] {
        [] => false,
        [option] if option.eq_ignore_ascii_case(b"withscore") => true,
        [_] => return Err(Error::SYNTAX),
        _ => return Err(Error::wrong_arity(if end == End::Lowest { "zrank" } else { "zrevrank" })),
    };
    let members = read_sorted_set(reader, args[1])?;
    let found = members.rank(args[2]);
    let place = |rank: usize| if end == End::Lowest { rank } else { members.len() - 1 - rank };
    match (found, with_score) {
        (Some((rank, _)), false) => out.count(place(rank)),
        (Some((rank, score)), true) => {
            out.array(2);
            out.count(place(rank));
            double::reply(reader.keyspace().rules.level, score, out);
        }
        (None, false) => out.null(),
        (None, true) => out.null_array(),
    }
    Ok(())
}

fn zrank(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    rank(reader, args, End::Lowest, out)
}

fn zrevrank(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    rank(reader, args, End::Highest, out)
}

/// One of the two ends of a sorted set.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Lowest,
    Highest,
}

impl End {
    /// The event when members are removed here.
    fn event(self) -> &'static str {
        if self == End::Lowest { "zpopmin" } else { "zpopmax" }
    }
}

/// Removes up to `count` members from an end of a sorted set. `reply` gets their number and them. Returns false when there is no sorted set.
fn pop(
    writer: &mut Writer<'_>,
    key: Key<'_>,
    (end, count): (End, usize),
    reply: impl FnOnce(usize, &mut dyn Iterator<Item = (&[u8], f64)>),
) -> Result<bool, Error> {
    remove(writer, key, end.event(), &[&count.to_le_bytes()], |members| {
        let len = members.len();
        let count = count.min(len);
        let ranks = if end == End::Lowest { 0..count } else { len - count..len };
        match end {
            _ if count == 1 => reply(count, &mut members.at(ranks.start).into_iter()),
            End::Lowest => reply(count, &mut members.iter(0).take(count)),
            End::Highest => reply(count, &mut members.iter_back(len).take(count)),
        }
        ranks
    })
}

fn pop_command(writer: &mut Writer<'_>, args: Args<'_>, end: End, out: &mut dyn Sink) -> Outcome {
    let count = match &args[2..] {
        [] => None,
        [count] => Some(number::count(count)?),
        _ => return Err(Error::SYNTAX),
    };
    let key = writer.key(args[1]);
    let level = writer.rules().level;
    let is_there = pop(writer, key, (end, count.unwrap_or(1)), |len, popped| {
        match count {
            Some(_) => out.pairs(len),
            None => out.array(2),
        }
        for (member, score) in popped {
            if count.is_some() {
                out.pair();
            }
            out.bulk(member);
            double::reply(level, score, out);
        }
    })?;
    if !is_there {
        out.array(0);
    }
    Ok(())
}

fn zpopmin(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    pop_command(writer, args, End::Lowest, out)
}

fn zpopmax(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    pop_command(writer, args, End::Highest, out)
}

fn zmpop(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    if !pop_several(writer, &args[1..], out)? {
        out.null_array();
    }
    Ok(())
}

fn bzmpop(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    blocking::check_timeout(args[1], writer)?;
    if !pop_several(writer, &args[2..], out)? {
        writer.wait(args, None, out)?;
    }
    Ok(())
}

fn bzpopmin(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    pop_or_wait(writer, args, End::Lowest, out)
}

fn bzpopmax(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    pop_or_wait(writer, args, End::Highest, out)
}

fn pop_or_wait(writer: &mut Writer<'_>, args: Args<'_>, end: End, out: &mut dyn Sink) -> Outcome {
    let (timeout, names) = args[1..].split_last().ok_or(Error::SYNTAX)?;
    blocking::check_timeout(timeout, writer)?;
    for name in names {
        let key = writer.key(name);
        if !writer.serves(name) {
            continue;
        }
        let level = writer.rules().level;
        let is_there = pop(writer, key, (end, 1), |_, popped| {
            out.array(3);
            out.bulk(name);
            for (member, score) in popped {
                out.bulk(member);
                double::reply(level, score, out);
            }
        })?;
        if is_there {
            return Ok(());
        }
    }
    writer.wait(args, None, out)
}

/// Removes members of the first sorted set that has any; returns false when there is none. `args` begin with the number of keys.
fn pop_several(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Result<bool, Error> {
    let (keys, options) = number::keys(args)?;
    let [end, options @ ..] = options else { return Err(Error::SYNTAX) };
    let end = match lowercase(end).as_slice() {
        b"min" => End::Lowest,
        b"max" => End::Highest,
        _ => return Err(Error::SYNTAX),
    };
    let count = number::pop_count(options)?;
    for name in keys {
        let key = writer.key(name);
        if !writer.serves(name) {
            continue;
        }
        let level = writer.rules().level;
        let is_there = pop(writer, key, (end, count), |len, popped| {
            out.array(2);
            out.bulk(name);
            out.array(len);
            for (member, score) in popped {
                out.array(2);
                out.bulk(member);
                double::reply(level, score, out);
            }
        })?;
        if is_there {
            return Ok(true);
        }
    }
    Ok(false)
}

fn zrandmember(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let Some(count) = args.get(2) else {
        let members = read_sorted_set(reader, args[1])?;
        let found = random::one(reader, members.len()).and_then(|rank| members.at(rank));
        out.bulk_or_null(found.map(|(member, _)| member));
        return Ok(());
    };
    let (count, with_scores) = random::options(count, &args[3..], "withscores")?;
    let members = read_sorted_set(reader, args[1])?;
    let chosen = random::elements::<_, 24>(
        reader,
        (members.len(), count),
        |rank| members.at(rank),
        |(member, _)| member.len(),
    )?;
    reply(reader.keyspace().rules.level, chosen.len(), chosen.into_iter(), with_scores, out);
    Ok(())
}

/// Writes members, and their scores if the client wants them.
fn reply<M: AsRef<[u8]>>(
    level: u16,
    len: usize,
    members: impl Iterator<Item = (M, f64)>,
    with_scores: bool,
    out: &mut dyn Sink,
) {
    if with_scores {
        out.pairs(len);
    } else {
        out.array(len);
    }
    for (member, score) in members {
        if with_scores {
            out.pair();
            out.bulk(member.as_ref());
            double::reply(level, score, out);
        } else {
            out.bulk(member.as_ref());
        }
    }
}

fn zscan<'a>(reader: &'a Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let members = |record: Record<'a>| Ok((record.value.sorted_set()?, record.form));
    scan_elements((reader, args, Scanned::Members), members, out, |(members, form), step, options, found| {
        // Redis still prints the scores of a skiplist with 17 digits here.
        let is_short = reader.keyspace().rules.follows_8_6() && form == Encoding::SmallSortedSet;
        let format = if is_short { double::format } else { double::format_17 };
        members.scan(step, |member, score| {
            if options.matches(member) {
                found.push(member);
                found.push(format(score).as_bytes());
            }
        })
    })
}
