//! Runs the golden scripts on real servers, to verify the expected replies.

use crate::redis::Redis;
use crate::support::Reply;
use crate::support::scripts::{args, scripts};
use kvorum_testkit::golden::Subject;
use std::time::Duration;

impl Subject for Redis {
    fn call(&mut self, _: &str, argv: &[Vec<u8>]) -> anyhow::Result<Reply> {
        Ok(self.run(&args(argv)))
    }
    fn sleep(&mut self, ms: u64) {
        std::thread::sleep(Duration::from_millis(ms));
    }
}

#[cfg(feature = "newer")]
fn play_newer(mut server: Redis, names: &[&str]) {
    let mut faults = Vec::new();
    for name in names {
        let script = scripts().into_iter().find(|script| script.name == *name).unwrap();
        server.run(&[b"FLUSHALL"]);
        faults.extend(script.play(&mut server, false).faults);
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
#[cfg(feature = "newer")]
fn newer_scripts_hold_on_a_real_valkey() {
    let names = [
        "hash/deadlines",
        "hash/fields_expire",
        "hash/set_with_deadlines",
        "sorted_set/rank_with_score",
        "string/msetex",
    ];
    play_newer(Redis::valkey(), &names);
}

/// The other scripts have texts of errors, in which Redis 8 differs from Valkey. Random commands compare the rest of these commands.
#[test]
#[cfg(feature = "newer")]
fn newer_scripts_hold_on_a_real_redis_8() {
    play_newer(
        Redis::redis_8(),
        &[
            "hash/fields_expire",
            "sorted_set/rank_with_score",
            "stream/inactive_consumers",
            "stream/last_entry",
        ],
    );
}

#[test]
fn scripts_hold_on_a_real_redis() {
    let mut redis = Redis::start();
    let mut faults = Vec::new();
    for script in scripts() {
        redis.run(&[b"FLUSHALL"]);
        redis.run(&[b"SELECT", b"0"]);
        faults.extend(script.play(&mut redis, true).faults);
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}
