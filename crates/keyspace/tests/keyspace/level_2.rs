//! Data commands keep the behaviour of release 0.2 until level 3 is enabled.

use crate::support::Bare;

const DATA: [&str; 7] = [
    "ZADD z 19.99 a",
    "GEOADD g 14.28583 48.30694 a",
    "SADD s a",
    "RPUSH l a b",
    "SET n 7",
    "SET text forty-four-bytes-which-Redis-7-did-embed----",
    "HSETEX h PXAT 4000000000001 FIELDS 1 f v",
];

/// A command, and a part of its reply before and after the upgrade.
const CHANGES: [[&str; 3]; 18] = [
    ["ZSCORE z a", "19.989999999999998", "19.99"],
    ["ZSCAN z 0", "19.989999999999998", "19.99"],
    ["GEOPOS g a", "48.30694017750433034", "48.30694017750433\""],
    ["OBJECT ENCODING s", "hashtable", "listpack"],
    ["OBJECT ENCODING text", "embstr", "raw"],
    ["OBJECT REFCOUNT n", "2147483647", "(integer) 1"],
    ["LTRIM l 0 0", "OK", "OK"],
    ["OBJECT ENCODING l", "quicklist", "listpack"],
    ["HEXPIRETIME h FIELDS 1 f", "4000000000", "4000000001"],
    ["HTTL n FIELDS 2 f", "syntax error", "WRONGTYPE"],
    ["BITCOUNT missing a b", "(integer) 0", "not an integer"],
    ["BITOP ONE d n", "syntax error", "(integer) 1"],
    ["SET n 7 IFEQ 7 XX", "syntax error", "OK"],
    ["DELEX s IFEQ a", "WRONGTYPE", "string type"],
    ["MSETEX 2 k v", "syntax error", "key-value pairs"],
    ["PFDEBUG SIMD ON", "does not exist", "enabled"],
    ["PFDEBUG SIMD x", "does not exist", "must be ON or OFF"],
    ["SSCAN s 0 NOVALUES", "syntax error", "only be used in HSCAN"],
];

#[test]
fn replies_change_with_the_level() {
    let mut bare = Bare::at_level(2);
    for line in DATA {
        bare.line(line);
    }
    for level in [2, 3] {
        bare.level = level;
        bare.keyspace.set_level(level);
        for [line, before, after] in CHANGES {
            bare.reload();
            let reply = bare.line(line);
            assert!(
                reply.contains(if level == 2 { before } else { after }),
                "level {level}, {line}: {reply}"
            );
        }
    }
}
