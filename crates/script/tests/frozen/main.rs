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
    assert_eq!(digest(sources::script), "1ff84090099ceba5");
}

#[test]
fn loadstring_and_dump() {
    assert_eq!(digest(sources::chunk), "01aec93cdeee325a");
}

#[test]
fn patterns() {
    assert_eq!(digest(inputs::pattern), "25fff7e79df7e875");
}

#[test]
fn string_format() {
    assert_eq!(digest(inputs::format), "25abc9b3802eeef2");
}

#[test]
fn struct_library() {
    assert_eq!(digest(inputs::structure), "e252a29ee73fcb93");
}

#[test]
fn cjson() {
    assert_eq!(digest(inputs::json), "b85e22495ea4db79");
}

#[test]
fn cmsgpack() {
    assert_eq!(digest(inputs::msgpack), "f78d393d37204442");
}

#[test]
fn tables_with_holes() {
    assert_eq!(digest(inputs::table), "e124bbd5d4e46bab");
}

#[test]
fn table_sort() {
    assert_eq!(digest(inputs::sort), "d836f6243ee1f096");
}
