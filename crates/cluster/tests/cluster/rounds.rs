//! Prepared rounds in a shard's log. Every entry is also applied to a replica restored from a snapshot.

use crate::epochs::Shard;
use crate::support::pack;
use kvorum_cluster::{
    BatchOptions, BatchTag, Footprint, PartId, PartName, RoundPart, RunOrder, SessionKey, SessionPart,
    ShardId,
};
use kvorum_keyspace::lookup;

const OWN: ShardId = ShardId(0);

fn log(shard: &mut Shard, part: &RoundPart<'_>) {
    let mut bytes = Vec::new();
    part.put(&mut bytes);
    assert_eq!(RoundPart::take(&mut &bytes[..]).as_ref(), Some(part));
    assert!((0..bytes.len()).all(|cut| RoundPart::take(&mut &bytes[..cut]).is_none()));
    shard.apply(|entry| entry.extend(&bytes));
}

fn footprint(line: &str) -> Footprint {
    let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    Footprint::of([(lookup(args[0]).unwrap(), 0, &args)].into_iter(), false)
}

/// Prepares a command, and returns the part if the shard has kept it.
fn prepare(shard: &mut Shard, session: SessionKey, number: u64, line: &str) -> Option<PartId> {
    let tag = BatchTag { session: session.id, lane: number as u32, number, is_resp3: false };
    let payload = &pack(line);
    log(
        shard,
        &RoundPart::Prepare { tag, coordinator: OWN, version: 1, footprint: footprint(line), payload },
    );
    shard.machine.rounds().prepared().iter().find(|part| part.tag == tag).map(|part| part.id)
}

fn run(shard: &mut Shard, order: RunOrder, tag: BatchTag, line: &str) {
    let options = BatchOptions { run: Some(order), ..BatchOptions::default() };
    shard.apply(|entry| entry.session(SessionPart::Batch { tag, parts: 1, options }).command(0, &pack(line)));
}

#[test]
fn parts_run_once_and_in_the_decided_order_even_in_a_closed_session() {
    let mut shard = Shard::new();
    let session = shard.open();
    let [x, y] = [(1, "APPEND b x"), (2, "APPEND b y")]
        .map(|(n, line)| prepare(&mut shard, session, n, line).unwrap());
    let [x_tag, y_tag] = [0, 1].map(|n| shard.machine.rounds().prepared()[n].tag);
    shard.apply(|entry| entry.session(SessionPart::Close { session, forgets: false }));
    assert_eq!(prepare(&mut shard, session, 3, "APPEND b z"), None);
    assert_eq!(shard.read("EXISTS b").unwrap(), ":0");

    for _ in 0..3 {
        run(&mut shard, RunOrder { id: x, after: Some(y) }, x_tag, "APPEND b x");
        run(&mut shard, RunOrder { id: y, after: None }, y_tag, "APPEND b y");
    }
    assert_eq!(shard.read("GET b").unwrap(), "$yx");
    assert!(shard.machine.rounds().is_empty());
}

#[test]
fn a_dropped_part_never_runs() {
    let mut shard = Shard::new();
    let session = shard.open();
    let id = prepare(&mut shard, session, 1, "SET b 1").unwrap();
    let tag = shard.machine.rounds().prepared()[0].tag;
    log(&mut shard, &RoundPart::Drop(id));
    run(&mut shard, RunOrder { id, after: None }, tag, "SET b 1");
    assert_eq!(shard.read("EXISTS b").unwrap(), ":0");
}

#[test]
fn a_fence_stops_whole_rounds_but_only_undecided_ones() {
    let mut shard = Shard::new();
    let part = |shard, index| PartName {
        shard: ShardId(shard),
        id: PartId { group: 9, index, position: 0, salt: 7 },
    };
    let rounds = [1, 2, 3].map(|index| [part(0, index), part(1, index)]);
    let decide = |round: &[PartName]| RoundPart::Decide { version: 1, parts: round.to_vec() };
    log(&mut shard, &decide(&rounds[0]));
    log(&mut shard, &RoundPart::Fence(rounds[1][1]));
    log(&mut shard, &decide(&rounds[1]));
    log(&mut shard, &decide(&rounds[2]));
    let queued = |shard: &Shard| rounds.map(|round| round.map(|name| shard.machine.rounds().is_queued(name)));
    assert_eq!(queued(&shard), [[true; 2], [false; 2], [true; 2]]);
    log(&mut shard, &RoundPart::Forget(rounds[2][0]));
    assert_eq!(queued(&shard), [[false, true], [false; 2], [false, true]]);
}

#[test]
fn only_a_write_to_a_common_slot_is_a_conflict() {
    let conflicts = |first, second| {
        let [first, second] = [first, second].map(footprint);
        assert_eq!(first.conflicts_with(&second), second.conflicts_with(&first));
        first.conflicts_with(&second)
    };
    assert!(
        conflicts("SET b 1", "GET {b}other")
            && conflicts("KEYS *", "DEL b")
            && conflicts("FLUSHALL", "GET b")
    );
    assert!(
        !conflicts("GET b", "GET b") && !conflicts("SET b 1", "SET c 1") && !conflicts("KEYS *", "GET b")
    );
}

#[test]
fn a_part_with_large_replies_does_not_fit() {
    let mut shard = Shard::new();
    let large = "x".repeat(300_000);
    for line in [format!("SET b {large}"), format!("HSET c small 1 large {large}")] {
        shard.run(&line);
    }
    for (first, repeated, fits) in [
        ("GET f", "GET b", false),
        ("GET f", "GETEX b", false),
        ("GET f", "HGET c large", false),
        ("GET f", "EVAL script 1 b", false),
        ("SETRANGE f 300000 x", "GET f", false),
        (&format!("SET f {large}"), "GET f", false),
        ("GET b", "HGET c small", true),
        ("GET b", "GETBIT b 1", true),
        ("GET b", "SETBIT b 1 1", true),
        ("GET b", "SET b 1", true),
        ("GET b", "INCR f", true),
    ] {
        let commands = [first].into_iter().chain([repeated; 20]).map(|line| {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            (lookup(args[0]).unwrap(), 0, args)
        });
        assert_eq!(shard.machine.fits_part(commands), fits, "{first:.20}; {repeated}");
    }
}
