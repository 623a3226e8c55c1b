//! Bloom and Cuckoo filters under a memory limit, and with several SCANDUMP chunks per layer.

use crate::support::{Bare, Reply};
use kvorum_keyspace::{Budget, lookup};

fn items(count: usize) -> String {
    (0..count).map(|item| format!(" {item}")).collect()
}

#[test]
fn growth_beyond_the_memory_limit_fails_the_whole_command() {
    let mut bare = Bare::new();
    for line in ["BF.RESERVE b 0.01 8 EXPANSION 32768", "CF.RESERVE c 8 EXPANSION 32768"] {
        assert_eq!(bare.line(line), "OK");
    }
    bare.keyspace.set_budget(Budget { ceiling: 100_000, room: 100_000, ..Budget::NONE });
    let before = bare.keyspace.dump();
    for line in [
        format!("BF.MADD b{}", items(20)),
        format!("CF.INSERT c ITEMS{}", items(20)),
        format!("BF.INSERT new CAPACITY 8 EXPANSION 32768 ITEMS{}", items(20)),
        "BF.RESERVE new 0.01 100000".to_owned(),
        "CF.RESERVE new 100000".to_owned(),
    ] {
        assert!(bare.line(&line).contains("OOM"), "{line}");
        assert!(bare.keyspace.dump() == before, "{line}");
    }
}

#[test]
fn a_large_filter_is_copied_in_chunks() {
    for (family, options) in [("BF", "0.01 1000000"), ("CF", "2000000")] {
        let mut source = Bare::new();
        source.line(&format!("{family}.RESERVE k {options}"));
        source.line(&format!("{family}.INSERT k ITEMS{}", items(100)));
        let mut target = Bare::new();
        let mut small = Bare::new();
        small.keyspace.set_budget(Budget { ceiling: 100_000, room: 100_000, ..Budget::NONE });
        let [scan, load] = ["SCANDUMP", "LOADCHUNK"].map(|name| format!("{family}.{name}"));
        let mut cursor = "0".to_owned();
        for _ in 0..3 {
            let reply = source.run(&[scan.as_bytes(), b"k", cursor.as_bytes()]);
            let Reply::Array(reply) = reply else { panic!("{reply:?}") };
            let [Reply::Int(next), Reply::Bulk(chunk)] = &reply[..] else { panic!("{reply:?}") };
            cursor = next.to_string();
            let args = [load.as_bytes(), b"k", cursor.as_bytes(), chunk];
            assert_eq!(target.run(&args).render(), "OK");
            assert_eq!(small.run(&args).render().contains("OOM"), *next == 1);
        }
        assert!(source.line(&format!("{scan} k {cursor}")).contains("(integer) 0"));
        assert!(!target.line(&format!("{family}.MEXISTS k{}", items(100))).contains("(integer) 0"));
    }
}

#[test]
fn expensive_commands_are_estimated_as_long() {
    let mut bare = Bare::new();
    bare.line("BF.RESERVE b 1e-300 10");
    bare.line("CF.RESERVE c 8 EXPANSION 32768 MAXITERATIONS 30000");
    bare.line(&format!("CF.INSERT c ITEMS{}", items(9)));
    for (line, is_long) in [
        (format!("BF.MEXISTS b{}", items(200)).as_str(), true),
        ("BF.MADD b 1 2", false),
        ("CF.ADD c 1", true),
        ("CF.ADD new 1", false),
        ("CF.DEL c 1", true),
        ("CF.COMPACT c", true),
    ] {
        let args = Vec::from_iter(line.split(' ').map(str::as_bytes));
        let work = lookup(args[0]).unwrap().estimate(&args, || bare.keyspace.reader(0, 0, 0));
        assert_eq!(work > kvorum_keyspace::command::work::SHORT, is_long, "{line}");
    }
}
