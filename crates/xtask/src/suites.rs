//! `ci` and `test`: build the test programs once, and run their suites.
//!
//! All suites run even when one fails, so that one run shows all failures. A suite that ran no test has failed. The tests of an end-to-end
//! suite run one at a time. They mostly wait, so the simulation, clippy and rustdoc run beside them, in the processor time that they leave.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

use anyhow::{Context, Result, bail, ensure};

use crate::cargo::{self, in_workspace, workspace};
use crate::linters;
use crate::prepare::{is_root, prepare};
use crate::report::{Report, SCHEDULER};

// The end-to-end suites are the modules of the test program `e2e`.

/// Suites without narrow time limits or fixed ports, the longest first. Several of them run at a time.
const TOGETHER: [&str; 30] = [
    "programs",
    "crash_loop",
    "scripts",
    "operate",
    "transfer",
    "handshakes",
    "backup",
    "reshard",
    "series",
    "membership",
    "first_slice",
    "standalone",
    "configuration",
    "acl",
    "lua",
    "leader_port",
    "power_loss",
    "upgrade",
    "addresses",
    "released",
    "torn_and_flipped",
    "recover",
    "queues",
    "clients",
    "differential",
    "interfaces",
    "survive",
    "export",
    "secure",
    "package",
];
const AT_A_TIME: usize = 3;

/// Suites that measure time, or load the machine.
const ALONE: [&str; 22] = [
    "cache",
    "tls",
    "sentinel",
    "metrics",
    "console",
    "browser",
    "shutdown",
    "leak",
    "dev_command",
    "readme_tour",
    "burst",
    "handover",
    "leader_kill",
    "large_values",
    "collections",
    "full_disk",
    "jepsen",
    "catch_up",
    "partition",
    "namespaces",
    "client_failover",
    "compose",
];

/// The suite that runs again as `shipped`, on a program without the features of the tests.
const SHIPPED: &str = "first_slice";

/// Suites, and single tests of other suites, that need root.
const AS_ROOT: [&str; 6] = [
    "cache::ten_times_the_limit",
    "full_disk",
    "namespaces",
    "client_failover",
    "compose",
    "released::a_full_disk_is_refused",
];

/// The suites of the simulation, with the arguments that select their tests. Both use one optimised build.
const SIMULATED: [(&str, &[&str]); 2] =
    [("simulation", &["--bins", "--test", "simulation"]), ("bugs", &["--test", "bugs"])];
const SIMULATION: [&str; 8] =
    ["test", "--locked", "--profile", "e2e", "--package", "kvorum-sim", "--features", "bugs"];

/// All other tests. One selection of packages is one set of features, so that nothing is compiled twice.
const PACKAGES: [&str; 3] = ["--workspace", "--exclude", "kvorum-sim"];

/// The program under test has the features of the simulation, and so shares its libraries. Nothing selects one of the known bugs in it.
const PROGRAM: [&str; 6] = [
    "rustc",
    "--package=kvorum",
    "--bin=kvorum",
    "--profile=e2e",
    "--features=simulation,kvorum-node/bugs",
    "--",
];

const ONE_AT_A_TIME: [&str; 3] = ["--test-threads", "1", "--nocapture"];

/// Arguments of `cargo xtask test`.
#[derive(Debug, Default, clap::Args)]
pub struct Args {
    /// Run only these suites: `unit`, `doctest`, `simulation`, `bugs`, `shipped`, or an end-to-end suite
    suites: Vec<String>,
    /// Test this program instead of building one
    #[arg(long, value_name = "FILE")]
    bin: Option<PathBuf>,
}

/// Runs all checks that must pass.
///
/// # Errors
/// Names those that failed.
pub fn ci() -> Result<()> {
    ensure!(is_root(), "all checks need root; without it, `cargo xtask test` runs most tests");
    let (report, suites) = (Report::new(), names());
    // Installing mostly waits. The step `build tests` waits for this build, and reports its errors.
    let mut early_build = cargo::command(&[&["test", "--locked", "--no-run"], &PACKAGES[..]].concat())
        .spawn()
        .context("starting cargo")?;
    let python = report.perform("prepare", || prepare(&[&suites[..], &["linters"]].concat()));
    let Some(python) = python else {
        early_build.kill().context("stopping cargo")?;
        return report.close();
    };
    report.run("format", cargo::command(&["fmt", "--all", "--check"]), false);
    report.perform("linters", || linters::run(&python));
    report.perform("licences", crate::licences::check);
    // The fuzz targets are a separate workspace; nothing else checks its lock file.
    report.run(
        "fuzz lock",
        cargo::command(&["fetch", "--locked", "--manifest-path", "fuzz/Cargo.toml"]),
        false,
    );
    let lint = || {
        report.run(
            "clippy",
            at_idle(&["clippy", "--locked", "--workspace", "--all-targets", "--", "-D", "warnings"]),
            false,
        );
        let mut docs = at_idle(&["doc", "--locked", "--workspace", "--no-deps"]);
        docs.env("RUSTDOCFLAGS", "-D warnings");
        report.run("docs", docs, false);
    };
    run_suites(&suites, None, &python, &report, &lint);
    early_build.wait().context("waiting for cargo")?;
    report.close()
}

