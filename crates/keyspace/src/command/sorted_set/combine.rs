//! Unions, intersections and differences of sorted sets and sets.

use super::reply;
use crate::command::options::{Keyword, apply_all, assign, keyword};
use crate::value::collect_within;
use crate::{
    Args, Error, Outcome, Reader, Sink, Writer,
    command::number,
    value::{Data, Encoding, Member, Members, Rules, Scored, ValueRef, double, set, sorted_set},
};
use crate::{Keyspace, scratch};
use kvorum_value::allocation::charge;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Union,
    Intersection,
    Difference,
}

/// The use that a command makes of the result; its options depend on that.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Use {
    Reply,
    Store,
    Count,
}

/// A sorted set, or a set whose members all have the score 1.
#[derive(Clone, Copy)]
enum Source<'a> {
    SortedSet(Scored<'a>),
    Set(Members<'a>),
}

impl<'a> Source<'a> {
    fn of(reader: &'a Reader<'_>, key: &[u8]) -> Result<Source<'a>, Error> {
        match reader.get(key) {
            None => Ok(Source::Set(Members::default())),
            Some(record) => Source::of_value(record.value).ok_or(Error::WRONG_TYPE),
        }
    }

    fn of_value(value: ValueRef<'a>) -> Option<Source<'a>> {
        match value {
            ValueRef::SortedSet(members) => Some(Source::SortedSet(members)),
            ValueRef::Set(members) => Some(Source::Set(members)),
            _ => None,
        }
    }

    fn len(self) -> usize {
        match self {
            Source::SortedSet(members) => members.len(),
            Source::Set(members) => members.len(),
        }
    }

    fn score(self, member: &[u8]) -> Option<f64> {
        match self {
            Source::SortedSet(members) => members.score(member),
            Source::Set(members) => members.contains(member).then_some(1.0),
        }
    }

    /// Large sources have their members in the same order here, so look-ups in one for the members of another read memory in order.
    fn iter(self) -> Box<dyn Iterator<Item = (Member<'a>, f64)> + 'a> {
        match self {
            Source::SortedSet(members) => {
                Box::new(members.by_name().map(|(member, score)| (Member::Text(member), score)))
            }
            Source::Set(members) => Box::new(members.iter().map(|member| (member, 1.0))),
        }
    }
}

/// The length of a set or a sorted set; 0 for any other value.
pub(crate) fn member_count(value: ValueRef<'_>) -> usize {
    Source::of_value(value).map_or(0, Source::len)
}

/// A part of a set or sorted set that has the same intersection with `other`; `None` for any other value. Further
/// members fill it up to `len`, because the lengths of the inputs decide in which order their scores are added.
pub(crate) fn narrowed(
    value: ValueRef<'_>,
    other: Option<ValueRef<'_>>,
    len: usize,
    rules: &Rules,
) -> Option<(Encoding, Data)> {
    let source = Source::of_value(value)?;
    let other = other.and_then(Source::of_value).unwrap_or(Source::Set(Members::default()));
    let common = other.iter().filter_map(|(member, _)| source.score(&member).map(|score| (member, score)));
    let mut entries: Vec<_> = common.collect();
    let further = source.iter().filter(|(member, _)| other.score(member).is_none());
    entries.extend(further.take(len.saturating_sub(entries.len())));
    Some(match source {
        Source::Set(_) => set::build(entries.len(), entries.iter().map(|(member, _)| member), rules),
        Source::SortedSet(_) => {
            entries.sort_unstable_by(|(a, score_a), (b, score_b)| {
                sorted_set::compare((a, *score_a), (b, *score_b))
            });
            // A small one would lose the signs of zeros.
            sorted_set::put_all(entries.iter().map(|(member, score)| (&**member, *score)), true, rules)
        }
    })
}

/// How the scores of one member become one.
#[derive(Clone, Copy)]
enum Aggregate {
    Sum,
    Min,
    Max,
}

impl Aggregate {
    fn of(self, a: f64, b: f64) -> f64 {
        match self {
            Aggregate::Sum => number_or_zero(a + b),
            // `f64::min` may choose either zero, and then replicas would differ.
            Aggregate::Min => {
                if b < a {
                    b
                } else {
                    a
                }
            }
            Aggregate::Max => {
                if b > a {
                    b
                } else {
                    a
                }
            }
        }
    }
}

/// Infinities that cancel each other count as 0.
fn number_or_zero(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// The arguments of a command, from the number of keys on.
struct Combination<'a> {
    sources: Vec<(Source<'a>, f64)>,
    used: Use,
    combines_scores: bool,
    aggregate: Aggregate,
    with_scores: bool,
    limit: usize,
    /// The most members that it holds at once.
    held: usize,
    keyspace: &'a Keyspace,
}

/// A member with its score, behind the hash by which a union merges it.
type Entry<'a> = (u32, (Member<'a>, f64));

const HELD_BYTES: usize = charge::<Entry<'_>>(56);

impl<'a> Combination<'a> {
    fn keywords<'k>() -> [Keyword<'k, Self>; 4] {
        [
            keyword("aggregate", 1, Self::aggregate_by).when(|it| it.combines_scores),
            keyword("limit", 1, Self::limit_to).when(|it| it.used == Use::Count),
            keyword("weights", 0, Self::weigh)
                .when(|it| it.combines_scores)
                .with_more_values(|it, _| it.sources.len()),
            keyword::<Self>("withscores", 0, |it, _| assign(&mut it.with_scores, true))
                .when(|it| it.used == Use::Reply),
        ]
    }

    fn aggregate_by(&mut self, function: Args<'_>) -> Outcome {
        let functions = [(b"max", Aggregate::Max), (b"min", Aggregate::Min), (b"sum", Aggregate::Sum)];
        let named = functions.into_iter().find(|(name, _)| name.eq_ignore_ascii_case(function[0]));
        assign(&mut self.aggregate, named.ok_or(Error::SYNTAX)?.1)
    }

    fn limit_to(&mut self, count: Args<'_>) -> Outcome {
        let count = number::least(count[0], 0, "ERR LIMIT can't be negative")?;
        assign(&mut self.limit, if count == 0 { usize::MAX } else { count })
    }

    fn weigh(&mut self, weights: Args<'_>) -> Outcome {
        for (source, weight) in self.sources.iter_mut().zip(weights) {
            source.1 = double::parse(weight).ok_or(Error::new("ERR weight value is not a float"))?;
        }
        Ok(())
    }

    fn parse(
        reader: &'a Reader<'_>,
        args: Args<'_>,
        (name, operation, used): (&str, Operation, Use),
    ) -> Result<Combination<'a>, Error> {
        let count = number::integer(args[0])?;
        let Some(count) = usize::try_from(count).ok().filter(|count| *count > 0) else {
            return Err(Error::owned(format!("ERR at least 1 input key is needed for '{name}' command")));
        };
        let (keys, options) = args[1..].split_at_checked(count).ok_or(Error::SYNTAX)?;
        reader.keyspace().hold(2 * count * size_of::<(Source<'_>, f64)>())?;
        let sources = keys.iter().map(|key| Ok((Source::of(reader, key)?, 1.0)));
        let plain = Combination {
            sources: sources.collect::<Result<_, Error>>()?,
            used,
            combines_scores: operation != Operation::Difference && used != Use::Count,
            aggregate: Aggregate::Sum,
            with_scores: false,
            limit: usize::MAX,
            held: 0,
            keyspace: reader.keyspace(),
        };
        let mut parsed = apply_all(&Self::keywords(), plain, options)?;
        let mut lens = parsed.sources.iter().map(|(source, _)| source.len());
        parsed.held = match operation {
            Operation::Union => lens.fold(0, usize::saturating_add),
            Operation::Intersection => lens.min().unwrap_or(0).min(parsed.limit),
            Operation::Difference => lens.next().unwrap_or(0),
        };
        // Sorting takes half as much again.
        reader.keyspace().admit_scratch(parsed.held, 3 * HELD_BYTES / 2)?;
        if operation == Operation::Union {
            let bytes = parsed.held * HELD_BYTES;
            reader.keyspace().hold(bytes + scratch::sort_bytes(bytes))?;
        }
        Ok(parsed)
    }

    /// The members of the result, by score and name.
    fn sorted(self, operation: Operation) -> Vec<Entry<'a>> {
        let mut result = self.run(operation);
        result.sort_unstable_by(|(_, (a, score_a)), (_, (b, score_b))| {
            sorted_set::compare((a, *score_a), (b, *score_b))
        });
        result
    }

    /// The members of the result, in any order.
    fn run(mut self, operation: Operation) -> Vec<Entry<'a>> {
        let rules: &Rules = &self.keyspace.rules;
        let weighted = |score: f64, weight: f64| number_or_zero(score * weight);
        // Scores are added in the order that Redis has, because the order decides how a sum is rounded.
        if operation != Operation::Difference {
            self.sources.sort_by_key(|(source, _)| source.len());
        }
        let Some(((first, first_weight), others)) = self.sources.split_first() else { return Vec::new() };
        match operation {
            Operation::Difference => {
                let fits = |bytes| self.keyspace.can_spare(self.held * HELD_BYTES + bytes);
                let all = || others.iter().flat_map(|(source, _)| source.iter()).map(|(member, _)| member);
                let merged =
                    set::merged(first.len(), others.iter().map(|(source, _)| source.len()), all, fits, rules);
                let is_left = |(member, _): &(Member<'_>, f64)| match &merged {
                    Some(others) => others.get(member).is_none(),
                    None => !others.iter().any(|(source, _)| source.score(member).is_some()),
                };
                collect_within(self.held, first.iter().filter(is_left).map(|entry| (0, entry)))
            }
            Operation::Intersection => {
                let in_all = |(member, score): (Member<'a>, f64)| {
                    let mut total = weighted(score, *first_weight);
                    for (source, weight) in others {
                        // May be NaN; then a sum is 0, and the least and the greatest stay what they were.
                        total = self.aggregate.of(total, source.score(&member)? * weight);
                    }
                    Some((0, (member, total)))
                };
                collect_within(self.held, first.iter().filter_map(in_all).take(self.limit))
            }
            Operation::Union => {
                let all = self.sources.iter().flat_map(|(source, weight)| {
                    source.iter().map(|(member, score)| (member, weighted(score, *weight)))
                });
                let hashed = all.map(|entry| (rules.hash(&entry.0), entry));
                let mut all = collect_within(self.held, hashed);
                // In the order of hashes, the members of large sources only have to be merged.
                all.sort_by(|(hash_a, (a, _)), (hash_b, (b, _))| hash_a.cmp(hash_b).then_with(|| a.cmp(b)));
                all.dedup_by(|(_, (member, score)), (_, (kept, total))| {
                    let is_same = **member == **kept;
                    if is_same {
                        *total = self.aggregate.of(*total, *score);
                    }
                    is_same
                });
                all
            }
        }
    }
}

