//! JSON documents and probabilistic values are equal on all replicas of a shard.

use crate::support::Standalone;
use kvorum_cluster::SplitMix64;
use std::collections::BTreeSet;

/// `#` is a digit.
const WRITES: &str = r#"JSON.SET j $ {"n":#,"s":"","on":true,"a":[#]}; JSON.MSET j $.n # j $.m# [#]; JSON.MERGE j $ {"m#":null};
    JSON.DEL j $.m#; JSON.FORGET j $.a[#]; JSON.CLEAR j $.m#; JSON.TOGGLE j $.on; JSON.STRAPPEND j $.s "x#";
    JSON.NUMINCRBY j $..* 0.#; JSON.NUMMULTBY j $.n 1.#; JSON.NUMPOWBY j $.n 0.#;
    JSON.ARRAPPEND j $.a # {}; JSON.ARRINSERT j $.a 0 #; JSON.ARRPOP j $.a; JSON.ARRTRIM j $.a 1 #;
    BF.RESERVE b 0.01 4; BF.ADD b ##; BF.MADD b ## ##; BF.INSERT b ITEMS ## ##; BF.LOADCHUNK b 2 #;
    CF.RESERVE c 16; CF.ADD c #; CF.ADDNX c ##; CF.INSERT c ITEMS # ##; CF.INSERTNX c ITEMS ##; CF.DEL c #;
    CF.COMPACT c; CF.LOADCHUNK c 2 #;
    CMS.INITBYDIM m 8 2; CMS.INITBYPROB p# 0.5 0.1; CMS.INCRBY m ## #; CMS.MERGE m 2 m m;
    TOPK.RESERVE k 3 2 2 0.8; TOPK.ADD k # # #; TOPK.INCRBY k # #;
    TDIGEST.CREATE t COMPRESSION 5; TDIGEST.ADD t #.# ## ### -#; TDIGEST.MERGE u 1 t; TDIGEST.RESET u;
    RPUSH l ###; RESTORE-CHUNKS l CMSk-TYPE"#;

pub(crate) fn writes() -> impl Iterator<Item = &'static str> {
    WRITES.split(';').map(str::trim)
}

#[test]
fn invariant_snapshots_and_trials_do_not_change_module_values() {
    let mut random = SplitMix64::new(1);
    let mut steady = Standalone::new();
    let mut reloaded = Standalone::new();
    let templates = Vec::from_iter(writes());
    let mut always_failed = BTreeSet::from_iter(writes());
    for step in 0..200 {
        // Each runs once in order, which creates the keys.
        let template = templates.get(step).unwrap_or(&templates[random.draw() as usize % templates.len()]);
        let fill = |symbol| if symbol == '#' { char::from(b'1' + (random.draw() % 9) as u8) } else { symbol };
        let line: String = template.chars().map(fill).collect();
        let script = ["EVAL", "return redis.pcall(unpack(ARGV))", "0"].into_iter().chain(line.split(' '));
        let script = Vec::from_iter(script);
        steady.try_script(&script);
        reloaded.reload();
        let run =
            |shard: &mut Standalone| if step % 3 == 0 { shard.script(&script) } else { shard.run(&[&line]) };
        let replies = run(&mut steady);
        assert_eq!(replies, run(&mut reloaded), "{line}");
        if !replies[0].starts_with('-') {
            always_failed.remove(template);
        }
        assert!(steady.machine.snapshot().dump() == reloaded.machine.snapshot().dump(), "{line}");
        assert_eq!(steady.machine.keyspace().used_memory(), reloaded.machine.keyspace().used_memory());
    }
    assert_eq!(
        Vec::from_iter(always_failed),
        ["RESTORE-CHUNKS l CMSk-TYPE"],
        "only its chunks are malformed"
    );
}