/// Runs the tests. Without root, it leaves out those that need it, and names them.
///
/// # Errors
/// Names the suites that failed.
pub fn test(args: &Args) -> Result<()> {
    let (suites, left_out) = select(&args.suites, is_root())?;
    let say_left_out =
        || left_out.iter().for_each(|name| println!("left out, because it needs root: {name}"));
    say_left_out();
    let program = args
        .bin
        .as_ref()
        .map(|file| file.canonicalize().with_context(|| format!("{}", file.display())))
        .transpose()?;
    let report = Report::new();
    if let Some(python) = report.perform("prepare", || prepare(&suites)) {
        run_suites(&suites, program, &python, &report, &|| ());
    }
    let closed = report.close();
    say_left_out();
    closed
}

/// Installs the tools of all suites.
///
/// # Errors
/// Names what is missing.
pub fn prepare_all() -> Result<()> {
    prepare(&select(&[], is_root())?.0).map(drop)
}

/// Runs one end-to-end suite with other numbers, passed in environment variables.
///
/// # Errors
/// When it fails.
pub fn soak(suite: &str, numbers: &[(&str, u64)]) -> Result<()> {
    let python = prepare(&[suite])?;
    let tests = executable(&[&["test", "--no-run"], &PACKAGES[..]].concat(), "e2e")?;
    let mut command = end_to_end(&tests, suite, &executable(&PROGRAM, "kvorum")?, &python);
    command.envs(numbers.iter().map(|(name, number)| (name, number.to_string())));
    ensure!(command.status().context("starting the tests")?.success(), "{suite} failed");
    Ok(())
}

fn names() -> Vec<&'static str> {
    let simulated = SIMULATED.map(|(suite, _)| suite);
    [&["unit", "doctest", "shipped"][..], &simulated, &TOGETHER, &ALONE].concat()
}

/// The suites to run, and what is left out of them. A suite that is asked for by name is never left out.
fn select(asked: &[String], is_root: bool) -> Result<(Vec<&'static str>, Vec<&'static str>)> {
    let mut suites = names();
    for name in asked {
        if !suites.contains(&name.as_str()) {
            bail!("there is no suite {name}; there are {}", suites.join(", "));
        }
        ensure!(is_root || !AS_ROOT.contains(&name.as_str()), "the suite {name} needs root");
    }
    suites.retain(|suite| asked.is_empty() || asked.iter().any(|name| name == suite));
    let is_left_out =
        |name: &&str| !is_root && suites.iter().any(|suite| name.split("::").next() == Some(suite));
    let left_out: Vec<&str> = AS_ROOT.into_iter().filter(is_left_out).collect();
    suites.retain(|suite| !left_out.contains(suite));
    Ok((suites, left_out))
}

fn executable(arguments: &[&str], name: &str) -> Result<PathBuf> {
    cargo::build(arguments)?.remove(name).with_context(|| format!("cargo has built no {name}"))
}

