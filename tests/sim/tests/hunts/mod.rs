//! The runs in which the simulation finds the seeded bugs. Each line of `seeds.txt` has a bug, a seed and flags.
//!
//! Most runs have `--long-promises`, because a short read lease leaves a wrong one little time to show.

use parking_lot::Mutex;

pub(crate) const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/hunts/seeds.txt");

/// The arguments of one simulation.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SeededRun {
    pub(crate) seed: u64,
    pub(crate) flags: Vec<String>,
}

/// Each bug, with the run that shows it.
pub(crate) fn all() -> Vec<(String, SeededRun)> {
    let parse = |line: &str| {
        let mut words = line.split(' ').map(str::to_owned);
        Some((words.next()?, SeededRun { seed: words.next()?.parse().ok()?, flags: words.collect() }))
    };
    let text = std::fs::read_to_string(FILE).expect(FILE);
    text.lines().map(|line| parse(line).expect(line)).collect()
}

/// Maps the items on two threads. The results have no particular order.
pub(crate) fn two_at_a_time<T, R: Send>(items: impl Iterator<Item = T> + Send, work: fn(T) -> R) -> Vec<R> {
    let waiting = Mutex::new(items);
    let drain = || std::iter::from_fn(|| waiting.lock().next()).map(work).collect::<Vec<_>>();
    std::thread::scope(|scope| {
        let other = scope.spawn(drain);
        let mut results = drain();
        results.extend(other.join().expect("the other thread passes"));
        results
    })
}
