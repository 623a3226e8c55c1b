//! Scripts that hang, explode or crash other interpreters. Here each of them ends, and always in the same way.

#![allow(clippy::unwrap_used, reason = "a test may fail by panicking")]

mod support;

use std::time::Duration;

use kvorum_script::{Budget, End, Outcome, Script};
use kvorum_testkit::os::process::cpu_time;
use support::Plain;

const BUDGET: Budget = Budget { work: 5_000_000, memory: 64 << 20 };

/// Thirty times the CPU time of the slowest script. One that needs more does work that is not counted.
/// The CPU time is that of the process, so this binary has only one test.
const LONGEST: Duration = Duration::from_secs(20);

fn run(source: &[u8]) -> Outcome {
    Script::compile(source, BUDGET).unwrap().run(&[], &[], BUDGET, &mut Plain::default())
}

#[test]
fn runaway_scripts_end() {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/runaway");
    let mut paths: Vec<_> =
        std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    assert!(paths.len() >= 70, "all scripts are there");
    let mut stopped = 0;
    for path in paths {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        let source = std::fs::read(&path).unwrap();
        let began = cpu_time(std::process::id()).unwrap();
        let outcome = run(&source);
        let elapsed = cpu_time(std::process::id()).unwrap() - began;
        let end = format!("{:?}", outcome.end);
        println!("{name:24} {elapsed:>12.3?} {:>10} {:.80}", outcome.work, end);
        assert!(elapsed < LONGEST, "{name} took {elapsed:?}");
        assert!(outcome.work < 2 * BUDGET.work, "{name} was not stopped in time: {}", outcome.work);
        assert_eq!(run(&source), outcome, "{name} ends differently the second time");
        stopped += usize::from(matches!(outcome.end, End::OutOfWork | End::OutOfMemory));
    }
    assert!(stopped >= 50, "only {stopped} scripts reached their limits");
}
