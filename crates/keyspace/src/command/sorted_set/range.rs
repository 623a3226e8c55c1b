//! Ranges of sorted sets: by rank, by score and by name.
//!
//! Every range becomes a range of ranks first, in logarithmic time; the commands differ only in what they do with that.

use super::{read_sorted_set, remove, reply};
use crate::command::options::{Keyword, apply_all, assign, keyword};
use crate::{
    Args, Error, Outcome, Reader, Sink, Writer,
    command::number,
    reply::error::until_zero,
    value::{Scored, ValueRef, double, sorted_set},
};
use std::ops::Range;

/// The kind of a range's ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum By {
    Rank,
    Score,
    Name,
}

/// One end of a range of scores.
#[derive(Clone, Copy)]
struct Score {
    score: f64,
    is_excluded: bool,
}

/// One end of a range of names.
#[derive(Clone, Copy)]
enum Name<'a> {
    First,
    Last,
    At { name: &'a [u8], is_excluded: bool },
}

/// The ends of a range, the lower one first.
#[derive(Clone, Copy)]
enum Ends<'a> {
    Ranks(i64, i64),
    Scores(Score, Score),
    Names(Name<'a>, Name<'a>),
}

impl Score {
    fn parse(text: &[u8]) -> Result<Score, Error> {
        // Redis takes the text for a C string, which ends at a zero byte.
        let text = until_zero(text);
        let number = text.strip_prefix(b"(");
        let score =
            double::parse_any(number.unwrap_or(text)).ok_or(Error::new("ERR min or max is not a float"))?;
        Ok(Score { score, is_excluded: number.is_some() })
    }
}

impl<'a> Name<'a> {
    fn parse(text: &'a [u8]) -> Result<Name<'a>, Error> {
        match text {
            b"-" => Ok(Name::First),
            b"+" => Ok(Name::Last),
            [b'(', name @ ..] => Ok(Name::At { name, is_excluded: true }),
            [b'[', name @ ..] => Ok(Name::At { name, is_excluded: false }),
            _ => Err(Error::new("ERR min or max not valid string range item")),
        }
    }

    /// Whether a member is in a range that begins here.
    fn begins_before(self, member: &[u8]) -> bool {
        match self {
            Name::First => true,
            Name::Last => false,
            Name::At { name, is_excluded } => member > name || member == name && !is_excluded,
        }
    }

    /// Whether a member is in a range that ends here.
    fn ends_behind(self, member: &[u8]) -> bool {
        match self {
            Name::First => false,
            Name::Last => true,
            Name::At { name, is_excluded } => member < name || member == name && !is_excluded,
        }
    }
}

/// The ranks of the members between two names. If members have different scores, the names are in no order. Then the range has the members that
/// Redis finds in a small sorted set.
fn between(members: Scored<'_>, low: Name<'_>, high: Name<'_>) -> Range<usize> {
    let is_in = |rank: Option<usize>, fits: &dyn Fn(&[u8]) -> bool| {
        rank.and_then(|rank| members.at(rank)).is_some_and(|(member, _)| fits(member))
    };
    let is_reversed =
        matches!((low, high), (Name::At { name: low, .. }, Name::At { name: high, .. }) if low > high);
    let last = members.len().checked_sub(1);
    let reaches = is_in(last, &|member| low.begins_before(member))
        && is_in(Some(0), &|member| high.ends_behind(member));
    if is_reversed || !reaches {
        return 0..0;
    }
    let start = members.partition(0, |member| !low.begins_before(member));
    start..members.partition(start, |member| high.ends_behind(member))
}

impl<'a> Ends<'a> {
    fn parse(by: By, low: &'a [u8], high: &'a [u8]) -> Result<Ends<'a>, Error> {
        Ok(match by {
            By::Rank => Ends::Ranks(number::integer(low)?, number::integer(high)?),
            By::Score => Ends::Scores(Score::parse(low)?, Score::parse(high)?),
            By::Name => Ends::Names(Name::parse(low)?, Name::parse(high)?),
        })
    }

