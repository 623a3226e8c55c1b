//! The two halves of `cargo xtask pgo` in small form: the builds on a tiny workspace, and the training on the
//! uninstrumented server.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::cluster::{image, succeed};
use kvorum_testkit::os::binary;
use kvorum_testkit::training;
use kvorum_xtask::cargo;
use kvorum_xtask::pgo::Pipeline;

const MANIFEST: &str = "
    package = { name = 'tiny', edition = '2024' }
    profile.other = { inherits = 'release', opt-level = 2 }
    [workspace]";

const BUILD_SCRIPT: &str = r#"
    fn main() {
        println!("cargo::rerun-if-changed=build.rs");
        let own = std::fs::read(std::env::current_exe().unwrap()).unwrap();
        let is_instrumented = String::from_utf8_lossy(&own).contains(&"__LLVM_PRF_CNTS".to_lowercase());
        assert!(!is_instrumented);
    }"#;

const LIBRARY: &str = "
    pub mod store {
        #[inline(never)] pub fn read(n: u64) { std::hint::black_box(n / 3); }
        #[inline(never)] pub fn write(n: u64) { std::hint::black_box(n / 7); }
    }";

const MAIN: &str = r#"
    unsafe extern "C" { safe fn _exit(status: i32); }
    fn main() {
        println!("{}", std::process::id());
        match std::env::args().nth(1).unwrap().as_str() {
            "read" => (0..100_000).for_each(tiny::store::read),
            "write" => (0..100_000).for_each(tiny::store::write),
            "skip-atexit" => _exit(0),
            "fail" => std::process::exit(1),
            "flags" => println!("{}", cfg!(debug_assertions)),
            _ => {}
        }
    }"#;

#[tokio::test]
async fn the_training_gets_the_expected_replies_and_stops_every_process() -> Result<()> {
    let exited = training::run(binary::kvorum(), 1).await?;
    ensure!(exited.len() == 13, "expected ten servers, one restart and two proxies: {exited:?}");
    Ok(())
}

#[test]
fn builds_apply_the_profile_or_fail() -> Result<()> {
    let dir = tempfile::Builder::new().prefix("with space").tempdir_in(binary::target_dir())?;
    let root = dir.path();
    create_workspace(root)?;
    let pipeline = Pipeline {
        workspace: root,
        target_dir: &root.join("target"),
        package: "tiny",
        profile: "release",
        required_modules: &["tiny::store"],
    };
    let train = |mode: &str| {
        fs::write(root.join("workload"), mode)?;
        pipeline.train(&[root.join("workload")], |binary| {
            let mut command = Command::new(binary);
            command.arg(mode);
            command
        })
    };

    let older = root.join("read.profdata");
    fs::copy(train("read")?, &older)?;
    let optimised = pipeline.optimise(&train("write")?)?;
    ensure!(image::is_static(&optimised)?);
    ensure!(hot_functions(&optimised)? == ["write"]);
    // Rustflags in the environment replace those of the configuration file.
    let is_overridden =
        ["RUSTFLAGS", "CARGO_ENCODED_RUSTFLAGS"].iter().any(|name| std::env::var_os(name).is_some());
    ensure!(is_overridden || succeed(Command::new(&optimised).arg("flags"))?.ends_with("true\n"));

    pipeline.train(&[root.join("workload")], |_| Command::new("false")).context("it trained again")?;
    ensure!(hot_functions(&pipeline.optimise(&older)?)? == ["read"], "other data caused no rebuild");

    for (result, expected) in [
        (train("fail"), "the training failed"),
        (train("skip-atexit"), "wrote no profile"),
        (train("idle"), "has no counts for tiny::store"),
        (pipeline.optimise(&root.join("Cargo.toml")), "llvm-profdata"),
        (Pipeline { profile: "other", ..pipeline }.optimise(&older), "does not match tiny::store"),
    ] {
        let error = result.err().with_context(|| format!("no error: {expected}"))?;
        ensure!(error.to_string().contains(expected), "{error:#}");
    }
    Ok(())
}

fn create_workspace(root: &Path) -> Result<()> {
    fs::create_dir(root.join("src"))?;
    fs::create_dir(root.join(".cargo"))?;
    for (name, text) in [
        (".cargo/config.toml", "target.'cfg(unix)'.rustflags = ['-Cdebug-assertions']"),
        ("Cargo.toml", MANIFEST),
        ("build.rs", BUILD_SCRIPT),
        ("src/lib.rs", LIBRARY),
        ("src/main.rs", MAIN),
    ] {
        fs::write(root.join(name), text)?;
    }
    succeed(cargo::command(&["generate-lockfile"]).current_dir(root)).map(drop)
}

/// The library's functions that the compiler has classified as hot.
fn hot_functions(binary: &Path) -> Result<Vec<String>> {
    let table =
        succeed(Command::new("objdump").args(["--syms", "--demangle", "--section=.text.hot"]).arg(binary))?;
    Ok(table.lines().filter_map(|line| Some(line.split_once("tiny::store::")?.1.to_owned())).collect())
}
