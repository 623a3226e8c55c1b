//! `cargo xtask test` on a machine without the optional tools. Shell scripts stand in for cargo, the test
//! binaries and the installers.
#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

use std::process::Command;

/// A shell writes the scripts, because a file that this process has open for writing cannot be executed.
const MAKE_TOOLS: &str = r#"
cat > cargo <<END
#!/bin/sh
echo "ran \$*"
command -v redis-server || echo "no Redis for \$*"
for name in e2e simulation bugs kvorum kvorum-jepsen; do
  echo '{"profile":{"test":false},"target":{"name":"'\$name'"},"executable":"$PWD/cargo"}'
done
# With CI=no-tests, the filter matches nothing.
passed=1
[ "\$CI" != no-tests ] || passed=0
echo "test result: ok. \$passed passed; 0 failed; 0 ignored"
END
cat > python3 <<'END'
#!/bin/sh
[ "$1" = -c ]
END
cat > redis-server <<'END'
#!/bin/sh
echo "Redis server v=8.0.2"
END
cat > git <<'END'
#!/bin/sh
printf 'tests/e2e/reference/connection_burst.rs\0'
END
chmod +x *
for name in nice redis-cli redis-benchmark; do cp cargo $name; done
"#;

/// Whether the command succeeded, and its output.
fn xtask_test(ci: &str, arguments: &[&str]) -> (bool, String) {
    xtask(ci, &[&["test"], arguments].concat())
}

fn xtask(ci: &str, arguments: &[&str]) -> (bool, String) {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    assert!(
        Command::new("sh")
            .env("PATH", "/usr/bin:/bin")
            .args(["-ec", MAKE_TOOLS])
            .current_dir(&dir)
            .status()
            .unwrap()
            .success()
    );
    let mut xtask = Command::new(env!("CARGO_BIN_EXE_kvorum-xtask"));
    xtask.args(arguments).env_clear().env("CI", ci);
    let output = xtask.env("PATH", dir.path()).env("CARGO_TARGET_DIR", dir.path()).output().unwrap();
    (output.status.success(), String::from_utf8(output.stdout).unwrap())
}

#[test]
fn outside_ci_the_rest_runs_and_each_excluded_suite_is_named() {
    let (succeeded, output) = xtask_test("", &["--install=no"]);
    assert!(succeeded && !output.contains("This command will"), "{output}");
    for line in [
        "ran test --workspace",
        "ran suite::faults::leader_kill::",
        "NOT RUN: peers needs Redis 7.0",
        "NOT RUN: compose",
    ] {
        assert!(output.contains(line), "{line}: {output}");
    }
    assert!(!output.contains("ran suite::deploy::compose::"), "{output}");
}

#[test]
fn only_the_quick_suite_runs_without_the_installed_tools() {
    let (succeeded, output) = xtask_test("", &["quick", "leader_kill"]);
    assert!(succeeded && output.contains("no Redis for test --workspace"), "{output}");
    assert!(output.contains("ran suite::") && !output.contains("no Redis for suite::"), "{output}");
}

#[test]
fn since_selects_by_the_changed_files() {
    let (succeeded, output) = xtask_test("", &["--since=main"]);
    assert!(succeeded && output.contains("quick: ok") && output.contains("burst: ok"), "{output}");
    assert!(!output.contains("leader_kill"), "{output}");
}

#[test]
fn a_chaos_command_reaches_jepsen_unchanged_and_needs_no_docker() {
    let (succeeded, output) = xtask("", &["chaos", "test", "--seed", "7", "--help"]);
    assert!(succeeded, "{output}");
    assert!(output.contains("ran run --package kvorum-jepsen -- test --seed 7 --help\n"), "{output}");
    let (succeeded, output) = xtask("", &["chaos", "--seed", "7", "test"]);
    assert!(!succeeded, "the seed was dropped: {output}");
}

#[test]
fn a_suite_whose_filter_matches_no_test_is_a_failure() {
    let (succeeded, output) = xtask_test("no-tests", &["leader_kill"]);
    assert!(!succeeded && output.contains("FAILED: ran no test"), "{output}");
}

#[test]
fn in_ci_a_suite_that_cannot_run_is_a_failure() {
    let (succeeded, output) = xtask_test("true", &["--install=no"]);
    assert!(!succeeded && output.contains("peers: FAILED") && output.contains("quick: ok"), "{output}");
}

#[test]
fn an_installation_is_announced_first_and_its_failure_stops_no_other_suite() {
    let (succeeded, output) = xtask_test("", &["quick", "handover"]);
    let position = |text| output.find(text).unwrap_or_else(|| panic!("{text}: {output}"));
    assert!(position("  - install tests/compat/requirements.txt") < position("failed to install"));
    assert!(!succeeded && position("handover: FAILED") < position("quick: ok"));
}