/// `beside` runs after the simulation, beside the end-to-end suites.
fn run_suites(
    suites: &[&str],
    program: Option<PathBuf>,
    python: &Path,
    report: &Report,
    beside: &(dyn Fn() + Sync),
) {
    let wanted = |list: &[&'static str]| -> Vec<_> {
        list.iter().copied().filter(|name| suites.contains(name)).collect()
    };
    let simulated: Vec<_> = SIMULATED.into_iter().filter(|(suite, _)| suites.contains(suite)).collect();
    let built = std::thread::scope(|scope| {
        if !simulated.is_empty() {
            scope.spawn(|| {
                report.run("build simulation", at_idle(&[&SIMULATION[..], &["--no-run"]].concat()), false)
            });
        }
        if suites.len() > simulated.len() {
            build_and_test_crates(suites, report)
        } else {
            Some(BTreeMap::new())
        }
    });
    let Some(built) = built else { return };
    let static_program = (suites.contains(&"compose") || suites.contains(&"package"))
        .then(|| report.perform("build static", build_static))
        .flatten();
    let (together, alone) = (wanted(&TOGETHER), wanted(&ALONE));
    let is_needed = !together.is_empty() || !alone.is_empty();
    let program =
        program.or_else(|| is_needed.then(|| report.perform("build", || executable(&PROGRAM, "kvorum")))?);
    let run = |name: &str, suite: &str, program: Option<&PathBuf>| {
        // Without a program, its build has failed.
        let Some(program) = program else { return };
        let mut command = end_to_end(&built["e2e"], suite, program, python);
        command.envs(static_program.iter().map(|program| ("KVORUM_STATIC_BIN", program)));
        report.run(name, command, true);
    };
    if suites.contains(&"shipped") {
        run("shipped", SHIPPED, Some(&built["kvorum"]));
    }
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for (suite, arguments) in &simulated {
                report.run(
                    suite,
                    at_idle(&[&SIMULATION[..], arguments, &["--"], &ONE_AT_A_TIME].concat()),
                    true,
                );
            }
            beside();
        });
        let waiting = Mutex::new(together.iter());
        let next = || waiting.lock().expect("no suite panics").next();
        std::thread::scope(|scope| {
            for _ in 0..AT_A_TIME {
                scope
                    .spawn(|| std::iter::from_fn(next).for_each(|suite| run(suite, suite, program.as_ref())));
            }
        });
        alone.iter().for_each(|suite| run(suite, suite, program.as_ref()));
    });
}

/// Builds the test programs, and runs the tests of the crates if they are among the suites. `None` when the build has failed.
fn build_and_test_crates(suites: &[&str], report: &Report) -> Option<BTreeMap<String, PathBuf>> {
    let built =
        report.perform("build tests", || cargo::build(&[&["test", "--no-run"], &PACKAGES[..]].concat()))?;
    if suites.contains(&"unit") {
        let arguments = [
            &["test", "--locked", "--no-fail-fast", "--lib", "--bins", "--tests"],
            &PACKAGES[..],
            &["--", "--skip", "suite::"],
        ];
        report.run("unit", cargo::command(&arguments.concat()), true);
    }
    if suites.contains(&"doctest") {
        // Crates may have no examples; existing ones must pass.
        let arguments = [&["test", "--locked", "--no-fail-fast", "--doc"], &PACKAGES[..]];
        report.run("doctest", cargo::command(&arguments.concat()), false);
    }
    Some(built)
}

/// Builds the program for the containers.
fn build_static() -> Result<PathBuf> {
    let program = executable(&[&PROGRAM[..], &["-C", "target-feature=+crt-static"]].concat(), "kvorum")?;
    // The next build of the normal program overwrites the original file.
    let aside = program.with_file_name("kvorum-static");
    std::fs::copy(&program, &aside).with_context(|| format!("{}", aside.display()))?;
    Ok(aside)
}

/// A command of cargo with the scheduling policy `SCHED_IDLE`, which gives way to every other process at once.
fn at_idle(arguments: &[&str]) -> Command {
    let mut command = in_workspace(SCHEDULER.as_ref());
    command.args(["--idle", "0"]).arg(cargo::program()).args(arguments);
    command
}

/// The command for an end-to-end suite.
fn end_to_end(tests: &Path, suite: &str, program: &Path, python: &Path) -> Command {
    let mut command = in_workspace(tests.as_os_str());
    command.current_dir(workspace().join("tests")).arg(format!("suite::{suite}::")).args(ONE_AT_A_TIME);
    command.env("KVORUM_BIN", program).env("KVORUM_PYTHON", python);
    if !is_root() {
        command.args(AS_ROOT.iter().filter(|name| name.contains("::")).flat_map(|name| ["--skip", name]));
    }
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_module_of_the_test_program_is_a_suite() {
        let source = std::fs::read_to_string(workspace().join("tests/e2e/mod.rs")).unwrap();
        let mut modules: Vec<&str> =
            source.lines().filter_map(|line| line.strip_prefix("mod ")?.strip_suffix(';')).collect();
        let mut suites = [&TOGETHER[..], &ALONE].concat();
        modules.sort_unstable();
        suites.sort_unstable();
        assert_eq!(modules, suites);
    }

    #[test]
    fn without_root_the_rest_runs_and_what_is_left_out_is_named() {
        assert_eq!(select(&[], true).unwrap(), (names(), Vec::new()));
        let (suites, left_out) = select(&[], false).unwrap();
        assert_eq!((suites.len(), &left_out[..]), (names().len() - 4, &AS_ROOT[..]));
        assert!(suites.contains(&"released") && !suites.contains(&"compose"));
        assert_eq!(select(&["sentinel".to_owned()], false).unwrap(), (vec!["sentinel"], Vec::new()));
        assert!(select(&["compose".to_owned()], false).is_err());
    }
}
