use super::*;
use crate::murmur::murmur2;
use crate::testing::{chunks, fields, from_fields, mutants, reloaded};
use kvorum_value::{DecodeError, ModuleType};
use proptest::{collection::vec, prelude::*};

fn sketch(width: u64, depth: u64) -> CountMinSketch {
    CountMinSketch::new(width, depth, usize::MAX).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn an_estimate_is_the_least_sum_of_colliding_increments(
        width in prop_oneof![1..20_u32, 3000..5000_u32],
        depth in 1..5_u32,
        updates in vec((0..40_u8, prop_oneof![30 => 0..100_u64, 1 => 0..1_u64 << 33]), 1..80),
    ) {
        let mut sketch = sketch(width.into(), depth.into());
        let mut frozen = Vec::new();
        for (step, &(item, increment)) in updates.iter().enumerate() {
            if step % 20 == 10 {
                sketch = reloaded(&sketch);
                frozen.push((sketch.clone(), chunks(&sketch)));
            }
            let sums = (0..depth).map(|row| {
                let column = |item| murmur2(&[item], row) % width;
                let colliding = updates[..=step].iter().filter(|(other, _)| column(*other) == column(item));
                colliding.map(|(_, increment)| increment).sum()
            });
            let expected = sums.fold(u32::MAX.into(), u64::min) as u32;
            assert_eq!(sketch.add(&[item], increment), expected);
            assert_eq!(sketch.count(&[item]), expected);
        }
        assert_eq!(sketch.total(), updates.iter().map(|(_, increment)| increment).sum());
        assert!(frozen.iter().all(|(copy, stored)| chunks(copy) == *stored));
    }

    #[test]
    fn a_merge_equals_counting_the_weighted_streams(
        width in 1..1500_u64,
        streams in vec((vec(any::<u8>(), 0..40), 0..1000_u32), 1..4),
    ) {
        let mut expected = sketch(width, 2);
        let mut sources = Vec::new();
        for (items, weight) in streams {
            let mut source = sketch(width, 2);
            for item in items {
                source.add(&[item], 1);
                expected.add(&[item], weight.into());
            }
            sources.extend([(source.clone(), -7), (source, i64::from(weight) + 7)]);
        }
        assert_eq!(chunks(&sources[0].0.merged_from(&sources).unwrap()), chunks(&expected));
    }
}

#[test]
fn loading_respects_the_memory_limit() {
    let sketch = sketch(3000, 2);
    let load = |max_bytes| from_fields::<CountMinSketch>(fields(&sketch), max_bytes).err();
    assert_eq!(load(sketch.allocated()), None);
    assert_eq!(load(sketch.allocated() - 1), Some(DecodeError::OutOfMemory));
}

#[test]
fn corrupted_sketches_are_rejected_or_usable() {
    let mut sketch = sketch(3, 2);
    sketch.add(b"a", 5);
    mutants(&sketch, &mut |mut mutant| {
        assert_eq!(mutant.add(b"a", u64::MAX), u32::MAX);
        for weight in [i64::MIN, -1, 1, i64::MAX] {
            assert_eq!(
                mutant.merged_from(&vec![(mutant.clone(), weight); 3]).err(),
                Some(SketchError::Overflow)
            );
        }
        reloaded(&mutant);
    });
}
