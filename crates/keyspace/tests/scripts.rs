//! Runs the golden scripts of `scripts/` on the bare keyspace and on a real Redis. [`kvorum_testkit::golden`] describes
//! their format. The lane `scripts` of the workspace runs the same scripts over TCP on a cluster.
//!
//! `UPDATE_SCRIPTS=1` writes the replies of the bare keyspace into the scripts.

#![allow(clippy::unwrap_used, reason = "a test may fail by panicking")]

mod support;

use kvorum_testkit::golden::{Script, Subject};
use std::{fs, path::Path, time::Duration};
use support::{Bare, Reply, redis::Redis};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/scripts");

fn args(argv: &[Vec<u8>]) -> Vec<&[u8]> {
    argv.iter().map(Vec::as_slice).collect()
}

/// All names stand for the same connection.
impl Subject for Bare {
    fn call(&mut self, _: &str, argv: &[Vec<u8>]) -> anyhow::Result<Reply> {
        Ok(self.run(&args(argv)))
    }
    fn sleep(&mut self, ms: u64) {
        self.now_ms += ms;
    }
}

impl Subject for Redis {
    fn call(&mut self, _: &str, argv: &[Vec<u8>]) -> anyhow::Result<Reply> {
        Ok(self.run(&args(argv)))
    }
    fn sleep(&mut self, ms: u64) {
        std::thread::sleep(Duration::from_millis(ms));
    }
}

fn scripts() -> Vec<Script> {
    let scripts = Script::all(Path::new(ROOT)).unwrap();
    assert!(scripts.len() > 10, "the scripts are where they should be");
    scripts
}

#[test]
fn scripts_hold_on_the_bare_keyspace() {
    let mut faults = Vec::new();
    for script in scripts() {
        let played = script.play(&mut Bare::new(), false);
        if std::env::var_os("UPDATE_SCRIPTS").is_some() {
            fs::write(Path::new(ROOT).join(&script.name), played.updated).unwrap();
        } else {
            faults.extend(played.faults);
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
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
