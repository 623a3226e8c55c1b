//! Selects series by their labels: `name=value`, `name=(a,b)`, `name=` for an absent label, and the same with `!=`.

use crate::keyspace::database::Locator;
use crate::keyspace::labels::Term;
use crate::value::series::{Dialect, Series};
use crate::{Args, Error, Readable, Reader};
use smallvec::SmallVec;
use std::collections::BTreeSet;
use std::ops::Range;

/// Most values in all expressions of a filter.
const MAX_VALUES: usize = 1024;

const MALFORMED: Error = Error::new("ERR TSDB: failed parsing labels");

/// Expressions that must all hold. Without any, it selects all series that have a label.
#[derive(Default)]
pub(super) struct Filter<'a>(Vec<Matcher<'a>>);

struct Matcher<'a> {
    name: &'a [u8],
    /// An empty one stands for an absent label.
    values: BTreeSet<&'a [u8]>,
    is_equal: bool,
}

impl<'a> Matcher<'a> {
    fn parse(text: &'a [u8]) -> Option<Matcher<'a>> {
        let (name, value) = text.split_at(text.iter().position(|byte| *byte == b'=')?);
        let (name, is_equal) = name.strip_suffix(b"!").map_or((name, true), |name| (name, false));
        let values = match &value[1..] {
            b"()" => BTreeSet::new(),
            [b'(', list @ .., b')'] => {
                let values = list.split(|byte| *byte == b',').take(MAX_VALUES + 1);
                let values: Vec<&[u8]> =
                    values.map(|value| (!value.is_empty()).then_some(value)).collect::<Option<_>>()?;
                values.into_iter().collect()
            }
            [b'(', ..] => return None,
            value => BTreeSet::from([value]),
        };
        Some(Matcher { name, values, is_equal })
    }

    /// The terms of which every matching series has one; `None` if a series without the label matches.
    fn terms(&self, reader: &Reader<'_>) -> Option<Vec<Term>> {
        let term = |value| Term::new(&reader.keyspace().hash, self.name, value);
        if self.is_indexed() {
            return Some(self.values.iter().map(|value| term(Some(*value))).collect());
        }
        (!self.is_equal && self.values.contains(&[][..])).then(|| vec![term(None)])
    }

    /// Whether the index has all series that match.
    fn is_indexed(&self) -> bool {
        self.is_equal && !self.name.is_empty() && !self.values.contains(&[][..])
    }
}

impl<'a> Filter<'a> {
    pub(super) fn parse(expressions: Args<'a>, dialect: Dialect) -> Result<Filter<'a>, Error> {
        if expressions.iter().flat_map(|text| text.split(|byte| *byte == b',')).nth(MAX_VALUES).is_some() {
            return Err(Error::owned(format!("ERR TSDB: a filter has at most {MAX_VALUES} values")));
        }
        let matchers: Vec<Matcher<'a>> =
            expressions.iter().map(|text| Matcher::parse(text)).collect::<Option<_>>().ok_or(MALFORMED)?;
        let is_indexed = matchers.iter().any(Matcher::is_indexed);
        if matchers.iter().any(|it| it.name.is_empty()) && (is_indexed || dialect == Dialect::Level2) {
            return Err(MALFORMED);
        }
        if !is_indexed {
            return Err(Error::new("ERR TSDB: please provide at least one matcher"));
        }
        Ok(Filter(matchers))
    }

    pub(super) fn matches(&self, series: &Series) -> bool {
        self.0.iter().all(|it| it.values.contains(series.label(it.name).unwrap_or_default()) == it.is_equal)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The work of the lookups in the index.
    pub(super) fn work(&self, reader: &Reader<'_>) -> usize {
        let indexes = reader.keyspace().tables(reader.db()).label_indexes().count();
        indexes * self.0.iter().map(|matcher| matcher.values.len()).sum::<usize>()
    }

    /// The series that may match a filter with expressions. In each index, these are the ones of the expression that has the fewest.
    pub(super) fn candidates<'r>(&self, reader: &'r Reader<'_>) -> Candidates<'r> {
        let choices: Vec<Vec<Term>> = self.0.iter().filter_map(|matcher| matcher.terms(reader)).collect();
        let places = reader.keyspace().tables(reader.db()).label_indexes().flat_map(move |index| {
            let found = choices
                .iter()
                .map(|terms| SmallVec::<_, 4>::from_iter(terms.iter().map(|term| index.find(*term))));
            let fewest = found.min_by_key(|ranks| ranks.iter().map(Range::len).sum::<usize>());
            BTreeSet::from_iter(fewest.into_iter().flatten().flat_map(|ranks| index.keys(ranks)))
        });
        Box::new(places.flat_map(|at| series_at(reader, at)))
    }
}

/// Series with their keys.
pub(super) type Candidates<'r> = Box<dyn Iterator<Item = (&'r [u8], &'r Series)> + 'r>;

/// From each index, one readable series for each value of `label`, or for each label name.
pub(super) fn representatives<'r>(
    reader: &'r Reader<'_>,
    label: Option<&[u8]>,
    readable: Option<Readable>,
) -> Candidates<'r> {
    let label = label.map(|name| Term::new(&reader.keyspace().hash, name, None));
    let indexes = reader.keyspace().tables(reader.db()).label_indexes();
    let groups = indexes.flat_map(move |index| index.groups(label).map(|ranks| index.keys(ranks)));
    let is_visible = move |at: &Locator| {
        series_at(reader, *at).any(|(key, _)| readable.as_ref().is_none_or(|is_readable| is_readable(key)))
    };
    Box::new(groups.filter_map(move |mut keys| keys.find(&is_visible)).flat_map(|at| series_at(reader, at)))
}

fn series_at<'r>(reader: &'r Reader<'_>, at: Locator) -> impl Iterator<Item = (&'r [u8], &'r Series)> {
    let records = reader.keyspace().tables(reader.db()).at(at);
    records.filter_map(|(key, record)| Some((key, reader.see(key, record)?.value.series().ok()?)))
}
