//! Logs of level 1 hold scripts, so the results, errors and charges of version 7.0 never change, wherever a budget runs out.
//!
//! If a digest differs, fix the interpreter: run this test with `--nocapture` and
//! `KVORUM_TRACE=1` before and after your change, and compare the output.

#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a test may fail by panicking, and print its cases"
)]

mod inputs;
mod sources;
#[path = "../support/mod.rs"]
mod support;

use inputs::{Case, Dice};
use kvorum_script::{Budget, End, RedisVersion, Reply, Script};
use sha1::{Digest, Sha1};
use support::Plain;

const CASES: usize = 2000;
const AMPLE: Budget = Budget { work: 50_000, memory: 1 << 20 };
/// What every call is charged before its first instruction.
const START: Budget = Budget { work: 640, memory: 5120 };

/// How a case ends with an ample budget, with too little work, and with too little memory.
fn observe(case: &Case, dice: &mut Dice) -> String {
    let script = match Script::compile_for(RedisVersion::V7_0, &case.source, AMPLE) {
        Ok(script) => script,
        Err(error) => return format!("{error:?}"),
    };
    let arguments: Vec<_> = case.arguments.iter().map(Vec::as_slice).collect();
    let run = |budget| script.run(&[], &arguments, budget, &mut Plain::default());
    let whole = run(AMPLE);
    let used_memory = match &whole.end {
        End::Reply(Reply::Array(parts)) if let [Reply::Integer(bytes @ 5120..), _] = parts[..] => {
            bytes as u64
        }
        _ => 2 * START.memory,
    };
    let mut between = |least, most| least + dice.below((most - least + 1) as usize) as u64;
    let short_of_work = run(Budget { work: between(START.work, whole.work), ..AMPLE });
    let short_of_memory = run(Budget { memory: between(START.memory, used_memory), ..AMPLE });
    format!("{} {whole:?} {short_of_work:?} {short_of_memory:?}", script.compile_work())
}

fn digest(generate: fn(&mut Dice) -> Case) -> String {
    let mut dice = Dice(1);
    let mut digest = Sha1::new();
    for _ in 0..CASES {
        let case = generate(&mut dice);
        let seen = observe(&case, &mut Dice(dice.0));
        if std::env::var_os("KVORUM_TRACE").is_some() {
            println!("{} {} {seen}", case.source.escape_ascii(), case.arguments.join(&b'|').escape_ascii());
        }
        digest.update(seen);
    }
    hex::encode(&digest.finalize()[..8])
}

#[test]
fn scripts() {
    assert_eq!(digest(sources::script), "4e535b6f5c5bcee1");
}

#[test]
fn loadstring_and_dump() {
    assert_eq!(digest(sources::chunk), "69565e444418bed6");
}

#[test]
fn patterns() {
    assert_eq!(digest(inputs::pattern), "bf61f71eb62ef8e3");
}

#[test]
fn string_format() {
    assert_eq!(digest(inputs::format), "d94e0cb604c8f42e");
}

#[test]
fn struct_library() {
    assert_eq!(digest(inputs::structure), "d9fd64f0df28c0b4");
}

#[test]
fn cjson() {
    assert_eq!(digest(inputs::json), "7b130664abd0600d");
}

#[test]
fn cmsgpack() {
    assert_eq!(digest(inputs::msgpack), "471cbdf75d8094b0");
}

#[test]
fn tables_with_holes() {
    assert_eq!(digest(inputs::table), "ebb3cc7f8d7c120e");
}

#[test]
fn table_sort() {
    assert_eq!(digest(inputs::sort), "891ebf9d43b85676");
}
