use super::*;
use crate::filter::MAX_LAYERS;
use crate::murmur::{murmur2, murmur64a};
use crate::testing::{chunks, fields, from_fields, mutants, reloaded};
use kvorum_value::ModuleType;
use proptest::prelude::*;
use std::collections::BTreeSet;

fn filter(error_rate: f64, capacity: u64, expansion: u16) -> BloomFilter {
    BloomFilter::new(BloomOptions { error_rate, capacity, expansion, non_scaling: false }, usize::MAX)
        .unwrap()
}

fn insert_range(
    filter: &mut BloomFilter,
    range: std::ops::Range<u32>,
    max_growth: usize,
) -> Result<(), FilterError> {
    let items: Vec<_> = range.map(u32::to_le_bytes).collect();
    filter.insert_all(&Vec::from_iter(items.iter().map(|item| &item[..])), max_growth).map(drop)
}

fn bits_of(layer: &BloomLayer, item: &[u8]) -> BTreeSet<u64> {
    let a = murmur64a(item, 0xc6a4_a793_5bd1_e995);
    let b = murmur64a(item, a);
    (0..layer.hashes).map(|i| (u128::from(a) + u128::from(i) * u128::from(b)) as u64 % layer.bits).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn behaves_like_sets_of_bits_across_snapshots(
        error_rate in prop::sample::select(vec![0.25, 0.01, 1e-7]),
        capacity in prop_oneof![4..40_u64, Just(30_000)],
        expansion in 0..4_u16,
        batches in prop::collection::vec(prop::collection::vec(any::<[u8; 1]>(), 1..20), 1..8),
    ) {
        let mut filter = filter(error_rate, capacity, expansion);
        let mut model = vec![(filter.shapes[0], BTreeSet::new())];
        for batch in batches {
            let frozen = (filter.clone(), chunks(&filter));
            for item in &batch {
                let is_present = model.iter().any(|(layer, bits)| bits_of(layer, item).is_subset(bits));
                let last = model[model.len() - 1].0;
                let expected = match (is_present, last.items == last.capacity, expansion) {
                    (true, ..) => Insertion::Present,
                    (_, true, 0) => Insertion::Full,
                    (_, is_full, _) => {
                        if is_full {
                            let capacity = last.capacity * u64::from(expansion);
                            let next = BloomLayer::new(capacity, last.error_rate / 2.0, false).unwrap();
                            model.push((next, BTreeSet::new()));
                        }
                        let (layer, bits) = model.last_mut().unwrap();
                        bits.extend(bits_of(layer, item));
                        layer.items += 1;
                        Insertion::Added
                    }
                };
                assert_eq!(filter.contains(item), is_present);
                assert_eq!(filter.insert(item, usize::MAX), Ok(expected));
            }
            assert_eq!(chunks(&frozen.0), frozen.1);
            filter = reloaded(&filter);
            assert!(filter.shapes.iter().eq(model.iter().map(|(layer, _)| layer)));
        }
    }
}

#[test]
fn the_error_rate_holds_after_scaling() {
    let mut filter = filter(0.02, 500, 2);
    insert_range(&mut filter, 0..3500, usize::MAX).unwrap();
    assert!((0..3500_u32).all(|item| filter.contains(&item.to_le_bytes())));
    let false_positives = (10_000..20_000_u32).filter(|item| filter.contains(&item.to_le_bytes())).count();
    assert!((100..=200).contains(&false_positives), "{false_positives}");
}

#[test]
fn an_insertion_beyond_a_limit_changes_nothing() {
    for (mut filter, items, max_growth, error) in [
        (filter(0.01, 10, 2), 1000, 1000, FilterError::OutOfMemory),
        (filter(0.01, 1, 1), 1025, usize::MAX, FilterError::Layers),
        (filter(1e-40, 1000, 32_768), 1001, usize::MAX, FilterError::Size),
        (filter(1e-323, 1, 1), 2, usize::MAX, FilterError::ErrorRate),
        (filter(0.01, 1, 1), 1000, usize::MAX, FilterError::Work),
    ] {
        let before = reloaded(&filter);
        assert_eq!(insert_range(&mut filter, 0..items, max_growth), Err(error));
        assert_eq!(filter, before);
    }
}

#[test]
fn only_absent_items_need_memory() {
    let mut filter = filter(0.001, 10, 2);
    insert_range(&mut filter, 0..10, 0).unwrap();
    insert_range(&mut filter, 0..10, 0).unwrap();
    let mut grown = filter.clone();
    grown.insert(b"new", usize::MAX).unwrap();
    let growth = grown.allocated() - filter.allocated();
    assert_eq!(filter.insert(b"new", growth - 1), Err(FilterError::OutOfMemory));
    assert_eq!(filter.insert(b"new", growth), Ok(Insertion::Added));
    assert_eq!(
        from_fields::<BloomFilter>(fields(&filter), filter.allocated() - 1),
        Err(DecodeError::OutOfMemory)
    );
}

#[test]
fn a_filter_with_the_most_layers_can_be_stored() {
    let mut filter = filter(0.01, 1, 1);
    while filter.push_layer(filter.successor(filter.newest()).unwrap(), usize::MAX).is_ok() {}
    assert_eq!(reloaded(&filter).shapes.len(), MAX_LAYERS);
    assert_eq!(filter.admit_lookups(1), Ok(()));
    assert_eq!(filter.admit_lookups(1000), Err(FilterError::Work));
}

#[test]
fn a_legacy_filter_keeps_its_narrow_hash_and_rounded_sizes() {
    let mut filter = BloomFilter { flags: 0, ..filter(0.02, 1, 100) };
    filter.insert_all(&[b"first", b"second"], usize::MAX).unwrap();
    let layer = reloaded(&filter).shapes[1];
    assert_eq!((layer.bits, layer.log2_bits, layer.capacity), (2048, 11, 185));
    let bit = murmur2(b"second", 0x9747_b28c) as usize % 2048;
    assert_ne!(filter.bitmaps.all()[1].tail(bit / 8)[0] & (1 << (bit % 8)), 0);
}

#[test]
fn corrupted_filters_are_rejected_or_usable() {
    let mut filter = filter(0.01, 2, 2);
    insert_range(&mut filter, 0..5, usize::MAX).unwrap();
    mutants(&filter, &mut |mut mutant| {
        for item in 0..4 {
            let result = mutant.insert(&[item], 1 << 16);
            assert_eq!(mutant.contains(&[item]), matches!(result, Ok(Insertion::Added | Insertion::Present)));
        }
        let _ = insert_range(&mut mutant, 0..12, 1 << 16);
        assert!(reloaded(&mutant).items() <= mutant.capacity());
    });
}
