//! Compiles the `.proto` files, and compares the result with `crates/proto/src/generated`. `UPDATE_PROTOBUF=1`
//! replaces those files. They are checked in, because the generator would add a minute to every first build.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};

const NAMES: [&str; 3] = ["raft", "peer", "admin"];

#[test]
fn the_checked_in_code_is_what_the_generator_writes() -> Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../crates/proto");
    let out = tempfile::tempdir()?;
    let descriptors = protox::compile(NAMES.map(|name| format!("{name}.proto")), [root.join("proto")])?;
    tonic_prost_build::configure()
        .out_dir(&out)
        .boxed("DescribeReply.recount")
        // Entries are sliced out of the receive buffer, not copied.
        .bytes(".kvorum")
        .compile_fds(descriptors)?;
    for name in NAMES {
        let file = format!("kvorum.{name}.v1.rs");
        // With the checksum, a unit test of `kvorum-proto` detects outdated code without the generator.
        let checksum = crc32c::crc32c(&fs::read(root.join(format!("proto/{name}.proto")))?);
        let code = fs::read_to_string(out.path().join(&file))?;
        let code = format!("// Source: {name}.proto, CRC-32C {checksum:08x}\n{code}");
        let checked_in = root.join("src/generated").join(&file);
        if std::env::var_os("UPDATE_PROTOBUF").is_some() {
            fs::write(&checked_in, &code)?;
        }
        ensure!(fs::read_to_string(checked_in)? == code, "{file} differs: run this with UPDATE_PROTOBUF=1");
    }
    Ok(())
}
