//! Defragmentation reaches every block of every encoding in bounded steps, and changes nothing else.

#![allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
#![allow(unsafe_code, reason = "a tracing allocator has to implement GlobalAlloc")]

mod support;

use kvorum_keyspace::{Budget, DefragCounts, DefragCursor, DefragStep, Encoding};
use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use support::{Bare, Reply, copies::Interleaved, generated::Generator};

/// Appends a byte to each block that says whether it was allocated during a pass.
struct Marking;

#[global_allocator]
static ALLOCATOR: Marking = Marking;

thread_local! {
    static IN_PASS: Cell<bool> = const { Cell::new(false) };
    /// The thread's blocks that were allocated outside of passes, and in them.
    static BLOCKS: [Cell<isize>; 2] = const { [Cell::new(0), Cell::new(0)] };
}

fn marked(layout: Layout) -> Layout {
    Layout::from_size_align(layout.size() + 1, layout.align()).unwrap()
}

fn count(mark: u8, change: isize) {
    BLOCKS.with(|blocks| blocks[usize::from(mark)].update(|blocks| blocks + change));
}

unsafe impl GlobalAlloc for Marking {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let block = unsafe { System.alloc(marked(layout)) };
        if !block.is_null() {
            unsafe { block.add(layout.size()).write(IN_PASS.get().into()) };
            count(IN_PASS.get().into(), 1);
        }
        block
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        count(unsafe { block.add(layout.size()).read() }, -1);
        unsafe { System.dealloc(block, marked(layout)) }
    }
}

fn unmoved_blocks() -> isize {
    BLOCKS.with(|blocks| blocks[0].get())
}

fn all_blocks() -> isize {
    BLOCKS.with(|blocks| blocks.iter().map(Cell::get).sum())
}

const KEYS: usize = 300;
const WORK: usize = 50;

/// Commands that add an element. `@` is the key, `#` the number of the element, and `~` stands for 50 bytes.
fn commands(encoding: Encoding) -> &'static str {
    match encoding {
        Encoding::Whole => "SET @ ~~~~~~ EX #;SET @~~~~~~ v;SET {big}@# v EX #",
        Encoding::Edited => "APPEND @ ~~",
        Encoding::Text => "INCRBYFLOAT @ 1.5",
        Encoding::Copied => "SET source 7;COPY source @",
        Encoding::SmallHash => "HSET @ f# ~",
        Encoding::Hash => "HSET @ #~ ~~;HEXPIRE @ # FIELDS 1 #~",
        Encoding::List | Encoding::SmallList => "RPUSH @ ~~~~",
        Encoding::SmallExpiringHash => "HSETEX @ EX # FIELDS 1 f# ~",
        Encoding::IntegerSet => "SADD @ #",
        Encoding::SmallSet => "SADD @ #~",
        Encoding::Set => "SADD @ #~~",
        Encoding::SmallSortedSet => "ZADD @ # #~",
        Encoding::SortedSet => "ZADD @ 0 #~~",
        Encoding::Stream => {
            "XADD @ #-1 f ~~;XIDMPRECORD @ p# i #-1;XGROUP CREATE @ g# 0;XREADGROUP GROUP g1 c# STREAMS @ >"
        }
        Encoding::Series => "TS.ADD @ # #.1 CHUNK_SIZE 48 LABELS host @",
        Encoding::Json => r#"JSON.SET @ $.m# ["~~"];JSON.ARRAPPEND @ $.list "~~""#,
        Encoding::Bloom => "BF.ADD @ #",
        Encoding::Cuckoo => "CF.ADD @ #",
        Encoding::CountMin => "CMS.INCRBY @ # 1",
        Encoding::TopK => "TOPK.ADD @ #~",
        Encoding::TDigest => "TDIGEST.ADD @ #",
    }
}

/// The command that must precede the first element.
fn creation(encoding: Encoding) -> Option<&'static str> {
    match encoding {
        Encoding::Json => Some(r#"JSON.SET @ $ {"list":[]}"#),
        Encoding::CountMin => Some("CMS.INITBYDIM @ 600 2"),
        Encoding::TopK => Some("TOPK.RESERVE @ 100 200 3 0.9"),
        Encoding::TDigest => Some("TDIGEST.CREATE @"),
        _ => None,
    }
}

