use super::*;
use crate::murmur::murmur64a;
use crate::pages::MAX_VALUE_BYTES;
use crate::testing::{chunks, fields, from_fields, mutants, reloaded};
use kvorum_value::{DecodeError, ModuleField, ModuleType};
use proptest::{collection::vec, prelude::*};
use std::collections::BTreeMap;

fn top(k: u64, width: u64, depth: u64, decay: f64) -> TopK {
    TopK::new(k, width, depth, decay, usize::MAX).unwrap()
}

fn random(seed: u64) -> impl FnMut() -> u64 {
    let mut position = 0_u64;
    move || {
        position += 1;
        murmur64a(&position.to_le_bytes(), seed)
    }
}

/// The algorithm of the paper, with one trial for each collision.
fn collide_one_by_one(
    base: f64,
    count: &mut u32,
    collisions: u32,
    random: &mut dyn FnMut() -> u64,
) -> Option<u32> {
    (1..=collisions).rev().find(|_| {
        *count -= u32::from(random() as f64 / u64::MAX as f64 <= libm::pow(base, f64::from(*count)));
        *count == 0
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn a_wide_sketch_lists_the_exact_top_items(
        k in prop_oneof![1..10_usize, 127..131_usize],
        updates in vec((any::<u8>(), 1..20_u32), 1..400),
    ) {
        let mut top = top(k as u64, 4001, 4, 0.9);
        let mut counts = BTreeMap::new();
        for (step, (id, increment)) in updates.into_iter().enumerate() {
            let item = vec![id; usize::from(id).min(20)];
            let count = counts.entry(item.clone()).or_insert(0);
            *count += increment;
            let max_size = top.allocated() + top.check_items([item.len()]).unwrap();
            if let Some(expelled) = top.add(&item, increment, &mut random(step as u64)) {
                assert!(top.contains(&item) && !top.contains(&expelled));
            }
            assert_eq!(top.count(&item), *count);
            assert!(top.allocated() <= max_size);
            if step % 150 == 50 {
                top = reloaded(&top);
            }
        }
        let mut highest: Vec<_> = counts.values().collect();
        highest.sort();
        assert!(top.list().iter().map(|(_, count)| count).eq(highest.into_iter().rev().take(k)));
        assert!(top.list().iter().all(|(item, count)| counts[*item] == *count));
    }

    #[test]
    fn a_reloaded_sketch_decays_identically(updates in vec((0..30_u8, 0..50_u32, any::<u64>()), 1..60)) {
        let mut top = top(5, 4, 3, 0.9);
        for (item, increment, seed) in updates {
            let frozen = top.clone();
            let mut replica = reloaded(&top);
            let expelled = top.add(&[item], increment, &mut random(seed));
            assert_eq!(chunks(&frozen), chunks(&replica));
            assert_eq!(replica.add(&[item], increment, &mut random(seed)).as_deref(), expelled.as_deref());
            assert_eq!(chunks(&replica), chunks(&top));
        }
    }
}

#[test]
fn decay_has_the_distribution_of_single_trials() {
    const ROUNDS: i32 = 3000;
    let random = &mut random(1);
    for (base, start, collisions) in
        [(0.9, 5, 1), (0.9, 6, 9), (0.5, 2, 6), (1.0, 3, 2), (1.0, 3, 3), (1.0, 3, 5)]
    {
        let mut surplus = BTreeMap::<_, i32>::new();
        for _ in 0..ROUNDS {
            let mut count = start;
            let taken = Decay::new(base).unwrap().collide(&mut count, collisions, random);
            *surplus.entry((count, taken)).or_default() += 1;
            count = start;
            let taken = collide_one_by_one(base, &mut count, collisions, random);
            *surplus.entry((count, taken)).or_default() -= 1;
        }
        assert!(surplus.values().all(|surplus| surplus.abs() < ROUNDS / 25), "{base}: {surplus:?}");
    }
}

#[test]
fn the_number_of_draws_does_not_grow_with_the_increment() {
    for (mut count, expected) in [(210, 210), (211, 0)] {
        let mut draws = 0;
        Decay::new(0.9).unwrap().collide(&mut count, u32::MAX, &mut || {
            draws += 1;
            0
        });
        assert_eq!(draws, expected);
    }
}

#[test]
fn long_items_span_chunks_and_count_towards_the_limits() {
    let mut sketch = top(3, 100, 1, 0.9);
    for len in [0, 32_750, 100_000] {
        sketch.add(&vec![0; len], 1, &mut random(1));
    }
    assert_eq!(reloaded(&sketch).list().len(), 3);
    assert!(sketch.items_fit(1, 100_000) && !sketch.items_fit(2, 132_749) && sketch.items_fit(9, 132_750));
    assert_eq!(from_fields::<TopK>(fields(&sketch), 100_000).err(), Some(DecodeError::OutOfMemory));
    assert_eq!(sketch.check_items([MAX_ITEM_BYTES + 1]), Err(SketchError::Limit("item length")));

    let almost_full = top(3, (MAX_VALUE_BYTES / CELL_BYTES - 1) as u64, 1, 0.9);
    assert!(almost_full.check_items([4, 4]).is_ok());
    assert_eq!(almost_full.check_items([4, 5]), Err(SketchError::Limit("sketch size")));
}

#[test]
fn an_item_that_the_module_truncated_is_loaded() {
    let mut top = top(1, 8, 1, 0.9);
    top.add(b"a\0b", 2, &mut random(1));
    let mut saved = fields(&top);
    *saved.last_mut().unwrap() = ModuleField::Text(b"a\0".to_vec());
    assert_eq!(from_fields::<TopK>(saved, usize::MAX).unwrap().list(), [(&b"a"[..], 2)]);
}

#[test]
fn corrupted_sketches_are_rejected_or_usable() {
    let random = &mut random(1);
    let mut top = top(3, 2, 2, 0.9);
    top.add(b"a", 5, random);
    top.add(b"", 9, random);
    mutants(&top, &mut |mut mutant| {
        for item in [&b"a"[..], b"b", b"c", b""] {
            mutant.add(item, 100_000, random);
            mutant.count(item);
        }
        assert_eq!(reloaded(&mutant).list(), mutant.list());
    });
}
