//! Expiration while an import keeps some keys.

use crate::support::Bare;
use kvorum_keyspace::{EncodingLimits, ImportScope, ScopeClause};
use kvorum_testkit::random::Random;

/// Keeps database 1, and the keys `in:*` of database 0.
fn begin_import(bare: &mut Bare) {
    let scope = ImportScope::from_iter([
        ScopeClause { databases: vec![1], pattern: Vec::new() },
        ScopeClause { databases: vec![0], pattern: b"in:*".to_vec() },
    ]);
    bare.keyspace.set_limits(EncodingLimits { import: Some(scope), ..EncodingLimits::default() });
}

#[test]
fn only_the_keys_of_the_import_outlive_their_ttl() {
    let mut bare = Bare::new();
    begin_import(&mut bare);
    for db in 0..3 {
        bare.db = db;
        for line in
            ["SET in:a v PX 1", "SET a v PX 2", "HSETEX in:h PX 1 FIELDS 1 f v", "HSETEX h PX 2 FIELDS 1 f v"]
        {
            bare.line(line);
        }
    }
    bare.now_ms += 10;
    for (db, visible) in [(0, ["in:a", "in:h"].as_slice()), (1, &["in:a", "in:h", "a", "h"]), (2, &[])] {
        bare.db = db;
        for key in ["in:a", "in:h", "a", "h"] {
            let exists = bare.line(&format!("EXISTS {key}")).ends_with('1');
            assert_eq!(exists, visible.contains(&key), "{key} in database {db}");
        }
    }
    let sizes = |bare: &Bare| [0, 1, 2].map(|db| bare.keyspace.len(db));
    bare.keyspace.expire_due(bare.now_ms, usize::MAX);
    assert_eq!(sizes(&bare), [2, 4, 0]);
    assert_eq!(bare.keyspace.next_deadline(), None, "the leader would propose expiry for ever");

    bare.db = 0;
    bare.line("PEXPIRE in:a 1000");
    bare.keyspace.set_limits(EncodingLimits::default());
    bare.keyspace.expire_due(bare.now_ms, usize::MAX);
    assert_eq!(sizes(&bare), [1, 0, 0]);
}

#[test]
fn a_replica_that_loads_snapshots_expires_the_same_keys() {
    for seed in 0..20 {
        let mut random = Random::new(seed);
        let mut replicas = [Bare::new(), Bare::new()];
        replicas.iter_mut().for_each(begin_import);
        for step in 0..300 {
            let mut key = || format!("{}{}", ["in:", ""][random.below(2) as usize], random.below(8));
            let (one, other) = (key(), key());
            let ms = 1 + random.below(20);
            let line = match random.below(12) {
                0 => format!("DEL {one}"),
                1 => format!("RENAME {one} {other}"),
                2 => format!("PEXPIRE {one} {ms}"),
                3 => format!("HSETEX {one} PX {ms} FIELDS 1 {other} v"),
                4 => format!("SWAPDB 0 {}", 1 + random.below(2)),
                _ => format!("SET {one} v PX {ms}"),
            };
            let outcomes = replicas.each_mut().map(|bare| {
                bare.now_ms += 2;
                let reply = bare.line(&line);
                let removed = bare.keyspace.expire_due(bare.now_ms, 1);
                (reply, removed, [0, 1, 2].map(|db| bare.keyspace.len(db)))
            });
            assert_eq!(outcomes[0], outcomes[1], "seed {seed}, step {step}: {line}");
            replicas[1].reload();
            begin_import(&mut replicas[1]);
        }
    }
}
