//! How `cargo xtask package` finds `llvm-profdata`. Shell scripts stand in for all tools; the end-to-end suite `pgo`
//! uses the real ones.
#![cfg(all(target_os = "linux", target_env = "gnu"))]
#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

use std::process::Command;

const MAKE_TOOLS: &str = r#"
tool() { printf '#!/bin/sh\n%s\n' "$2" > "$1"; chmod +x "$1"; }
llvm() { tool "$1" "echo '  LLVM version $2.1.2-rust'"; }
mkdir -p rustlib/bin
tool cargo 'echo "started cargo $*" >&2; exit 1'
tool rustc "[ \$1 = -vV ] && echo 'LLVM version: 99.1.0' || echo '$PWD/rustlib/lib'"
llvm llvm-profdata 14
"#;

/// Returns the standard error of the command, which fails at the latest when it starts cargo.
fn package(setup: &str, llvm_profdata: Option<&str>, arguments: &[&str]) -> String {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let script = format!("{MAKE_TOOLS}{setup}");
    assert!(
        Command::new("sh")
            .env("PATH", "/usr/bin:/bin")
            .args(["-ec", &script])
            .current_dir(&dir)
            .status()
            .unwrap()
            .success()
    );
    let mut xtask = Command::new(env!("CARGO_BIN_EXE_kvorum-xtask"));
    xtask.arg("package").args(arguments).env_clear().envs(llvm_profdata.map(|name| ("LLVM_PROFDATA", name)));
    let output = xtask.env("PATH", dir.path()).env("CARGO_TARGET_DIR", dir.path()).output().unwrap();
    assert!(!output.status.success());
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn another_llvm_version_is_rejected_before_any_build() {
    let error = package("", None, &[]);
    assert!(error.starts_with("xtask: PGO requires llvm-profdata 99: run `rustup"), "{error}");
    let error = package("llvm llvm-profdata-99 99", Some("llvm-profdata"), &[]);
    assert_eq!(error, "xtask: LLVM_PROFDATA=llvm-profdata is not llvm-profdata 99\n");
}

#[test]
fn the_matching_version_is_found_in_every_location() {
    for (file, variable) in [
        ("rustlib/bin/llvm-profdata", None),
        ("llvm-profdata-99", None),
        ("llvm-profdata", None),
        ("custom", Some("custom")),
    ] {
        let error = package(&format!("llvm {file} 99"), variable, &[]);
        assert!(error.contains("started cargo"), "{file}: {error}");
    }
}

#[test]
fn a_build_without_pgo_needs_no_llvm_tools() {
    let error = package("", None, &["--no-pgo", "--profile=release"]);
    assert!(error.starts_with("started cargo rustc") && error.contains("--profile release"), "{error}");
    let error = package("", None, &["--bin=missing"]);
    assert!(error.starts_with("xtask: missing: "), "{error}");
}

#[test]
fn options_that_would_be_ignored_are_rejected() {
    for arguments in [["--no-pgo", "--profdata=a"], ["--bin=a", "--profdata=a"], ["--bin=a", "--profile=a"]] {
        assert!(package("", None, &arguments).contains("cannot be used with"), "{arguments:?}");
    }
}
