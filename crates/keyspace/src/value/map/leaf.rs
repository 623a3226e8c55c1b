//! A map of a few names, stored as the only leaf of its tree. Names are searched one by one, so it needs neither the seed nor the counters.

use super::{Map, ScanStep, parts, scan};
use crate::value::tree::{Pack, Tree};
use kvorum_value::{DefragStep, Defragment};
use std::ops::ControlFlow;

/// The default has no names.
#[derive(Clone, Default, Debug)]
pub(crate) struct LeafMap(Option<Pack<4>>);

impl LeafMap {
    pub(in crate::value) const MOST_NAMES: usize = 16;

    /// Takes the elements out of a map, if they are few and in one leaf, and the length of each name takes one byte.
    #[inline]
    pub(in crate::value) fn take(map: &mut Map) -> Option<LeafMap> {
        let bytes = map.bytes + map.len();
        let pack =
            map.tree.take_leaf(|pack| pack.len() <= Self::MOST_NAMES && pack.element_bytes() == bytes)?;
        map.bytes = 0;
        Some(LeafMap(Some(pack)))
    }

    /// The map again, which had this seed. Nothing is copied.
    pub(in crate::value) fn into_map(self, seed: [u8; 16]) -> Map {
        Map { bytes: self.bytes(), seed, tree: self.0.map_or(Tree::EMPTY, Tree::from) }
    }

    pub(crate) fn len(&self) -> usize {
        self.0.as_ref().map_or(0, Pack::len)
    }

    /// Like [`Map::bytes`].
    pub(in crate::value) fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |pack| pack.element_bytes() - pack.len())
    }

    pub(crate) fn prefetch(&self) {
        if let Some(pack) = &self.0 {
            pack.fetch_slots(0);
        }
    }

    /// Like [`Map::iter`].
    pub(in crate::value) fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.elements().map(|(_, element)| parts(element))
    }

    /// Like [`Map::scan`].
    pub(in crate::value) fn scan<'a>(&'a self, step: ScanStep, visit: impl FnMut(&'a [u8], &'a [u8])) -> u64 {
        scan(self.elements().skip_while(|(hash, _)| *hash < step.from), step, visit)
    }

    fn elements(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.0.iter().flat_map(|pack| pack.iter(0..pack.len()))
    }
}

impl Defragment for LeafMap {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        self.0.defragment(step)
    }
}
