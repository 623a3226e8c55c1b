//! Scripts behave as in Redis 8.6 at the served levels, and as they did at level 1 in its logs.

use crate::support::Bare;

/// A script, and a part of its reply in which Redis 7 differs.
const CHANGES: &[(&str, &str)] = &[
    ("return redis.REDIS_VERSION", "8.6.0"),
    ("return redis.call('echo', 19.99)", "19.99"),
    ("return {double = 19.99}", "19.99"),
    ("return redis.pcall('blpop', 'k', 0)", "(nil)"),
    ("return type(cjson.decode_array_with_array_mt)", "function"),
    ("return cjson.encode(setmetatable({}, {__is_cjson_array = true}))", "[]"),
    ("redis.log(9, '')", "Invalid log level"),
    ("#!lua flags='no-writes'\nreturn 1", "(integer) 1"),
    ("#!lua \"a\\r\\nb\"\nreturn 1", "shebang option: a  b"),
];

#[test]
fn scripts_behave_as_in_redis_8() {
    let mut bare = Bare::at_level(4);
    for (script, expected) in CHANGES {
        let reply = bare.run(&[b"EVAL", script.as_bytes(), b"0"]).render();
        assert!(reply.contains(expected), "{script}: {reply}");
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