fn show(
    reader: &Reader<'_>,
    args: Args<'_>,
    (name, operation): (&'static str, Operation),
    out: &mut dyn Sink,
) -> Outcome {
    let combination = Combination::parse(reader, &args[1..], (name, operation, Use::Reply))?;
    let with_scores = combination.with_scores;
    let members = combination.sorted(operation);
    reply(
        reader.keyspace().rules.level,
        members.len(),
        members.into_iter().map(|(_, entry)| entry),
        with_scores,
        out,
    );
    Ok(())
}

fn store(
    writer: &mut Writer<'_>,
    args: Args<'_>,
    (name, operation): (&'static str, Operation),
    out: &mut dyn Sink,
) -> Outcome {
    let (len, (form, data)) = {
        let reader = writer.reader();
        let combination = Combination::parse(&reader, &args[2..], (name, operation, Use::Store))?;
        let held_bytes = combination.held * HELD_BYTES;
        let members = combination.sorted(operation);
        writer.admit_collection(
            args[1],
            Encoding::SortedSet,
            members.iter().map(|(_, (member, _))| member.len()),
            held_bytes,
        )?;
        let entries = members.iter().map(|(_, (member, score))| (&**member, *score));
        (members.len(), sorted_set::build(entries, writer.rules()))
    };
    let key = writer.key(args[1]);
    writer.named(name).put_result(key, form, data);
    out.count(len);
    Ok(())
}

pub(super) fn zunion(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    show(reader, args, ("zunion", Operation::Union), out)
}

pub(super) fn zinter(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    show(reader, args, ("zinter", Operation::Intersection), out)
}

pub(super) fn zdiff(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    show(reader, args, ("zdiff", Operation::Difference), out)
}

pub(super) fn zunionstore(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    store(writer, args, ("zunionstore", Operation::Union), out)
}

pub(super) fn zinterstore(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    store(writer, args, ("zinterstore", Operation::Intersection), out)
}

pub(super) fn zdiffstore(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    store(writer, args, ("zdiffstore", Operation::Difference), out)
}

pub(super) fn zintercard(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let about = ("zintercard", Operation::Intersection, Use::Count);
    out.count(Combination::parse(reader, &args[1..], about)?.run(Operation::Intersection).len());
    Ok(())
}