fn add(bare: &mut Bare, encoding: Encoding, key: usize, element: usize) {
    let mut commands = commands(encoding).to_owned();
    if encoding == Encoding::Series && element == 1 {
        commands += ";DEL @:sum;TS.CREATE @:sum;TS.CREATERULE @ @:sum AGGREGATION sum 100";
    }
    if let Some(creation) = creation(encoding).filter(|_| element == 1) {
        commands = format!("{creation};{commands}");
    }
    let commands = commands.replace('@', &format!("k{key}")).replace('#', &element.to_string());
    for command in commands.replace('~', &"x".repeat(50)).split(';') {
        let reply = bare.run(&command.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        assert!(!matches!(reply, Reply::Error(_)), "{command}: {}", reply.render());
    }
}

/// One huge value, and many small ones.
fn fill(bare: &mut Bare, encoding: Encoding) {
    for key in 0..KEYS {
        for element in 1..if key == 0 { 4_000 } else { 8 } {
            add(bare, encoding, key, element);
        }
    }
}

fn pass(bare: &mut Bare, moves: bool) -> DefragCounts {
    let mut cursor = DefragCursor::default();
    let mut total = DefragCounts::default();
    loop {
        IN_PASS.set(true);
        let counts = DefragStep::new(&mut cursor, WORK, &|_| moves).run(&mut bare.keyspace);
        IN_PASS.set(false);
        assert!(counts.hits + counts.misses <= 2 * WORK as u64, "{counts:?}");
        total += counts;
        if cursor.is_at_start() {
            return total;
        }
    }
}

fn encodings() -> impl Iterator<Item = Encoding> {
    (0..=u8::MAX).filter_map(Encoding::from_number)
}

#[test]
fn a_pass_can_move_every_block_of_every_encoding() {
    for encoding in encodings() {
        let mut bare = Bare::new();
        let empty = unmoved_blocks();
        fill(&mut bare, encoding);
        let dump = bare.keyspace.dump();
        let filled = unmoved_blocks();
        assert_eq!(pass(&mut bare, false).hits, 0);
        assert_eq!(unmoved_blocks(), filled, "{encoding:?}");
        pass(&mut bare, true);
        // The lists of big keys and of hot keys stay.
        let left = unmoved_blocks() - empty;
        assert!(left < 80, "{encoding:?}: {left} of {} blocks", filled - empty);
        assert!(bare.keyspace.dump() == dump, "{encoding:?}");
    }
}

#[test]
fn a_pass_duplicates_nothing_that_a_copy_shares() {
    for encoding in encodings() {
        let mut bare = Bare::new();
        fill(&mut bare, encoding);
        let _frozen = bare.keyspace.frozen();
        let _metered = bare.keyspace.meter_frozen(Interleaved::new(Bare::new(), |_, _| {}));
        for key in (0..KEYS).step_by(3) {
            add(&mut bare, encoding, key, 5_000);
        }
        let before = all_blocks();
        let counts = pass(&mut bare, true);
        assert!(counts.hits > 0 && counts.shared > 0, "{encoding:?}: {counts:?}");
        assert_eq!(all_blocks(), before, "{encoding:?}");
    }
}

#[test]
fn steps_between_commands_change_no_state() {
    let mut replicas = [Bare::new(), Bare::new()];
    let mut generator = Generator::new(1, &[b"a", b"b", b"{a}c", b"{a}d", b"", b"{a}e"]);
    let mut cursor = DefragCursor::default();
    let mut passes = 0;
    for round in 0..10_000 {
        let command = generator.command();
        for bare in &mut replicas {
            bare.keyspace.set_budget(Budget { room: 1 << 20, ..Budget::NONE });
            bare.run(&command.iter().map(Vec::as_slice).collect::<Vec<_>>());
        }
        DefragStep::new(&mut cursor, round % 400, &|_| true).run(&mut replicas[0].keyspace);
        if cursor.is_at_start() {
            passes += 1;
            let [moved, plain] =
                replicas.each_ref().map(|bare| (bare.keyspace.dump(), bare.keyspace.used_memory()));
            assert!(moved == plain, "round {round}");
        }
    }
    assert!(passes > 10, "{passes}");
}
