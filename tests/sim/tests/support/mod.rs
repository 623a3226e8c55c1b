//! Runs the simulator.

use std::process::{Command, Output};

pub(crate) fn simulator(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_kvorum-sim")).args(arguments).output().expect("the simulator starts")
}

pub(crate) fn assert_passes(output: &Output) {
    let out = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{out}{}", String::from_utf8_lossy(&output.stderr));
    eprint!("{out}");
}
