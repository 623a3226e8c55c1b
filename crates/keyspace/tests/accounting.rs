//! Accounted memory is close to the memory that the server's allocator hands out. `--nocapture` shows the ratios.

#![allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
#![allow(unsafe_code, reason = "a counting allocator has to implement GlobalAlloc")]

mod support;

use kvorum_allocator::Allocator;
use kvorum_keyspace::{Budget, Encoding, SplitMix64, slot_of};
use std::{
    alloc::{GlobalAlloc, Layout},
    cell::Cell,
    ops::RangeInclusive,
};
use support::{Bare, Reply};

/// Counts the bytes of each thread's blocks.
struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

thread_local!(static LIVE: Cell<isize> = const { Cell::new(0) });

unsafe extern "C" {
    fn mi_usable_size(block: *const u8) -> usize;
}

unsafe fn counted(block: *mut u8, sign: isize) -> *mut u8 {
    LIVE.set(LIVE.get() + sign * unsafe { mi_usable_size(block) }.cast_signed());
    block
}

unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        unsafe { counted(Allocator.alloc(layout), 1) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        unsafe { Allocator.dealloc(counted(block, -1), layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        unsafe { counted(Allocator.realloc(counted(block, -1), layout, size), 1) }
    }
}

const SESSION: &str = "HSET K absexp -1 sldexp 12000000000 data ~500-3500; PEXPIRE K ?";

/// The number of keys, and the commands for each; see [`Load::run`].
fn cases(encoding: Encoding) -> &'static [(usize, &'static str)] {
    match encoding {
        Encoding::Whole => &[
            (50, "SET K ~3"),
            (50, "SET K ~3 PX ?"),
            (2000, "SET K ~3"),
            (2000, "SET K ~64 EX 100"),
            (2000, "SET K ~64 PX ?; PERSIST K"),
            (2000, "5 SET K ~1-400"),
            (2000, "SET K ~1000; SET K ~10"),
            (500, "SET K ~1025"),
            (500, "SET K ~1100; SET K ~1024"),
            (500, "SET K ~9; SET K~300 ~9"),
            (4, "SET K ~70000"),
            (2, "SET K ~600000"),
            (1, "SET K ~3000000"),
        ],
        Encoding::Edited => &[
            (200, "21 APPEND K ~100"),
            (1, "300 APPEND K ~10000"),
            (200, "SETBIT K 9000 1; SETBIT K 9100 1"),
            (50, "200 PFADD K #"),
            (4, "4000 PFADD K #"),
        ],
        Encoding::Text => &[(2000, "INCRBYFLOAT K 1.5")],
        Encoding::Copied => &[(2000, "SET source 7; COPY source K")],
        Encoding::SmallHash => &[
            (1000, "3 HSET K f# ~10"),
            (100, "100 HSET K f# ~20"),
            (100, "100 HSET K f# ~20; 70 HDEL K f#"),
            (100, "100 HSET K f# ~20; 99 HDEL K f#"),
        ],
        Encoding::Hash => &[
            (200, "17 HSET K f# ~80"),
            (200, "30 HSET K f# ~80; 29 HDEL K f#"),
            (500, "HSET K f ~80"),
            (200, "HSET K a 1 b 2 data ~4000-20000"),
            (200, "HSET K a 1 b 2 data ~8200"),
            (200, "5 HSET K f# ~5000; 5 HSET K f# ~50"),
            (1, "10000 HSET K f# ~10"),
            (1, "10000 HSET K f# ~10; 9000 HDEL K f#"),
            (1, "3000 HSET K f# ~1000; 3000 HSET K f# 1"),
            (1, "3000 HSET K #~100 1; 3000 HPEXPIRE K ? FIELDS 1 #~100"),
            (1, "1000 HSET K f# ~500"),
            (1, "1000 HSET K f# ~1024"),
            (1, "500 HSET K f# ~4096"),
        ],
        Encoding::SmallExpiringHash => &[
            (500, "HSET K f v; HPEXPIRE K ? FIELDS 1 f"),
            (500, "HSET K f v; HPEXPIRE K ? FIELDS 1 f; HPERSIST K FIELDS 1 f"),
        ],
        Encoding::SmallList => &[
            (1000, "3 RPUSH K ~10"),
            (500, "6 RPUSH K ~300; LTRIM K 0 0"),
            (100, "10 RPUSH K ~300"),
            (20, "1000 RPUSH K ~100; LTRIM K 30 60"),
            (20, "100 RPUSH K ~300; LTRIM K 1 0; RPUSH K ~300"),
        ],
        Encoding::List => {
            &[(1, "20000 RPUSH K #"), (1, "10000 LPUSH K ~50; 9000 RPOP K"), (1, "500 RPUSH K ~2048")]
        }
        Encoding::IntegerSet => &[(1000, "5 SADD K #"), (20, "500 SADD K #; 300 SREM K #")],
        Encoding::SmallSet => &[(1000, "5 SADD K m#"), (100, "100 SADD K #~20; SPOP K 80")],
        Encoding::Set => &[
            (500, "SADD K ~80"),
            (50, "200 SADD K m#"),
            (50, "200 SADD K m#; 160 SREM K m#"),
            (1, "10000 SADD K #"),
            (1, "10000 SADD K #; 7000 SREM K #"),
            (1, "10000 SADD source #~30; SUNIONSTORE K source; DEL source"),
        ],
        Encoding::SmallSortedSet => &[(1000, "3 ZADD K # m#"), (100, "100 ZADD K ? #~20; ZPOPMIN K 80")],
        Encoding::SortedSet => &[
            (500, "ZADD K 1 ~80"),
            (1, "10000 ZADD K ? m#"),
            (1, "10000 ZADD K 0 #~30"),
            (1, "10000 ZADD K #.1 m#; 8000 ZREM K m#"),
            (20, "500 ZADD K ? m#; ZREMRANGEBYRANK K 5 -5"),
        ],
        Encoding::Stream => &[
            (500, "XADD K * a 1"),
            (500, "XADD K IDMP p i * a 1"),
            (20, "150 XADD K IDMP p #~30 * a 1"),
            (1, "2000 XADD K IDMPAUTO p# * a 1"),
            (500, "XADD K * a ~500; XTRIM K MAXLEN 0"),
            (50, "150 XADD K * a ~20"),
            (1, "10000 XADD K MAXLEN 3000 * a ~100"),
            (500, "XGROUP CREATE K g $ MKSTREAM"),
            (500, "XADD K * a 1; XGROUP CREATE K g 0; XREADGROUP GROUP g c STREAMS K >"),
            (
                1,
                "5000 XADD K #-1 a 1; XGROUP CREATE K g 0; 50 XREADGROUP GROUP g c# COUNT 100 STREAMS K >; 2000 XACK K g #-1",
            ),
            (
                10,
                "XGROUP CREATE K g $ MKSTREAM; 500 XGROUP CREATECONSUMER K g c#; 490 XGROUP DELCONSUMER K g c#",
            ),
        ],
        Encoding::Series => &[
            (500, "TS.CREATE K"),
            (50, "TS.ADD K 1 1 LABELS host ?"),
            (500, "TS.ADD K 1 1 LABELS host ? region west metric cpu"),
            (500, "TS.CREATE K; TS.CREATE K~1; TS.CREATERULE K K~1 AGGREGATION avg 1000"),
            (
                5,
                "TS.CREATE K CHUNK_SIZE 128; TS.CREATE K~1; TS.CREATERULE K K~1 AGGREGATION avg 1000; 3000 TS.ADD K # ?",
            ),
            (50, "300 TS.ADD K # ?"),
            (1, "20000 TS.ADD K # ?; TS.DEL K 0 10000"),
        ],
        Encoding::Json => &[
            (1000, "JSON.SET K $ {}"),
            (100, "JSON.SET K $ {}; 12 JSON.SET K $.m#~20 ?"),
            (20, "JSON.SET K $ {}; 60 JSON.SET K $.m#~20 [#,true]"),
            (50, "JSON.SET K $ {}; 20 JSON.SET K $.m#~50 ?; 19 JSON.DEL K $.m#~50"),
            (1, "JSON.SET K $ {}; 2000 JSON.SET K $.m# ?"),
            (1, r#"JSON.SET K $ []; 3000 JSON.ARRAPPEND K $ {"id":#}; JSON.ARRTRIM K $ 0 999"#),
        ],
        // Pages are charged in advance, and allocated by their first write. So these cases write to all of them.
        Encoding::Bloom => {
            &[(200, "BF.ADD K a"), (5, "400 BF.ADD K #"), (1, "BF.RESERVE K 0.01 100000; 100 BF.ADD K #")]
        }
        Encoding::Cuckoo => &[(200, "CF.ADD K a"), (1, "CF.RESERVE K 100000; 500 CF.ADD K #")],
        Encoding::CountMin => {
            &[(200, "CMS.INITBYDIM K 20 3"), (1, "CMS.INITBYDIM K 10000 5; 200 CMS.INCRBY K # 1")]
        }
        Encoding::TopK => &[
            (100, "TOPK.RESERVE K 5; 9 TOPK.ADD K #"),
            (1, "TOPK.RESERVE K 500 2000 5 0.9; 900 TOPK.ADD K #~20"),
        ],
        Encoding::TDigest => &[
            (200, "TDIGEST.CREATE K COMPRESSION 20; TDIGEST.ADD K 1"),
            (3, "TDIGEST.CREATE K; 1000 TDIGEST.ADD K ?"),
        ],
    }
}

/// Keys lie in this many slots, so that few keys fill them as many keys fill all.
const SLOTS: u16 = 64;

/// Keys of 20 bytes.
fn keys(count: usize) -> Vec<String> {
    let tags = (0..).map(|n| format!("{{{n:06}}}"));
    let mut by_slot = std::collections::BTreeMap::new();
    for tag in tags.filter(|tag| slot_of(tag.as_bytes()).number() < SLOTS) {
        by_slot.insert(slot_of(tag.as_bytes()), tag);
        if by_slot.len() == usize::from(SLOTS) {
            break;
        }
    }
    let tags: Vec<_> = by_slot.into_values().collect();
    let mut random = SplitMix64::new(1);
    (0..count).map(|n| format!("{}{n:012}", tags[random.draw() as usize % tags.len()])).collect()
}

struct Load {
    bare: Bare,
    random: SplitMix64,
    /// Steps through a range of lengths evenly, so that a few values have its mean.
    spread: u16,
}

impl Load {
    fn new() -> Load {
        Load { bare: Bare::new(), random: SplitMix64::new(2), spread: 0 }
    }

    /// Runs each command for all keys. A number before it repeats it. `K` is the key, `#` counts the repetitions, `?` is a random number,
    /// and `~9` and `~1-9` are so many bytes.
    fn run(&mut self, commands: &str, keys: &[String]) {
        for command in commands.split("; ") {
            let (first, rest) = command.split_once(' ').unwrap();
            let (times, command) = first.parse().map_or((1, command), |times| (times, rest));
            for (n, key) in (1..=times).flat_map(|n| keys.iter().map(move |key| (n, key))) {
                let words: Vec<_> = command.split(' ').map(|word| self.word(word, key, n)).collect();
                let reply = self.bare.run(&words.iter().map(String::as_bytes).collect::<Vec<_>>());
                assert!(!matches!(reply, Reply::Error(_)), "{command}: {}", reply.render());
            }
        }
        drop(self.bare.keyspace.take_garbage());
    }

    fn word(&mut self, word: &str, key: &str, n: usize) -> String {
        let (word, lens) = word.split_once('~').unwrap_or((word, "0"));
        let (least, most) = lens.split_once('-').unwrap_or((lens, lens));
        let [least, most] = [least, most].map(|len| len.parse::<usize>().unwrap());
        let word = match word {
            "K" => key.to_owned(),
            "?" => (1 + self.random.draw() % 1_200_000).to_string(),
            _ => word.replace('#', &n.to_string()),
        };
        if least < most {
            self.spread = self.spread.wrapping_add(40_503);
        }
        word + &"x".repeat(least + ((usize::from(self.spread) * (most - least + 1)) >> 16))
    }

    /// Deletes all keys. Returns the bytes that this frees, and those that they were charged.
    fn measure(mut self) -> (f64, f64) {
        /// The part of a slot's charge that is in pages of 256 slots, which stay: for its table, and for its TTL index.
        const PAGED: [usize; 2] = [64, 56];
        // Fills the list of deleted keys, which would grow otherwise.
        for _ in 0..4096 {
            self.bare.run(&[b"SET", b"gone", b""]);
            self.bare.run(&[b"DEL", b"gone"]);
        }
        let keyspace = &self.bare.keyspace;
        let slots = (0..SLOTS).map(|slot| keyspace.totals_of(kvorum_keyspace::Slot::new(slot).into_iter()));
        let paged: usize =
            slots.map(|slot| slot.keys.min(1) * PAGED[0] + slot.expiring.min(1) * PAGED[1]).sum();
        let accounted = keyspace.used_memory();
        let keys = self.bare.run(&[b"KEYS", b"*"]);
        let before = LIVE.get();
        for key in support::texts(&keys) {
            self.bare.run(&[b"DEL", key]);
        }
        drop(self.bare.keyspace.take_garbage());
        assert_eq!(self.bare.keyspace.used_memory(), 0);
        ((before - LIVE.get()) as f64 + paged as f64, accounted as f64)
    }
}

#[test]
fn every_encoding_is_charged_about_its_allocated_memory() {
    const RATIOS: RangeInclusive<f64> = 0.8..=1.11;
    let keys = keys(2000);
    let mut wrong = Vec::new();
    for encoding in (0..=u8::MAX).filter_map(Encoding::from_number) {
        assert!(!cases(encoding).is_empty(), "{encoding:?}");
        for (count, commands) in cases(encoding) {
            let mut load = Load::new();
            load.run(commands, &keys[..*count]);
            let form = load.bare.keyspace.reader(0, 0, 0).peek(keys[0].as_bytes()).unwrap().form;
            assert_eq!(form, encoding, "{commands}");
            let mut loaded = Load::new();
            loaded.bare.keyspace = load.bare.keyspace.frozen();
            loaded.bare.reload();
            let ratios = [load, loaded].map(Load::measure).map(|(real, accounted)| real / accounted);
            println!("{ratios:.2?} {encoding:?}, {count} keys: {commands}");
            if !ratios.iter().all(|ratio| RATIOS.contains(ratio)) {
                wrong.push((commands, ratios));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:.2?}");
}

#[test]
fn caches_and_session_stores_stay_dense_under_churn() {
    let mut wrong = Vec::new();
    for (full_count, commands, most_bytes) in [
        (150_000, SESSION, 2400.0),
        (1_130_000, "SET K ~200 PX ?", 295.0),
        (500_000, "SET K ~64 PX ?", 145.0),
        (1_000_000, "SET K ~20-250 PX ?", 225.0),
    ] {
        let count = full_count * usize::from(SLOTS) / usize::from(kvorum_keyspace::SLOTS);
        for rounds in [0, 4] {
            let mut load = Load::new();
            let mut live = keys(count * (1 + rounds));
            let later = live.split_off(count);
            load.run(commands, &live);
            for key in later {
                let [evicted, rewritten] = [(); 2].map(|()| load.random.draw() as usize % count);
                load.run("DEL K", &[std::mem::replace(&mut live[evicted], key)]);
                load.run(commands, &[live[evicted].clone(), live[rewritten].clone()]);
            }
            if rounds > 0 {
                load.run(commands, &live);
            }
            let (real, accounted) = load.measure();
            let [real, accounted] = [real, accounted].map(|bytes| bytes / count as f64);
            println!("{real:.1} bytes per key, {accounted:.1} accounted, {rounds} rounds: {commands}");
            if real.max(accounted) > most_bytes || (real / accounted - 1.0).abs() > 0.03 {
                wrong.push((commands, real, accounted));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:.1?}");
}

#[test]
fn sizes_switch_with_the_level_and_the_checksum_does_not() {
    let keys = keys(100);
    let [mut raised, mut new] = [2, 3].map(|level| {
        let mut load = Load { bare: Bare::at_level(level), ..Load::new() };
        load.run("XADD K * a 1; SET K~1 ~300 PX ?", &keys);
        load.bare
    });
    let usage = format!("MEMORY USAGE {}", keys[0]);
    assert_ne!(raised.line(&usage), new.line(&usage));
    assert_eq!(raised.keyspace.used_memory_at(3), new.keyspace.used_memory());
    assert_eq!(raised.keyspace.used_memory(), new.keyspace.used_memory_at(2));
    raised.keyspace.set_level(3);
    assert_eq!(raised.line(&usage), new.line(&usage));
    assert_eq!(raised.keyspace.used_memory(), new.keyspace.used_memory());
    assert_eq!(raised.keyspace.checksum(), new.keyspace.checksum());
}

#[test]
fn replaced_values_do_not_pile_up_within_an_entry() {
    let mut load = Load::new();
    load.run("2000 SADD source #~100", &keys(1));
    let most = 4 * load.bare.keyspace.used_memory();
    load.bare.keyspace.set_budget(Budget { ceiling: most, room: most, ..Budget::NONE });
    let before = LIVE.get();
    for _ in 0..20 {
        assert_eq!(load.bare.run(&[b"SUNIONSTORE", b"copy", b"source"]), Reply::Int(2000));
        assert!(LIVE.get() - before < isize::try_from(most).unwrap());
    }
}
