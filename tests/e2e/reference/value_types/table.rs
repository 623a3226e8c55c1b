//! One row for each value type.
//!
//! In a command line, `;` separates commands, `@` is the key, and `~` is 500 bytes of padding. `<N text>` repeats the text with `#`
//! from 1 to N.

use bytes::Bytes;
use kvorum_testkit::client::connection::words;

/// How to create, change and read values of one type.
pub(super) struct ValueType {
    /// The reply of TYPE.
    pub(super) name: &'static str,
    /// The ACL category of `write` and `read`.
    pub(super) category: &'static str,
    /// Creates a value in the most compact representation.
    pub(super) small: &'static str,
    /// Creates a value that spans several snapshot chunks.
    pub(super) large: &'static str,
    /// One command that changes the reply to `read`.
    pub(super) write: &'static str,
    /// One command whose reply depends on all parts of the value.
    pub(super) read: &'static str,
    /// The notification class and the event of `write`.
    pub(super) event: Option<(char, &'static str)>,
    /// A text that the key browser shows for the small value.
    pub(super) shown: &'static str,
}

pub(super) const TYPES: &[ValueType] = &[
    ValueType {
        name: "string",
        category: "string",
        small: "SET @ old1",
        large: "SET @ <300 old#~>",
        write: "APPEND @ new",
        read: "GET @",
        event: Some(('$', "append")),
        shown: "old1",
    },
    ValueType {
        name: "hash",
        category: "hash",
        small: "HSET @ old1 1",
        large: "HSET @ <300 old# #~ >",
        write: "HSET @ new 1",
        read: "HMGET @ new <300 old# >",
        event: Some(('h', "hset")),
        shown: "old1",
    },
    ValueType {
        name: "list",
        category: "list",
        small: "RPUSH @ old1",
        large: "RPUSH @ <300 old#~ >",
        write: "RPUSH @ new",
        read: "LRANGE @ 0 -1",
        event: Some(('l', "rpush")),
        shown: "old1",
    },
    ValueType {
        name: "set",
        category: "set",
        small: "SADD @ old1",
        large: "SADD @ <300 old#~ >",
        write: "SADD @ new",
        read: "SORT_RO @ ALPHA",
        event: Some(('s', "sadd")),
        shown: "old1",
    },
    ValueType {
        name: "zset",
        category: "sortedset",
        small: "ZADD @ 1 old1",
        large: "ZADD @ <300 # old#~ >",
        write: "ZADD @ 1.5 new",
        read: "ZRANGE @ 0 -1 WITHSCORES",
        event: Some(('z', "zadd")),
        shown: "old1",
    },
    ValueType {
        name: "stream",
        category: "stream",
        small: "XADD @ 1-1 old1 1",
        large: "<300 XADD @ #-1 old #~;>",
        write: "XADD @ 999-1 new 1",
        read: "XRANGE @ - +",
        event: Some(('t', "xadd")),
        shown: "old1",
    },
    ValueType {
        name: "TSDB-TYPE",
        category: "timeseries",
        small: "TS.ADD @ 1 12.5",
        large: "TS.CREATE @ ENCODING UNCOMPRESSED; TS.MADD <5000 @ # #.5 >",
        write: "TS.ADD @ 9999 1",
        read: "TS.RANGE @ - + AGGREGATION sum 50",
        event: Some(('d', "ts.add")),
        shown: "12.5",
    },
    ValueType {
        name: "ReJSON-RL",
        category: "json",
        small: r#"JSON.SET @ $ {"items":[{"old1":1.5}]}"#,
        large: r##"JSON.SET @ $ {"items":[<300 {"old#":#.5,"text":"#~"},>null]}"##,
        write: "JSON.SET @ $.items[0].new true",
        read: "JSON.GET @",
        event: Some(('d', "json.set")),
        shown: "old1",
    },
    ValueType {
        name: "MBbloom--",
        category: "bloom",
        small: "BF.INSERT @ CAPACITY 77 ITEMS old1",
        large: "BF.INSERT @ CAPACITY 100 EXPANSION 1000 ITEMS <300 old# >",
        write: "BF.ADD @ new",
        read: "BF.MEXISTS @ new <400 old# >",
        event: None,
        shown: "77",
    },
    ValueType {
        name: "MBbloomCF",
        category: "cuckoo",
        small: "CF.INSERT @ CAPACITY 64 ITEMS old1",
        large: "CF.INSERT @ CAPACITY 200000 ITEMS <300 old# >",
        write: "CF.ADD @ new",
        read: "CF.MEXISTS @ new <400 old# >",
        event: None,
        shown: "32",
    },
    ValueType {
        name: "CMSk-TYPE",
        category: "cms",
        small: "CMS.INITBYDIM @ 17 2; CMS.INCRBY @ old1 77",
        large: "CMS.INITBYDIM @ 10000 4; CMS.INCRBY @ <300 old# # >",
        write: "CMS.INCRBY @ new 5",
        read: "CMS.QUERY @ new <400 old# >",
        event: None,
        shown: "77",
    },
    // A decay of 1 is not random, so all clusters build the same value.
    ValueType {
        name: "TopK-TYPE",
        category: "topk",
        small: "TOPK.RESERVE @ 3 8 3 1; TOPK.ADD @ old1",
        large: "TOPK.RESERVE @ 200 4000 4 1; TOPK.INCRBY @ <300 old#~ # >",
        write: "TOPK.INCRBY @ new 999",
        read: "TOPK.LIST @ WITHCOUNT",
        event: None,
        shown: "old1",
    },
    ValueType {
        name: "TDIS-TYPE",
        category: "tdigest",
        small: "TDIGEST.CREATE @; TDIGEST.ADD @ 12.5 77",
        large: "TDIGEST.CREATE @ COMPRESSION 100000; TDIGEST.ADD @ <5000 #.5 >",
        write: "TDIGEST.ADD @ -1",
        read: "TDIGEST.BYRANK @ 0 <50 #00 >",
        event: None,
        shown: "77",
    },
];

/// The commands of a line, for this key.
pub(super) fn commands(line: &str, key: &str) -> Vec<Vec<Bytes>> {
    let mut text = String::new();
    for (index, part) in line.split(['<', '>']).enumerate() {
        if index % 2 == 0 {
            text.push_str(part);
            continue;
        }
        let (count, repeated) = part.split_once(' ').expect("a count and a text");
        let count: u32 = count.parse().expect("a count");
        text.extend((1..=count).map(|number| repeated.replace('#', &number.to_string())));
    }
    text.replace('@', key).replace('~', &"x".repeat(500)).split_terminator(';').map(words).collect()
}