    /// The ranks of the members in the range. Ranks that a client gives count from the highest member if `is_reversed`.
    fn ranks(self, members: Scored<'_>, is_reversed: bool) -> Range<usize> {
        match self {
            Ends::Ranks(start, end) => {
                let len = members.len();
                let ranks = number::range((start, end), len);
                if is_reversed { len - ranks.end..len - ranks.start } else { ranks }
            }
            Ends::Scores(low, high) => {
                let start = members.below(low.score, low.is_excluded);
                start..members.below(high.score, !high.is_excluded).max(start)
            }
            Ends::Names(low, high) => between(members, low, high),
        }
    }
}

/// The arguments of ZRANGE and similar commands.
struct Selection<'a> {
    ends: Ends<'a>,
    is_reversed: bool,
    with_scores: bool,
    /// How many members are skipped, and how many follow at most.
    limit: Option<(i64, i64)>,
}

/// The options of ZRANGE. Commands such as ZREVRANGE imply some, which then cannot be given.
#[derive(Default)]
struct Options {
    by: Option<By>,
    is_reversed: Option<bool>,
    stores: bool,
    with_scores: bool,
    limit: Option<(i64, i64)>,
}

impl<'a> Options {
    const KEYWORDS: &'a [Keyword<'a, Self>] = &[
        keyword::<Self>("bylex", 0, |it, _| assign(&mut it.by, By::Name)).when(|it| it.by.is_none()),
        keyword::<Self>("byscore", 0, |it, _| assign(&mut it.by, By::Score)).when(|it| it.by.is_none()),
        keyword("limit", 2, |it, values| assign(&mut it.limit, number::offset_and_count(values)?)),
        keyword::<Self>("rev", 0, |it, _| assign(&mut it.is_reversed, true))
            .when(|it| it.is_reversed.is_none()),
        keyword::<Self>("withscores", 0, |it, _| assign(&mut it.with_scores, true)).when(|it| !it.stores),
    ];
}

