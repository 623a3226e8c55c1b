//! Scripts behave as in Redis 8.6 only from level 3 on, also if they were compiled before the upgrade.

use crate::support::Bare;

/// A script, and a part of its reply at levels 2 and 3.
const CHANGES: &[(&str, [&str; 2])] = &[
    ("return redis.REDIS_VERSION", ["7.4.0", "8.6.0"]),
    ("return redis.call('echo', 19.99)", ["19.989999999999998", "19.99"]),
    ("return {double = 19.99}", ["19.989999999999998", "19.99"]),
    ("return redis.pcall('blpop', 'k', 0)", ["not allowed from script", "(nil)"]),
    ("return type(cjson.decode_array_with_array_mt)", ["nil", "function"]),
    ("return cjson.encode(setmetatable({}, {__is_cjson_array = true}))", ["{}", "[]"]),
    ("redis.log(9, '')", ["Invalid debug level", "Invalid log level"]),
    ("#!lua flags='no-writes'\nreturn 1", ["Invalid engine", "(integer) 1"]),
    ("#!lua \"a\\r\\nb\"\nreturn 1", ["Invalid engine", "shebang option: a  b"]),
];

#[test]
fn scripts_change_with_the_upgrade() {
    let mut bare = Bare::at_level(2);
    for (column, level) in [2, 3].into_iter().enumerate() {
        bare.keyspace.set_level(level);
        for (script, expected) in CHANGES {
            let reply = bare.run(&[b"EVAL", script.as_bytes(), b"0"]).render();
            assert!(reply.contains(expected[column]), "level {level}, {script}: {reply}");
        }
    }
}

#[test]
fn a_garbage_collection_inside_gsub_of_a_number_does_not_panic() {
    for (level, expected) in [(1, "garbage-collected"), (2, "12121"), (3, "12121")] {
        for replacement in ["nil", "'2'"] {
            let script = format!(
                "return string.gsub(12121, '2', function() collectgarbage() return {replacement} end)"
            );
            let reply = Bare::at_level(level).run(&[b"EVAL", script.as_bytes(), b"0"]).render();
            assert!(reply.contains(expected), "level {level}, {script}: {reply}");
        }
    }
}
