//! Selects series by their labels: `name=value`, `name=(a,b)`, `name=` for an absent label, and the same with `!=`.

use crate::keyspace::database::Locator;
use crate::keyspace::labels::Term;
use crate::value::series::Series;
use crate::{Args, Error, Reader};
use std::collections::BTreeSet;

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
        (!name.is_empty()).then_some(Matcher { name, values, is_equal })
    }

    /// Whether the index has all series that match.
    fn is_indexed(&self) -> bool {
        self.is_equal && !self.values.contains(&[][..])
    }
}

impl<'a> Filter<'a> {
    pub(super) fn parse(expressions: Args<'a>) -> Result<Filter<'a>, Error> {
        if expressions.iter().flat_map(|text| text.split(|byte| *byte == b',')).nth(MAX_VALUES).is_some() {
            return Err(Error::owned(format!("ERR TSDB: a filter has at most {MAX_VALUES} values")));
        }
        let matchers: Vec<Matcher<'a>> =
            expressions.iter().map(|text| Matcher::parse(text)).collect::<Option<_>>().ok_or(MALFORMED)?;
        if !matchers.iter().any(Matcher::is_indexed) {
            return Err(Error::new("ERR TSDB: please provide at least one matcher"));
        }
        Ok(Filter(matchers))
    }

    pub(super) fn matches(&self, series: &Series) -> bool {
        self.0.iter().all(|it| it.values.contains(series.label(it.name).unwrap_or_default()) == it.is_equal)
    }

    /// The work of the look-ups in the index.
    pub(super) fn work(&self, reader: &Reader<'_>) -> usize {
        let slots = reader.keyspace().tables(reader.db()).label_indexes().count();
        slots * self.0.iter().map(|matcher| matcher.values.len()).sum::<usize>() / 4
    }

    /// The series that may match. In each slot, these are the ones of the expression that has the fewest.
    pub(super) fn candidates<'r>(
        &self,
        reader: &'r Reader<'_>,
    ) -> impl Iterator<Item = (&'r [u8], &'r Series)> {
        let terms = |matcher: &Matcher<'_>| {
            matcher.values.iter().map(|value| Term::of(matcher.name, value)).collect()
        };
        let mut choices: Vec<Vec<Term>> =
            self.0.iter().filter(|matcher| matcher.is_indexed()).map(terms).collect();
        if choices.is_empty() {
            choices.push(vec![Term::ANY]);
        }
        let tables = reader.keyspace().tables(reader.db());
        let places = tables.label_indexes().flat_map(move |(slot, index)| {
            let count = |terms: &[Term]| terms.iter().map(|term| index.count(*term)).sum::<usize>();
            let fewest = choices.iter().min_by(|a, b| count(a).cmp(&count(b)));
            let hashes: BTreeSet<u64> =
                fewest.into_iter().flatten().flat_map(|term| index.find(*term)).collect();
            hashes.into_iter().map(move |hash| Locator { slot, hash })
        });
        places
            .flat_map(|at| tables.at(at))
            .filter_map(|(key, record)| Some((key, reader.see(record)?.value.series().ok()?)))
    }
}
