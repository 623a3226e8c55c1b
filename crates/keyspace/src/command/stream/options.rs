//! The options of XADD and XTRIM.

use super::exact_id;
use super::idempotency::IdempotencyOption;
use crate::command::number;
use crate::command::options::{Keyword, apply_all, apply_leading, assign, keyword, require};
use crate::reply::error::until_zero;
use crate::value::Rules;
use crate::value::stream::{Id, Kept, ReferencePolicy, Stream};
use crate::{Args, Error, Outcome};

/// The arguments of XADD after the key.
pub(super) struct Addition<'a> {
    pub(super) id: NewId,
    pub(super) fields: Args<'a>,
    /// Whether an absent key is left alone.
    pub(super) only_existing: bool,
    pub(super) idempotency: Option<IdempotencyOption<'a>>,
    pub(super) trim: Option<Trim>,
}

impl<'a> Addition<'a> {
    pub(super) fn parse(args: Args<'a>, rules: &Rules) -> Result<Addition<'a>, Error> {
        let mut given = Given { adds: true, follows_8_6: rules.follows_8_6(), ..Given::default() };
        let mut fields = apply_leading(Given::KEYWORDS, &mut given, args)?;
        let id = fields.split_off_first().map_or(Ok(NewId::Auto), |id| NewId::parse(id))?;
        // The source of an import replicates the ID that it has generated.
        let is_generated = matches!(id, NewId::Auto) || rules.limits.import.is_some();
        require(
            is_generated || given.idempotency.is_none(),
            "ERR syntax error, IDMP/IDMPAUTO can be used only with auto-generated IDs",
        )?;
        let Given { only_existing, idempotency, .. } = given;
        Ok(Addition { id, fields, only_existing, idempotency, trim: given.trim(rules)? })
    }
}

/// Which entries are removed.
#[derive(Clone, Copy)]
pub(super) struct Trim {
    pub(super) kept: Kept,
    /// Most entries that are removed, for a trim that removes whole blocks only.
    limit: Option<usize>,
    policy: ReferencePolicy,
}

impl Trim {
    /// Parses the arguments of XTRIM after the key.
    pub(super) fn parse(args: Args<'_>, rules: &Rules) -> Result<Trim, Error> {
        let given = Given { follows_8_6: rules.follows_8_6(), ..Given::default() };
        let trim = apply_all(Given::KEYWORDS, given, args)?.trim(rules)?;
        trim.ok_or(Error::new("ERR syntax error, XTRIM must be called with a trimming strategy"))
    }

    /// Returns the number of removed entries.
    pub(super) fn run(self, stream: &mut Stream, level: u16) -> usize {
        stream.trim(self.kept, self.limit, self.policy, level)
    }
}

/// The options, before they are checked against each other.
#[derive(Default)]
struct Given<'a> {
    adds: bool,
    follows_8_6: bool,
    threshold: Option<Threshold>,
    limit: Option<usize>,
    policy: Option<ReferencePolicy>,
    only_existing: bool,
    idempotency: Option<IdempotencyOption<'a>>,
}

#[derive(Clone, Copy)]
enum Threshold {
    Exact(Kept),
    Approximate(Kept),
}

