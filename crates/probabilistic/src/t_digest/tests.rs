use super::*;
use crate::testing::{chunks, fields, from_fields, mutants, reloaded};
use kvorum_value::ModuleField::{Double, Unsigned};
use proptest::{collection::vec, prelude::*, sample::select};

const EXTREMES: &[f64] = &[f64::MIN, -1e308, -1.0, -5e-324, -0.0, 0.0, 5e-324, 0.1, 1e308, f64::MAX];

fn digest(compression: u64, values: &[f64]) -> TDigest {
    let mut digest = TDigest::new(compression, usize::MAX).unwrap();
    digest.add(values).unwrap();
    digest
}

fn assert_estimates_in_range(digest: &TDigest) {
    let (min, max) = digest.range().unwrap();
    let distribution = digest.distribution().unwrap();
    for fraction in [0.0, 0.01, 0.3, 0.5, 0.9] {
        assert!((min..=max).contains(&distribution.quantile(fraction)));
        assert!(distribution.trimmed_mean(fraction, 1.0).is_finite());
        assert!(distribution.trimmed_mean(fraction, fraction.next_up()).is_finite());
    }
    assert!(EXTREMES.iter().all(|value| (0.0..=1.0).contains(&distribution.cdf(*value))));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn few_observations_give_exact_answers(mut values in vec((-20..20).prop_map(f64::from), 1..60)) {
        let distribution = reloaded(&digest(1000, &values)).distribution().unwrap();
        values.sort_by(f64::total_cmp);
        for (rank, &value) in values.iter().enumerate() {
            let below = values.partition_point(|other| *other < value) as f64;
            let up_to = values.partition_point(|other| *other <= value) as f64;
            assert_eq!(distribution.value_at(rank as f64), value);
            assert_eq!(distribution.rank_of(value), (below + up_to) / 2.0);
            assert_eq!(distribution.rank_of(value + 0.5), up_to);
        }
        assert_eq!(distribution.trimmed_mean(0.0, 1.0), values.iter().sum::<f64>() / values.len() as f64);
    }

    #[test]
    fn estimates_are_close_and_unaffected_by_snapshots(batches in vec(vec(0.0..1e3, 200..700), 3..5)) {
        let mut values = batches.concat();
        let mut added = digest(100, &[]);
        let mut merged = added.clone();
        for batch in &batches {
            added = reloaded(&added);
            let frozen = added.clone();
            let stored = chunks(&frozen);
            added.add(batch).unwrap();
            assert_eq!(chunks(&frozen), stored);
            merged.merge(&digest(200, batch)).unwrap();
        }
        assert_eq!(chunks(&added), chunks(&digest(100, &values)));
        values.sort_by(f64::total_cmp);
        for digest in [added, merged] {
            assert_eq!(digest.range(), Some((values[0], values[values.len() - 1])));
            let distribution = digest.distribution().unwrap();
            for (fraction, tolerance) in [(0.01, 0.01), (0.25, 0.05), (0.5, 0.05), (0.99, 0.01)] {
                let estimate = distribution.quantile(fraction);
                let exact = values.partition_point(|value| *value < estimate) as f64 / values.len() as f64;
                assert!((exact - fraction).abs() < tolerance);
                assert!((exact - distribution.cdf(estimate)).abs() < tolerance);
            }
        }
    }

    #[test]
    fn extreme_values_and_weights_stay_finite(compression in 1..4_u64, values in vec(select(EXTREMES), 1..50)) {
        let mut digest = digest(compression, &values);
        while digest.merge(&reloaded(&digest)).is_ok() {
            assert_estimates_in_range(&digest);
        }
        assert!((MAX_OBSERVATIONS / 2 + 1..=MAX_OBSERVATIONS).contains(&digest.observations()));
    }
}

#[test]
fn compression_always_makes_room() {
    // Each centroid is too heavy to be merged with its lighter neighbour.
    let exponents = (0..6).chain((0..6).rev());
    let weights = exponents.flat_map(|exponent| [1 << (10 * exponent), 1]);
    let mut centroids: Vec<_> = weights.map(|weight| Centroid { mean: 0.0, weight }).collect();
    centroid::compress(&mut centroids, 1.0, 3);
    assert_eq!(centroids.len(), 3);
}

#[test]
fn a_buffer_spans_chunks() {
    let values: Vec<f64> = (0..2049).rev().map(f64::from).collect();
    assert_eq!(reloaded(&digest(1000, &values)).unmerged(), CentroidCount { len: 2049, weight: 2049 });
}

#[test]
fn the_sole_observation_that_the_module_omits_is_recovered() {
    let mut saved = fields(&digest(100, &[5.0]));
    saved.splice(4.., [Unsigned(0), Unsigned(1), Unsigned(0), Double(0.0), Double(1.0)]);
    let loaded: TDigest = from_fields(saved, usize::MAX).unwrap();
    assert_eq!(fields(&loaded), fields(&digest(100, &[5.0])));
}

#[test]
fn weightless_centroids_are_skipped() {
    let mut saved = fields(&digest(100, &[5.0, 6.0, 7.0]));
    saved.splice(9.., [0.0, 6.0, 7.0, 0.0, 1.0, 1.0].map(Double));
    assert_eq!(
        from_fields::<TDigest>(saved, usize::MAX).unwrap().merged(),
        CentroidCount { len: 2, weight: 2 }
    );
}

#[test]
fn corrupted_digests_are_rejected_or_usable() {
    for len in [0, 1, 17] {
        let values: Vec<f64> = (0..len).map(f64::from).collect();
        mutants(&digest(1, &values), &mut |mut mutant| {
            if mutant.observations() > 0 {
                assert_estimates_in_range(&mutant);
            }
            mutant.add(EXTREMES).unwrap();
            mutant.merge(&reloaded(&mutant)).unwrap();
            assert_estimates_in_range(&mutant);
        });
    }
}
