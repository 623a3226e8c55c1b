//! The properties of every source, whatever it does: it does not panic, it stays within its budget, and a second run gives the same.
//!
//! The tests and the fuzz target `script` share this file. Its allocator counts what a thread allocates, because the interpreter only counts
//! lengths, and a forgotten length is what this is looking for.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

use kvorum_script::{Answer, Budget, Host, Level, Library, Outcome, Protocol, Reply, Script};

use crate::programs::Programs;

/// Memory that a call may use beside its budget: what it begins with, and some rounding of lists that grow.
const SPARE_BYTES: usize = 256 << 10;
/// Work by which the last operation of a script may exceed the budget.
const SPARE_WORK: u64 = 20_000;

/// Checks a source with a budget that follows from `choice`. Returns the end of the script, if it compiles.
///
/// # Panics
/// When something does not hold.
pub(crate) fn check(choice: u64, source: &[u8]) -> Option<Outcome> {
    let budget = Budget { work: 1000 << (choice % 8), memory: 16384 << (choice / 8 % 8) };
    let enough = Budget { work: 2_000_000, memory: 16 << 20 };
    let (compiled, again) = (Script::compile(source, enough), Script::compile(source, enough));
    assert_eq!(compiled.as_ref().err(), again.as_ref().err(), "compiled a second time");
    let outcome = compiled.ok().map(|script| {
        let run = || script.run(&[b"k1", b"k2"], &[b"a1"], budget, &mut Echo);
        let outcome = bounded(budget, run);
        assert!(outcome.work <= 2 * budget.work + SPARE_WORK, "{} units of {}", outcome.work, budget.work);
        same(&outcome, &run());
        outcome
    });
    let library = [b"#!lua name=lib\n", source].concat();
    if let Ok(library) = bounded(enough, || Library::load(Default::default(), &library, enough, &mut Echo)) {
        for function in library.functions() {
            let run = || library.call(&function.name, &[b"k1"], &[b"a1"], budget, &mut Echo);
            same(&bounded(budget, run), &run());
        }
    }
    outcome
}

/// A source from the generator, like those that are compared with Redis, and in most cases damaged.
pub(crate) fn source(seed: u64) -> Vec<u8> {
    Programs::new(seed).damaged()
}

/// As texts, because NaN is not equal to itself.
fn same(outcome: &impl std::fmt::Debug, again: &impl std::fmt::Debug) {
    assert_eq!(format!("{outcome:?}"), format!("{again:?}"), "a second run");
}

/// Runs something that may use this much memory. Lists double when they grow, so they may have twice the memory of their contents, and for a
/// moment also the old half.
fn bounded<T>(budget: Budget, run: impl FnOnce() -> T) -> T {
    let before = ALLOCATED.get();
    MOST.set(before);
    let result = run();
    let used = MOST.get().saturating_sub(before);
    let most = 3 * budget.memory as usize + SPARE_BYTES;
    assert!(used <= most, "{used} bytes were allocated, with a budget of {}", budget.memory);
    result
}

/// A host without data: it sends the arguments back.
struct Echo;

impl Host for Echo {
    fn call(&mut self, arguments: &[&[u8]], _: Protocol) -> Answer {
        let texts = arguments.iter().map(|text| Reply::Bulk(text.to_vec())).collect();
        Answer { reply: Reply::Array(texts), work: 100 }
    }

    fn may_call(&mut self, _: &[&[u8]]) -> Option<bool> {
        Some(true)
    }

    fn seed(&mut self) -> u64 {
        1
    }

    fn log(&mut self, _: Level, _: &[u8]) {}
}

thread_local! {
    /// Bytes that this thread has allocated and not freed, and the most there were.
    static ALLOCATED: Cell<usize> = const { Cell::new(0) };
    static MOST: Cell<usize> = const { Cell::new(0) };
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

#[allow(unsafe_code, reason = "a counting allocator has to implement GlobalAlloc")]
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let allocated = ALLOCATED.get().wrapping_add(layout.size());
        ALLOCATED.set(allocated);
        // A thread that has freed the memory of others may be below zero.
        if allocated < usize::MAX / 2 {
            MOST.set(MOST.get().max(allocated));
        }
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        ALLOCATED.set(ALLOCATED.get().wrapping_sub(layout.size()));
        unsafe { System.dealloc(block, layout) }
    }
}