impl<'a> Selection<'a> {
    /// Parses the arguments behind the key.
    fn parse(args: Args<'a>, implied: Options) -> Result<Selection<'a>, Error> {
        let Options { by, is_reversed, with_scores, limit, .. } =
            apply_all(Options::KEYWORDS, implied, &args[2..])?;
        let is_reversed = is_reversed == Some(true);
        let ends = match (by.unwrap_or(By::Rank), limit) {
            (By::Rank, None | Some((_, -1))) => Ends::parse(By::Rank, args[0], args[1]),
            (By::Rank, _) => Err(Error::new(
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
            )),
            (By::Name, _) if with_scores => {
                Err(Error::new("ERR syntax error, WITHSCORES not supported in combination with BYLEX"))
            }
            (by, _) if is_reversed => Ends::parse(by, args[1], args[0]),
            (by, _) => Ends::parse(by, args[0], args[1]),
        }?;
        Ok(Selection { ends, is_reversed, with_scores, limit })
    }

    /// The ranks of the members that are selected.
    fn ranks(&self, members: Scored<'_>) -> Range<usize> {
        let ranks = self.ends.ranks(members, self.is_reversed);
        let (Some((offset, count)), false) = (self.limit, matches!(self.ends, Ends::Ranks(..))) else {
            return ranks;
        };
        let offset = usize::try_from(offset).map_or(ranks.len(), |offset| offset.min(ranks.len()));
        let left = ranks.len() - offset;
        let count = usize::try_from(count).map_or(left, |count| count.min(left));
        if self.is_reversed {
            ranks.end - offset - count..ranks.end - offset
        } else {
            ranks.start + offset..ranks.start + offset + count
        }
    }

    fn reply(&self, level: u16, members: Scored<'_>, out: &mut dyn Sink) {
        let ranks = self.ranks(members);
        let len = ranks.len();
        if self.is_reversed {
            reply(level, len, members.iter_back(ranks.end).take(len), self.with_scores, out);
        } else {
            reply(level, len, members.iter(ranks.start).take(len), self.with_scores, out);
        }
    }
}

/// The number of members that the arguments behind the key select at most.
pub(super) fn selected(
    value: ValueRef<'_>,
    args: Args<'_>,
    (by, is_reversed): (Option<By>, Option<bool>),
) -> Option<usize> {
    let selection = Selection::parse(args, Options { by, is_reversed, ..Options::default() }).ok()?;
    match selection.limit.map(|(_, count)| usize::try_from(count)) {
        Some(Ok(count @ ..=100)) => Some(count),
        _ => Some(selection.ranks(value.sorted_set().ok()?).len()),
    }
}

fn select(
    reader: &Reader<'_>,
    args: Args<'_>,
    (by, is_reversed): (Option<By>, Option<bool>),
    out: &mut dyn Sink,
) -> Outcome {
    let selection = Selection::parse(&args[2..], Options { by, is_reversed, ..Options::default() })?;
    selection.reply(reader.keyspace().rules.level, read_sorted_set(reader, args[1])?, out);
    Ok(())
}

pub(super) fn zrange(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    select(reader, args, (None, None), out)
}

pub(super) fn zrevrange(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    select(reader, args, (Some(By::Rank), Some(true)), out)
}

pub(super) fn zrangebyscore(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    select(reader, args, (Some(By::Score), Some(false)), out)
}

pub(super) fn zrevrangebyscore(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    select(reader, args, (Some(By::Score), Some(true)), out)
}

pub(super) fn zrangebylex(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    select(reader, args, (Some(By::Name), Some(false)), out)
}

pub(super) fn zrevrangebylex(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    select(reader, args, (Some(By::Name), Some(true)), out)
}

pub(super) fn zrangestore(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let selection = Selection::parse(&args[3..], Options { stores: true, ..Options::default() })?;
    let (len, (form, data)) = {
        let reader = writer.reader();
        let members = read_sorted_set(&reader, args[2])?;
        let ranks = selection.ranks(members);
        let entries = || members.iter(ranks.start).take(ranks.len());
        let lens = entries().map(|(member, _)| member.len());
        writer.admit_collection(args[1], crate::value::Encoding::SortedSet, lens, 0)?;
        (ranks.len(), sorted_set::part(entries(), ranks.len(), writer.rules()))
    };
    let key = writer.key(args[1]);
    writer.named("zrangestore").put_result(key, form, data);
    out.count(len);
    Ok(())
}

fn count(reader: &Reader<'_>, args: Args<'_>, by: By, out: &mut dyn Sink) -> Outcome {
    let ends = Ends::parse(by, args[2], args[3])?;
    out.count(ends.ranks(read_sorted_set(reader, args[1])?, false).len());
    Ok(())
}

pub(super) fn zcount(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    count(reader, args, By::Score, out)
}

pub(super) fn zlexcount(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    count(reader, args, By::Name, out)
}

fn remove_range(writer: &mut Writer<'_>, args: Args<'_>, by: By, out: &mut dyn Sink) -> Outcome {
    let ends = Ends::parse(by, args[2], args[3])?;
    let key = writer.key(args[1]);
    let event = match by {
        By::Rank => "zremrangebyrank",
        By::Score => "zremrangebyscore",
        By::Name => "zremrangebylex",
    };
    let mut removed = 0;
    remove(writer, key, event, &args[2..], |members| {
        let ranks = ends.ranks(members, false);
        removed = ranks.len();
        ranks
    })?;
    out.count(removed);
    Ok(())
}

pub(super) fn zremrangebyrank(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    remove_range(writer, args, By::Rank, out)
}

pub(super) fn zremrangebyscore(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    remove_range(writer, args, By::Score, out)
}

pub(super) fn zremrangebylex(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    remove_range(writer, args, By::Name, out)
}
