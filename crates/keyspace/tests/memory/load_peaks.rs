//! The peak memory of loading a snapshot and of receiving a migration, for one huge slot, one huge value, and many tiny ones.

use crate::support::{Bare, SETTINGS};
use crate::{ALLOCATED, peak_while};
use kvorum_keyspace::{Context, Keyspace, Purpose, SLOTS, Slot, Staging};
use std::sync::atomic::Ordering::SeqCst;

/// For buffers and the sorted run of deadlines.
const CONSTANT_BYTES: usize = 1 << 20;

/// Command lines that run this many times. `#` is the number of the run, `%` a scattered one, and `$` 1,000 bytes.
const SMALL_ELEMENTS: [(&str, usize); 17] = [
    ("SET {slot}# v PX 1%", 300_000),
    ("HSET # a 1; HPEXPIRE # 1% FIELDS 1 a", 10_000),
    ("TS.ADD # 1 1 LABELS a # b c", 10_000),
    ("XADD # 1 a 1; XGROUP CREATE # g 0", 5_000),
    ("SADD s# 1; ZADD z# 1 a; RPUSH l# a; JSON.SET j# . 1", 5_000),
    ("RPUSH k $", 4_000),
    ("SADD k #$", 4_000),
    ("ZADD k % #$", 4_000),
    ("HSET k # $", 4_000),
    ("HSETEX k PX 1% FIELDS 1 #$ v", 4_000),
    ("XADD k * a $", 4_000),
    ("TS.ADD k # 0.%1 ENCODING UNCOMPRESSED", 300_000),
    ("XADD k 1-* a $; XGROUP CREATE k g# 0; XREADGROUP GROUP g0 c STREAMS k >", 2_000),
    ("BF.RESERVE k 0.01 4000000", 1),
    ("CF.RESERVE k 4000000", 1),
    ("CMS.INITBYDIM k 100000 5", 1),
    ("TOPK.RESERVE k 10 100000 5 0.9", 1),
];

/// `@` is a text of [`HUGE_BYTES`], which may exist twice.
const HUGE_ELEMENTS: [&str; 3] = ["HSET k a @", "RPUSH k @", "XADD k * a @"];
const HUGE_BYTES: usize = 6 << 20;

pub(crate) fn loads_take_little_more_than_their_data() {
    let mut excesses = Vec::new();
    for (lines, runs) in SMALL_ELEMENTS {
        let mut bare = Bare::new();
        let lines = lines.replace('$', &"v".repeat(1_000));
        for n in 0..runs {
            for line in lines
                .replace('#', &n.to_string())
                .replace('%', &(n * 7_919 % 1_000_003).to_string())
                .split("; ")
            {
                let reply = bare.line(line);
                assert!(!reply.starts_with("(error)"), "{reply}");
            }
        }
        // The builders of these types cannot repeat their input, so a migration keeps it, and counts it.
        let is_module = runs == 1;
        excesses.extend(check(&mut bare, &lines, 0, is_module));
    }
    let huge = "v".repeat(HUGE_BYTES);
    for line in HUGE_ELEMENTS {
        let mut bare = Bare::new();
        bare.line(&line.replace('@', &huge));
        excesses.extend(check(&mut bare, line, HUGE_BYTES, true));
    }
    let mut bare = Bare::new();
    bare.line(&format!("JSON.SET k . \"{huge}\""));
    // Its chunks are joined in a buffer that doubles.
    excesses.extend(check(&mut bare, "a document", HUGE_BYTES * 3 / 2, false));
    let mut bare = Bare::new();
    bare.line(&format!("SET k {huge}"));
    excesses.extend(check(&mut bare, "a string", HUGE_BYTES / 8, true));
    assert!(excesses.is_empty(), "{excesses:#?}");
}

/// Describes the ways of loading that take too much. Each may take `extra_bytes` more. With `is_kept`, a migration
/// may also hold the whole stream.
fn check(source: &mut Bare, name: &str, extra_bytes: usize, is_kept: bool) -> Vec<String> {
    let dump = source.keyspace.dump();
    let load = || Keyspace::restore(SETTINGS, source.level, 0, Purpose::Load, &mut &dump[..]).unwrap();
    let (loading_peak, loaded) = peak_while(load);
    let final_bytes = freed_by(loaded);

    let slots: Vec<Slot> = (0..SLOTS).filter_map(Slot::new).collect();
    let mut pieces = Vec::new();
    let mut keep = |piece: kvorum_keyspace::Piece| {
        pieces.push(piece.bytes);
        Ok(())
    };
    source.keyspace.export(&slots).write(&mut keep).unwrap();
    let stage = |staging: &mut Staging, live: &mut Keyspace, pieces: &[Vec<u8>]| {
        for piece in pieces {
            staging.stage(live, false, piece, Context::default()).unwrap();
        }
    };
    let mut live = Bare::new().keyspace;
    let mut staging = Staging::new(&mut live, source.keyspace.limits().clone());
    let (staging_peak, ()) = peak_while(|| stage(&mut staging, &mut live, &pieces));
    let staged = dump_of(&staging, &live);
    let staged_bytes = freed_by(staging);

    // Another replica loads a snapshot from the middle of the stream.
    let (first, rest) = pieces.split_at(pieces.len() - 1);
    let mut live = Bare::new().keyspace;
    let mut staging = Staging::new(&mut live, source.keyspace.limits().clone());
    stage(&mut staging, &mut live, first);
    let middle = dump_of(&staging, &live);
    let mut staging =
        Staging::restore(&mut live, (source.keyspace.limits().clone(), 0), false, &mut &middle[..]).unwrap();
    assert!(dump_of(&staging, &live) == middle, "{name:.40}: another snapshot");
    stage(&mut staging, &mut live, rest);
    assert!(dump_of(&staging, &live) == staged, "{name:.40}: other keys");

    let kept_bytes = if is_kept { source.keyspace.used_memory() as usize } else { 0 };
    let ways = [
        ("load", loading_peak, final_bytes, extra_bytes),
        ("migration", staging_peak, staged_bytes, extra_bytes + kept_bytes),
    ];
    let excessive = ways
        .into_iter()
        .filter(|(_, peak, bytes, extra)| *peak > bytes + bytes / 20 + extra + CONSTANT_BYTES);
    excessive
        .map(|(way, peak, bytes, _)| format!("{name:.40}: a {way} of {bytes} bytes takes {peak}"))
        .collect()
}

fn dump_of(staging: &Staging, live: &Keyspace) -> Vec<u8> {
    let mut dump = Vec::new();
    staging.snapshot(live).write(&mut dump).unwrap();
    dump
}

fn freed_by<T>(data: T) -> usize {
    let before = ALLOCATED.load(SeqCst);
    drop(data);
    before - ALLOCATED.load(SeqCst)
}
