//! Checks the counters with the allocator installed. They are global, so the checks run in sequence.

use kvorum_allocator::{Allocator, configure, live_bytes, page_utilization};
use std::thread;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

#[test]
fn the_counters_follow_the_heap() {
    configure();
    live_bytes_survive_threads();
    another_thread_can_empty_sparse_pages();
    assert_eq!(page_utilization(&[0_u8; 8]), None);
}

fn live_bytes_survive_threads() {
    let before = live_bytes();
    let allocate = |_| thread::spawn(|| vec![1_u8; 9_000]).join().expect("it does not panic");
    let blocks: Vec<_> = (0..200).map(allocate).collect();
    assert!(live_bytes().abs_diff(before + 200 * 10_240) < 150_000);
    drop(blocks);
    assert!(live_bytes().abs_diff(before) < 150_000);
}

fn another_thread_can_empty_sparse_pages() {
    let utilization = |block: &Vec<u8>| page_utilization(&block[..]).expect("it is on the heap");
    let mean = |blocks: &[Vec<u8>]| blocks.iter().map(utilization).sum::<u32>() / blocks.len() as u32;
    let mut blocks = vec![vec![1_u8; 1_000]; 20_000];
    assert!(mean(&blocks) >= 98);
    blocks = blocks.into_iter().step_by(2).collect();
    assert!((48..=53).contains(&mean(&blocks)));
    let witnesses: Vec<_> = (0..100).rev().map(|n| blocks.remove(n * 100)).collect();
    thread::spawn(|| drop(blocks)).join().expect("it does not panic");
    assert!(mean(&witnesses) < 10, "the first thread still owns the pages");
}
