//! The simulation in the quick tier. Unoptimised, a seed is slow, so the suite `simulation` runs the rest.

mod support;

use support::{assert_passes, simulator};

/// These seeds have three servers and one shard.
#[test]
fn two_small_clusters_break_no_invariant_under_faults() {
    assert_passes(&simulator(&["check", "--first", "76", "--seeds", "2"]));
}
