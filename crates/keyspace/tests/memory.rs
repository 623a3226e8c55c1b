//! Limits of memory. Reading a snapshot allocates memory for the bytes that were read, not for announced lengths.
//! Commands allocate only what they store, and moving a value does not copy it.

#![allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
#![allow(unsafe_code, reason = "a counting allocator has to implement GlobalAlloc")]

#[path = "memory/load_peaks.rs"]
mod load_peaks;
mod support;

use kvorum_keyspace::{Budget, Error, Keyspace, NullSink, Settings, slot_of};
use std::{
    alloc::{GlobalAlloc, Layout, System},
    sync::atomic::{AtomicUsize, Ordering::SeqCst},
};
use support::{Bare, Reply};

/// Counts the allocated bytes, their peak, and the bytes of the blocks that hold them.
struct Counting;

static ALLOCATED: AtomicUsize = AtomicUsize::new(0);
static IN_BLOCKS: AtomicUsize = AtomicUsize::new(0);
static PEAK: AtomicUsize = AtomicUsize::new(0);

fn grown(by: usize) {
    IN_BLOCKS.fetch_add(block(by), SeqCst);
    PEAK.fetch_max(ALLOCATED.fetch_add(by, SeqCst) + by, SeqCst);
}

fn shrunk(by: usize) {
    IN_BLOCKS.fetch_sub(block(by), SeqCst);
    ALLOCATED.fetch_sub(by, SeqCst);
}

/// The size of the block that the server's allocator (mimalloc) uses for this many bytes. It has four sizes between
/// two powers of two.
fn block(bytes: usize) -> usize {
    let step = (bytes.next_power_of_two() / 8).max(8);
    bytes.next_multiple_of(step)
}

unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        grown(layout.size());
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        shrunk(layout.size());
        unsafe { System.dealloc(block, layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // The old and the new block may exist together for a moment.
        grown(size);
        shrunk(layout.size());
        unsafe { System.realloc(block, layout, size) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

fn settings() -> Settings {
    Settings { databases: 1, hash_seed: [3; 16] }
}

/// The most bytes that `f` held at once, and its result.
fn peak_while<T>(f: impl FnOnce() -> T) -> (usize, T) {
    let before = ALLOCATED.load(SeqCst);
    PEAK.store(before, SeqCst);
    let given = f();
    (PEAK.load(SeqCst) - before, given)
}

/// The most bytes that reading this snapshot held at once, and whether it succeeded.
fn peak_of(bytes: &[u8]) -> (usize, bool) {
    peak_while(|| {
        Keyspace::restore(settings(), 1, 0, kvorum_keyspace::Purpose::Load, &mut &bytes[..]).is_ok()
    })
}

fn dump_of(fill: impl FnOnce(&mut Bare)) -> Vec<u8> {
    let mut bare = Bare::new();
    bare.keyspace = Keyspace::new(settings());
    fill(&mut bare);
    bare.keyspace.dump()
}

/// Compares the meter of a copy with the memory that its end frees.
fn copies_count_what_they_retain() {
    use kvorum_keyspace::CopyHost;
    let loads = [
        ("SET {slot}# $ EX 100", "EXPIRE {slot}# 200"),
        ("SET {slot}# $", "DEL {slot}#"),
        ("SET {slot}# $$$$$", "SET {slot}# $$$$"),
        ("SET {slot}# $$$$$$$$$$", "EXPIRE {slot}# 200;SET {slot}# $$$$;SET {slot}# $$$"),
        ("SET {slot}# $$$$$", "APPEND {slot}# x"),
        ("HSET {slot}# a $$$$$ b 1", "HSET {slot}# b 2"),
        ("HSET large # $", "HDEL large #"),
        ("ZADD large # #$", "ZINCRBY large 999 #$"),
        ("RPUSH large $", "LTRIM large 5 -1"),
        ("XADD large * a $", "XTRIM large MAXLEN 100"),
        ("SET {slot}# $", "FLUSHALL"),
        (r#"JSON.MERGE large . {"m#":"$"}"#, "JSON.SET large .m# 1"),
        ("BF.INSERT large CAPACITY 1000000 ITEMS #", "BF.ADD large x#"),
    ];
    let run = |bare: &mut Bare, pattern: &str, step: usize| {
        for n in (0..4000).step_by(step) {
            for line in pattern.replace('#', &n.to_string()).split(';') {
                bare.line(&line.replace('$', &"v".repeat(200)));
            }
        }
    };
    for ((fill, change), is_stream) in loads.into_iter().flat_map(|load| [(load, true), (load, false)]) {
        let mut bare = Bare::new();
        run(&mut bare, fill, 1);
        let host = support::copies::Interleaved::new(bare, |_, _| {});
        let stream = is_stream.then(|| host.snapshot());
        let mut bare = host.bare.lock().unwrap();
        let frozen = (!is_stream).then(|| (bare.keyspace.frozen(), bare.keyspace.meter_frozen(host.clone())));
        run(&mut bare, change, 8);
        drop(bare.keyspace.take_garbage());
        let counted = host.meter().bytes() as usize;
        let before = IN_BLOCKS.load(SeqCst);
        drop((stream, frozen));
        let retained = before - IN_BLOCKS.load(SeqCst);
        // A stream also holds one batch of segments.
        let uncounted = if is_stream { 350 << 10 } else { 150 << 10 };
        let what = format!("{change}, stream {is_stream}: {counted} counted, {retained} retained");
        assert!(retained <= counted + counted / 8 + uncounted && counted <= 2 * retained, "{what}");
    }
}

// All checks are one test, because the allocations of another thread would count.
#[test]
fn memory_is_bounded() {
    copies_count_what_they_retain();
    a_key_takes_little_more_than_its_bytes();
    memory_follows_what_was_read();
    load_peaks::loads_take_little_more_than_their_data();
    values_that_move_are_not_copied();
    what_a_command_refuses_takes_no_memory();
    large_collections_are_shared_and_freed_elsewhere();
    integers_in_lists_are_packed();
    commands_do_not_duplicate_a_large_collection();
    results_that_do_not_fit_are_rejected();
    a_large_filter_is_not_duplicated();
    times_are_shifted_in_place();
}

/// A keyspace without free memory. `command` has added `len` elements, in which `#` is their number.
fn full(command: &str, element: &str, len: usize) -> Bare {
    let mut bare = Bare::new();
    let batch = if command.starts_with("XADD") { 1 } else { 1_000 };
    for first in (0..len).step_by(batch) {
        let elements: Vec<_> = (first..first + batch).map(|n| element.replace('#', &n.to_string())).collect();
        bare.line(&format!("{command} {}", elements.join(" ")));
    }
    let used = bare.keyspace.used_memory();
    bare.keyspace.set_budget(Budget { max_memory: u64::MAX, ceiling: used, room: used });
    bare
}

/// The peak memory of a command without its reply, and its error.
fn peak_of_command(bare: &mut Bare, line: &str) -> (usize, Option<Error>) {
    let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    peak_while(|| bare.dispatch(&args, &mut NullSink).err())
}

fn commands_do_not_duplicate_a_large_collection() {
    let long = format!("#{}", "x".repeat(200));
    for (command, element, len, lines) in [
        ("MSET", "$ v", 40_000, "KEYS *; SCAN 0 COUNT 999999"),
        ("HSET k", "# $", 40_000, "HSCAN k 0 COUNT 999999; HGETALL k"),
        ("SADD k", "$", 40_000, "SSCAN k 0 COUNT 999999; SPOP k 5000"),
        ("ZADD k", "# $", 40_000, "ZSCAN k 0 COUNT 999999; ZREMRANGEBYSCORE k 0 5000"),
        ("ZADD k", "# #", 300_000, "ZPOPMIN k 290000"),
        ("RPUSH k", "a $", 40_000, "LREM k 0 a"),
        ("RPUSH k", "a", 1_000_000, "LPOS k a COUNT 0; LREM k -900000 a"),
        ("XADD k *", "a #", 80_000, "XRANGE k - +; XREAD STREAMS k 0; XINFO STREAM k FULL COUNT 0"),
    ] {
        let mut bare = full(command, &element.replace('$', &long), len);
        for line in lines.split("; ") {
            let (peak, error) = peak_of_command(&mut bare, line);
            assert!(peak < 4 << 20 && error.is_none(), "{line}: {peak} bytes, {error:?}");
        }
    }
}

fn results_that_do_not_fit_are_rejected() {
    let mut string = Bare::new();
    string.line(&format!("SET k {}", "x".repeat(20 << 20)));
    string.keyspace.set_budget(Budget { max_memory: 0, ceiling: 0, room: 0 });
    for (mut bare, rejected, accepted) in [
        (string, "DUMP k", "GET k"),
        (full("SADD k", "m#", 2_200_000), "DUMP k; SRANDMEMBER k 999999; SPOP k 999999", "SPOP k 9999"),
        (full("GEOADD k", "1 1 #", 150_000), "GEORADIUS k 1 1 1 km", "GEORADIUS k 1 1 1 km COUNT 9"),
    ] {
        for line in rejected.split("; ").chain([accepted]) {
            let (peak, error) = peak_of_command(&mut bare, line);
            assert_eq!(error, (line != accepted).then_some(Error::OVER_SERVER_MEMORY), "{line}");
            assert!(peak <= 16 << 20, "{line}: {peak} bytes");
        }
    }
}

fn a_large_filter_is_not_duplicated() {
    const LITTLE: usize = 1 << 20;
    let mut bare = full("BF.INSERT k CAPACITY 5000000 ITEMS", "#", 1_000);
    let (peak, error) = peak_of_command(&mut bare, "DUMP k");
    assert!(peak < LITTLE && error == Some(Error::OVER_SERVER_MEMORY), "DUMP: {peak} bytes");

    let snapshot = bare.keyspace.dump();
    let check = kvorum_keyspace::Purpose::Check;
    let (peak, checked) =
        peak_while(|| Keyspace::restore(support::SETTINGS, bare.level, 0, check, &mut &snapshot[..]));
    assert!(peak < LITTLE && checked.is_ok(), "verification: {peak} bytes");

    let host = support::copies::Interleaved::new(bare, |_, _| {});
    let file = host.bare.lock().unwrap().keyspace.rdb_file(0, true, Some(host.clone()));
    let (peak, ()) = peak_while(|| file.write(&mut std::io::sink()).unwrap());
    assert!(peak < LITTLE, "RDB file: {peak} bytes");
}

/// With a million keys of 16 bytes, each slot has about 60. The keys of 256 slots are enough to measure their memory.
fn a_key_takes_little_more_than_its_bytes() {
    let keys: Vec<Vec<u8>> = (0..1_000_000)
        .map(|n| format!("key:{n:012}").into_bytes())
        .filter(|key| slot_of(key).number() < 256)
        .collect();
    for (what, value_len, most) in [("short", 16, 60), ("middling", 100, 150)] {
        let mut bare = Bare::new();
        let before = (ALLOCATED.load(SeqCst), IN_BLOCKS.load(SeqCst));
        let per_key = |now: usize, before: usize| (now - before) / keys.len();
        for key in &keys {
            bare.run(&[b"SET", key, &vec![b'v'; value_len]]);
        }
        let allocated = per_key(ALLOCATED.load(SeqCst), before.0);
        let in_blocks = per_key(IN_BLOCKS.load(SeqCst), before.1);
        assert!(
            allocated <= in_blocks && in_blocks <= most,
            "{what}: {allocated} bytes, {in_blocks} in blocks"
        );
        // The accounted memory is close to the allocated memory.
        let accounted = bare.keyspace.used_memory() as usize / keys.len();
        assert!(accounted.abs_diff(in_blocks) <= 6, "{what}: {accounted} accounted, {in_blocks} in blocks");

        // After keys and values of changing length, little memory is wasted.
        for (n, key) in keys.iter().enumerate() {
            bare.run(&[b"SET", key, &vec![b'w'; value_len / 2 + n % value_len]]);
            bare.run(&[b"EXPIRE", key, b"100"]);
        }
        for key in &keys {
            bare.run(&[b"PERSIST", key]);
            bare.run(&[b"SET", key, &vec![b'v'; value_len]]);
        }
        let in_blocks = per_key(IN_BLOCKS.load(SeqCst), before.1);
        assert!(in_blocks <= most * 13 / 10, "{what}: {in_blocks} in blocks after changes");
        for key in &keys {
            bare.run(&[b"DEL", key]);
        }
        // A database remembers its last 4096 deletions.
        let left = per_key(IN_BLOCKS.load(SeqCst), before.1 + 4096 * 16);
        assert!(left <= 4, "{what}: {left} bytes a key are left");
    }
}

fn values_that_move_are_not_copied() {
    const LEN: usize = 4 << 20;
    let mut bare = Bare::new();
    bare.run(&[b"SET", b"from", &vec![b'v'; LEN]]);
    let (peak, ()) = peak_while(|| {
        for n in 0..100 {
            bare.line(&format!("COPY from to{n}"));
            bare.line(&format!("RENAME to{n} renamed{n}"));
            bare.line(&format!("MOVE renamed{n} 1"));
        }
    });
    assert!(peak < LEN, "{peak}");
    // Changing one of the copies copies the value.
    let (peak, ()) = peak_while(|| drop(bare.line("APPEND from x")));
    assert!(peak >= LEN, "{peak}");
    let (peak, ()) = peak_while(|| drop(bare.line("SETRANGE from 0 x")));
    assert!(peak < LEN, "{peak}");
}

/// Runs a line for each number below `count`, which takes the place of `@`.
fn fill(bare: &mut Bare, line: &str, count: usize) {
    (0..count).for_each(|n| _ = bare.line(&line.replace('@', &(1_000_000 + n).to_string())));
}

fn large_collections_are_shared_and_freed_elsewhere() {
    const LITTLE: usize = 100 << 10;
    for (add, change) in [
        ("HSET k field:@ value", "HSET k field:1000005 other"),
        ("RPUSH k element:@", "LSET k 50000 other"),
        ("SADD k member:@", "SREM k member:1000005"),
        ("ZADD k @ member:@", "ZINCRBY k 50000 member:1000005"),
    ] {
        let mut bare = Bare::new();
        fill(&mut bare, add, 100_000);
        let (peak, snapshot) = peak_while(|| {
            let snapshot = bare.keyspace.snapshot();
            bare.line(change);
            snapshot
        });
        assert!(peak < LITTLE, "a snapshot and {change} take {peak} bytes");
        drop(snapshot);

        // The command that removes the value frees none of its elements.
        for remove in ["DEL k", "SET k text", "PEXPIREAT k 1", "FLUSHALL"] {
            bare.line("DEL k");
            drop(bare.keyspace.take_garbage());
            fill(&mut bare, add, 30_000);
            let before = ALLOCATED.load(SeqCst);
            bare.line(remove);
            assert!(ALLOCATED.load(SeqCst) + LITTLE > before, "{add}, {remove}");
            drop(bare.keyspace.take_garbage());
            assert!(ALLOCATED.load(SeqCst) + 4 * LITTLE < before, "{add}, {remove}");
        }
    }
}

fn integers_in_lists_are_packed() {
    let (mut bare, before) = (Bare::new(), IN_BLOCKS.load(SeqCst));
    fill(&mut bare, "RPUSH k @", 100_000);
    let bytes = IN_BLOCKS.load(SeqCst) - before;
    assert!(bytes < 7 * 100_000, "{bytes}");
}

fn what_a_command_refuses_takes_no_memory() {
    const LITTLE: usize = 256 * 1024;
    let mut bare = Bare::new();
    let long = vec![b'a'; 20_000];
    bare.run(&[b"MSET", b"a", &long, b"b", &long]);
    // A compressed string that announces a terabyte, with a valid checksum.
    let promise = b"\x00\xc3\x01\x81\x00\x00\x01\x00\x00\x00\x00\x00a\x0a\x00\x9aA\xc5\xe0\xfb\x8b\xcey";
    for (args, error) in [
        (
            &[&b"SETRANGE"[..], b"n", b"536870912", b"x"][..],
            "ERR string exceeds maximum allowed size (proto-max-bulk-len)",
        ),
        (
            &[b"SETRANGE", b"a", b"9223372036854775807", b"x"],
            "ERR string exceeds maximum allowed size (proto-max-bulk-len)",
        ),
        (&[b"RESTORE", b"n", b"0", promise], "ERR Bad data format"),
        (
            &[b"LCS", b"a", b"b"],
            "ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len",
        ),
        (&[b"INCRBYFLOAT", b"n", b"1e999999999"], "ERR value is not a valid float"),
    ] {
        let (peak, reply) = peak_while(|| bare.run(args));
        assert_eq!(reply, Reply::Error(error.into()));
        assert!(peak < LITTLE, "{peak} for {}", args[0].escape_ascii());
    }
}

fn memory_follows_what_was_read() {
    // The first piece of a string, and a page of the table of slots.
    const ALWAYS: usize = 256 * 1024;

    let big = dump_of(|bare| {
        bare.run(&[b"SET", b"big", &vec![b'b'; 20_000_000]]);
    });
    let (peak, restored) = peak_of(&big);
    assert!(restored && peak < 2 * big.len() + ALWAYS, "{peak} for a value of {}", big.len());
    // Nine tenths of the dump are missing.
    let cut = &big[..big.len() / 10];
    let (peak, restored) = peak_of(cut);
    assert!(!restored && peak < 3 * cut.len() + ALWAYS, "{peak} for {} bytes of a value", cut.len());

    let many = dump_of(|bare| {
        for n in 0..20_000 {
            bare.run(&[b"SET", format!("{{one slot}}{n}").as_bytes(), b"v", b"PX", b"10000"]);
        }
    });
    let (peak, restored) = peak_of(&many);
    assert!(restored && peak < 10 * many.len() + ALWAYS, "{peak} for keys of {}", many.len());

    // Wrong lengths of a key, a value and the keys of a slot, in every form that one wrong byte can give them.
    let small = dump_of(|bare| {
        bare.run(&[b"SET", b"key", &[b'v'; 300], b"PX", b"10000"]);
        bare.line("SET {key}2 v");
        bare.line("DEL gone");
    });
    for at in 0..small.len() {
        for byte in 0..=255 {
            let mut wrong = small.clone();
            wrong[at] = byte;
            let (peak, _) = peak_of(&wrong);
            assert!(peak < ALWAYS, "{peak} with byte {at} as {byte}");
        }
    }
    let promise = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f];
    for at in 0..small.len() {
        let wrong = [&small[..at], &promise, &small[at..]].concat();
        let (peak, _) = peak_of(&wrong);
        assert!(peak < ALWAYS, "{peak} with a promise at {at}");
    }
}

fn times_are_shifted_in_place() {
    let mut bare = Bare::new();
    for n in 1..=30_000 {
        bare.line(&format!("HSETEX large EX {n} FIELDS 1 {n} v"));
        bare.line(&format!("XADD stream {n} f v"));
    }
    bare.line("HSETEX small EX 50 FIELDS 2 b 1 a 2");
    bare.line("XGROUP CREATE stream g 0");
    bare.line("XREADGROUP GROUP g c STREAMS stream >");
    let reads = [
        "HTTL large FIELDS 2 1 30000",
        "HLEN large",
        "HGETALL small",
        "XPENDING stream g 29999 + 5",
        "XINFO CONSUMERS stream g",
    ];
    let before = reads.map(|line| bare.line(line));
    bare.now_ms += 7_200_000;
    let (peak, ()) = peak_while(|| bare.keyspace.shift_times(7_200_000, bare.now_ms));
    assert!(peak < 512 << 10, "{peak}");
    bare.reload();
    assert_eq!(reads.map(|line| bare.line(line)), before);
}
