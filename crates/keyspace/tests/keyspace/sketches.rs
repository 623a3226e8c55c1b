//! Memory admission, reply limits and randomness of Count-Min, Top-K and t-digest. The other limits are in `module_scripts/sketches/`.

use crate::support::{Bare, TreeSink};
use kvorum_keyspace::{Budget, Error, NullSink, Outcome, Run, lookup};

fn words(line: &str) -> Vec<&[u8]> {
    line.split(' ').map(str::as_bytes).collect()
}

/// Runs a command when the data have no room for large additions.
fn without_room(bare: &mut Bare, line: &str) -> Outcome {
    let used = bare.keyspace.used_memory();
    bare.keyspace.set_budget(Budget { ceiling: used + (1 << 20), room: used, ..Budget::NONE });
    bare.dispatch(&words(line), &mut TreeSink::default())
}

#[test]
fn growth_and_temporary_copies_need_free_memory() {
    let mut bare = Bare::new();
    for line in ["CMS.INITBYDIM wide 5000000 1", "TOPK.RESERVE top 2", "TDIGEST.CREATE digest"] {
        assert_eq!(bare.line(line), "OK");
    }
    let sequence = bare.keyspace.sequence();
    for line in [
        "CMS.INITBYDIM new 10000 1",
        "CMS.INITBYPROB new 0.001 0.01",
        "CMS.MERGE wide 1 wide",
        "TOPK.RESERVE new 1000",
        "TOPK.RESERVE new 1 1000 1 0.9",
        &format!("TOPK.ADD top short {}", "x".repeat(5000)),
        "TDIGEST.CREATE new",
        "TDIGEST.MERGE new 1 digest",
        "TDIGEST.MERGE digest 1 digest COMPRESSION 200",
    ] {
        assert_eq!(without_room(&mut bare, line), Err(Error::OVER_SERVER_MEMORY), "{line}");
    }
    assert_eq!(bare.keyspace.sequence(), sequence);
    assert_eq!(bare.line("TOPK.LIST top"), "(empty array)");
    let many_items = format!("TOPK.ADD top{}", " item".repeat(500));
    for line in ["CMS.INCRBY wide a 1", &many_items, "TDIGEST.MERGE digest 1 digest", "TDIGEST.RESET digest"]
    {
        assert_eq!(without_room(&mut bare, line), Ok(()), "{line}");
    }
}

#[test]
fn replies_are_limited() {
    let mut bare = Bare::new();
    bare.line("TDIGEST.CREATE digest");
    bare.line("TOPK.RESERVE top 5 1000 1 0.9");
    for byte in 0..5 {
        bare.run(&[b"TOPK.ADD", b"top", &vec![byte; 1 << 20]]);
    }
    for line in
        ["TOPK.LIST top", "TOPK.ADD top a b c d e", &format!("TDIGEST.CDF digest{}", " 1".repeat(140_000))]
    {
        assert!(without_room(&mut bare, line).unwrap_err().text().starts_with(b"ERR the reply exceeds"));
    }
    assert_eq!(without_room(&mut bare, "TOPK.ADD top a"), Ok(()));
}

#[test]
fn top_k_decays_by_the_seed_of_the_entry() {
    let [first, same, other] = [1, 1, 2].map(|seed| {
        let mut bare = Bare::new();
        bare.line("TOPK.RESERVE top 2 1 8 0.9");
        let Run::Write(run) = lookup(b"topk.incrby").unwrap().run else { unreachable!() };
        run(
            &mut bare.keyspace.writer(0, bare.now_ms, seed),
            &words("TOPK.INCRBY top a 30 b 500"),
            &mut NullSink,
        )
        .unwrap();
        bare.line("DUMP top")
    });
    assert_eq!(first, same);
    assert_ne!(first, other);
}
