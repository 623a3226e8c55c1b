//! Finds the series of a slot by a label. The index follows from the keys and is not stored. Each slot has its own, so that it moves with them.

use crate::defrag::defragment_fields;
use crate::value::series::{Labels, Series};
use crate::value::tree::{At, Edit, Tree};
use crate::value::{Content, Data};
use triomphe::Arc;
use twox_hash::XxHash3_64;

/// The hash of a label's name and value. Different labels may have the same, so a caller checks the series that it finds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Term(u64);

impl Term {
    /// All series with a label have it.
    pub(crate) const ANY: Term = Term(0);

    pub(crate) fn of(name: &[u8], value: &[u8]) -> Term {
        Term(XxHash3_64::oneshot_with_seed(XxHash3_64::oneshot(name), value))
    }
}

/// Under each term, the hashes of keys. Each is followed by the number of its uses, because hashes may be equal.
#[derive(Clone, Default, Debug)]
pub(crate) struct LabelIndex(Option<Arc<Tree<8>>>);

/// The labels of a value, if it has any.
#[inline]
pub(super) fn labels_of(content: Content<'_>) -> Option<Labels> {
    Series::of(content).filter(|series| !series.labels().is_empty()).map(|series| series.labels().clone())
}

/// The labels of a value before and after an edit, if that has changed them.
#[inline]
pub(super) fn take_change(data: &mut Data) -> Option<[Option<Labels>; 2]> {
    let series = Series::of_mut(data)?;
    Some(
        [series.former_labels.take()?, series.labels().clone()]
            .map(|labels| Some(labels).filter(|it| !it.is_empty())),
    )
}

impl LabelIndex {
    /// Notes that the key with this hash has other labels.
    pub(super) fn change(&mut self, hash: u64, old: Option<Labels>, new: Option<Labels>) {
        let (tree, hash) = (Arc::make_mut(self.0.get_or_insert_default()), hash.to_be_bytes());
        for (labels, step) in old.zip(Some(-1)).into_iter().chain(new.zip(Some(1))) {
            for Term(term) in labels.iter().map(|[name, value]| Term::of(name, value)).chain([Term::ANY]) {
                let at = At::Key(term, &hash);
                let known = tree.get(at).filter(|(key, bytes)| *key == term && bytes.starts_with(&hash));
                match known.map_or(0, |(_, bytes)| bytes[hash.len()]).wrapping_add_signed(step) {
                    0 => tree.edit(at, Edit::Remove, |_| ()),
                    uses => tree.edit(at, Edit::Put(&[&hash[..], &[uses]].concat()), |_| ()),
                }
            }
        }
        self.0.take_if(|tree| tree.len() == 0);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// About the number of keys with this term.
    pub(crate) fn count(&self, Term(term): Term) -> usize {
        self.0.as_ref().map_or(0, |tree| tree.rank(term.saturating_add(1), &[]) - tree.rank(term, &[]))
    }

    /// The hashes of the keys with this term.
    pub(crate) fn find(&self, Term(term): Term) -> impl Iterator<Item = u64> {
        let from = self.0.iter().flat_map(move |tree| tree.iter(tree.rank(term, &[])));
        from.take_while(move |(key, _)| *key == term).map(|(_, bytes)| crate::value::big_endian(bytes))
    }
}

defragment_fields!(LabelIndex: 0);