impl<'a> Given<'a> {
    const KEYWORDS: &'a [Keyword<'a, Self>] = &[
        keyword::<Self>("acked", 0, |it, _| assign(&mut it.policy, ReferencePolicy::Acked))
            .when(Self::takes_policy),
        keyword::<Self>("delref", 0, |it, _| assign(&mut it.policy, ReferencePolicy::DelRef))
            .when(Self::takes_policy),
        keyword("idmp", 2, Self::identify).when(|it| it.adds && it.follows_8_6),
        keyword("idmpauto", 1, Self::identify).when(|it| it.adds && it.follows_8_6),
        keyword::<Self>("keepref", 0, |it, _| assign(&mut it.policy, ReferencePolicy::KeepRef))
            .when(Self::takes_policy),
        keyword("limit", 1, |it, count| {
            assign(&mut it.limit, number::natural(count[0], "ERR The LIMIT argument must be >= 0.")?)
        }),
        keyword("maxlen", 1, Self::keep_newest).with_more_values(Self::operators),
        keyword("minid", 1, Self::keep_from).with_more_values(Self::operators),
        keyword::<Self>("nomkstream", 0, |it, _| assign(&mut it.only_existing, true)).when(|it| it.adds),
    ];

    fn takes_policy(&self) -> bool {
        self.follows_8_6 && self.policy.is_none()
    }

    fn identify(&mut self, ids: Args<'a>) -> Outcome {
        require(self.idempotency.is_none(), "ERR syntax error, IDMP/IDMPAUTO specified multiple times")?;
        assign(&mut self.idempotency, IdempotencyOption::new(ids[0], ids.get(1).copied())?)
    }

    /// The number of operators before a threshold.
    fn operators(&self, values: Args<'a>) -> usize {
        matches!(values, [b"~" | b"=", _, ..]).into()
    }

    fn keep_newest(&mut self, values: Args<'a>) -> Outcome {
        self.keep(values, |count| {
            number::natural(count, "ERR The MAXLEN argument must be >= 0.").map(Kept::Newest)
        })
    }

    fn keep_from(&mut self, values: Args<'a>) -> Outcome {
        self.keep(values, |id| exact_id(id, 0).map(Kept::From))
    }

    fn keep(&mut self, values: Args<'a>, parse: fn(&[u8]) -> Result<Kept, Error>) -> Outcome {
        let threshold = match (self.threshold, values) {
            (None, [b"~", threshold]) => Threshold::Approximate(parse(threshold)?),
            (None, [.., threshold]) => Threshold::Exact(parse(threshold)?),
            _ => {
                return Err(Error::new(
                    "ERR syntax error, MAXLEN and MINID options at the same time are not compatible",
                ));
            }
        };
        assign(&mut self.threshold, threshold)
    }

    fn trim(&self, rules: &Rules) -> Result<Option<Trim>, Error> {
        let trim = |kept: Kept, limit: Option<usize>| {
            Ok(Some(Trim { kept, limit, policy: self.policy.unwrap_or_default() }))
        };
        match (self.threshold, self.limit) {
            (None, None) => Ok(None),
            (Some(Threshold::Exact(kept)), None) => trim(kept, None),
            (Some(Threshold::Approximate(kept)), limit) => trim(kept, limit.or(Some(default_limit(rules)))),
            (None, Some(1..)) => Err(Error::new(
                "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy",
            )),
            (None, Some(0)) if !self.adds => Ok(None),
            (_, Some(_)) => {
                Err(Error::new("ERR syntax error, LIMIT cannot be used without the special ~ option"))
            }
        }
    }
}

/// A hundred full blocks.
fn default_limit(rules: &Rules) -> usize {
    match rules.limits.stream_entries {
        0 => 10_000,
        entries => 100 * entries.min(10_000),
    }
}

/// The id of a new entry.
#[derive(Clone, Copy)]
pub(super) enum NewId {
    /// From the clock.
    Auto,
    /// The next one with these milliseconds.
    Next(u64),
    Exact(Id),
}

impl NewId {
    fn parse(text: &[u8]) -> Result<NewId, Error> {
        match until_zero(text).strip_suffix(b"-*") {
            _ if text == b"*" => Ok(NewId::Auto),
            Some(ms) if !ms.contains(&b'-') => Ok(NewId::Next(exact_id(ms, 0)?.ms)),
            _ => Ok(NewId::Exact(exact_id(text, 0)?)),
        }
    }

    /// The id of an entry after the last one; `None` when it would not be higher.
    pub(super) fn after(self, last: Id, now_ms: u64) -> Option<Id> {
        let id = match self {
            NewId::Auto => Id::after(last, now_ms)?,
            NewId::Next(ms) if ms == last.ms => Id { ms, seq: last.seq.checked_add(1)? },
            NewId::Next(ms) => Id { ms, seq: 0 },
            NewId::Exact(id) => id,
        };
        (id > last).then_some(id)
    }
}
