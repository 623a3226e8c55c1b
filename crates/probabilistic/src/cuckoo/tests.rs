use super::*;
use crate::testing::{chunks, mutants, reloaded};
use proptest::prelude::*;

fn filter(capacity: u64, bucket_size: u8, expansion: u16) -> CuckooFilter {
    CuckooFilter::new(capacity, CuckooOptions { bucket_size, max_iterations: 20, expansion }, usize::MAX)
        .unwrap()
}

fn fill(filter: &mut CuckooFilter, items: std::ops::Range<u32>) {
    for item in items {
        assert_eq!(filter.insert(&item.to_le_bytes(), Duplicates::Add, usize::MAX), Ok(Insertion::Added));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn behaves_like_a_multiset_across_snapshots(
        capacity in 10..40_u64,
        bucket_size in 1..6_u8,
        expansion in 0..3_u16,
        steps in prop::collection::vec((0..16, any::<u8>()), 1..200),
    ) {
        let mut filter = filter(capacity, bucket_size, expansion);
        let mut model = Vec::new();
        for (action, item) in steps {
            let frozen = (filter.clone(), chunks(&filter));
            match action {
                0 => filter = reloaded(&filter),
                1 => filter.compact(),
                2..6 if !model.is_empty() => {
                    let item = model.swap_remove(usize::from(item) % model.len());
                    assert!(filter.remove(&[item]));
                }
                _ => match filter.insert(&[item], Duplicates::Add, usize::MAX).unwrap() {
                    Insertion::Added => model.push(item),
                    result => assert_eq!((result, expansion, &filter), (Insertion::Full, 0, &frozen.0)),
                },
            }
            assert_eq!(chunks(&frozen.0), frozen.1);
            assert_eq!(filter.items(), model.len() as u64);
        }
        for item in &model {
            assert!(filter.contains(&[*item]));
            assert!(filter.count(&[*item]) >= model.iter().filter(|other| *other == item).count());
        }
        let occupied = chunks(&filter)[1..].concat().into_iter().filter(|slot| *slot != table::FREE);
        assert_eq!(occupied.count(), model.len());
    }
}

#[test]
fn buckets_may_span_pages() {
    let mut filter = filter(6144, 3, 1);
    fill(&mut filter, 0..7000);
    let mut filter = reloaded(&filter);
    assert!((0..7000_u32).all(|item| filter.remove(&item.to_le_bytes())));
    assert_eq!(filter.tables.all(), [Pages::zeroed(6144)]);
}

#[test]
fn an_insertion_beyond_a_limit_changes_nothing() {
    let items: Vec<_> = (100..600_u32).map(u32::to_le_bytes).collect();
    let items: Vec<&[u8]> = items.iter().map(|item| &item[..]).collect();
    for (max_bytes, probes_left, error) in
        [(500, MAX_PROBES, FilterError::OutOfMemory), (usize::MAX, 3000, FilterError::Work)]
    {
        let mut filter = filter(96, 3, 1);
        fill(&mut filter, 0..60);
        let before = reloaded(&filter);
        assert_eq!(
            filter.insert_or_undo(&items, Duplicates::Add, Budget { max_bytes, probes_left }),
            Err(error)
        );
        assert_eq!(filter, before);
    }
}

#[test]
fn automatic_compaction_stops_when_its_probes_are_spent() {
    let mut filter = filter(128, 2, 32_768);
    fill(&mut filter, 0..1);
    filter.push_layer(usize::MAX).unwrap();
    assert!(filter.removal_probes() > 100_000);
    assert!(filter.remove(&0_u32.to_le_bytes()));
    assert_eq!((filter.tables.count(), filter.deletions()), (2, 0));
    filter.compact();
    assert_eq!(filter.allocated(), 32 + Pages::allocated_for(128));
}

#[test]
fn corrupted_filters_are_rejected_or_usable() {
    for (expansion, items) in [(0, 3), (2, 12)] {
        let mut filter = filter(8, 2, expansion);
        fill(&mut filter, 0..items);
        mutants(&filter, &mut |mut mutant| {
            mutant.remove(&0_u32.to_le_bytes());
            for _ in 0..5 {
                if mutant.insert(b"item", Duplicates::Add, 1 << 16) != Ok(Insertion::Added) {
                    break;
                }
                assert!(mutant.contains(b"item"));
            }
            assert_eq!(mutant.count(b"item") > 0, mutant.remove(b"item"));
            mutant.compact();
            reloaded(&mutant);
        });
    }
}
