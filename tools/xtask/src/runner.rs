//! `ci` and `test`: builds the test binaries once, and runs the suites.
//!
//! All suites run even when one fails, so that one run shows all failures. A suite that ran no test has
//! failed. Tests on real servers mostly wait, so the optimised build, the simulation, clippy and rustdoc run
//! alongside them at the lowest priority.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

use anyhow::{Context, Result, ensure};

use crate::cargo::{self, in_workspace, with_huge_pages, workspace};
use crate::linters;
use crate::prepare::{Install, needs, prepare, require};
use crate::report::{Report, at_idle};
use crate::suites::{self, Kind, Selection};
use crate::tools::{self, Tool};

/// The number of [`Kind::Concurrent`] suites that run at a time.
const AT_A_TIME: usize = 4;

/// The README's test command. One selection of packages is one set of features, so nothing compiles twice.
const WORKSPACE: [&str; 4] = ["test", "--workspace", "--locked", "--no-fail-fast"];

const SIMULATION: [&str; 8] =
    ["test", "--locked", "--profile", "e2e", "--package", "kvorum-sim", "--features", "bugs"];

/// Builds the end-to-end tests, `kvorum-jepsen`, and an unoptimised server without the features of the simulation.
const END_TO_END: [&str; 6] =
    ["build", "--workspace", "--exclude=kvorum-sim", "--test=e2e", "--bin=kvorum", "--bin=kvorum-jepsen"];

/// The server under test has the features of the simulation, and so shares its libraries. Nothing enables
/// one of the known bugs in it.
const SERVER: [&str; 6] = [
    "rustc",
    "--package=kvorum",
    "--bin=kvorum",
    "--profile=e2e",
    "--features=simulation,kvorum-node/bugs",
    "--",
];

const ONE_AT_A_TIME: [&str; 3] = ["--test-threads", "1", "--nocapture"];

/// Arguments of `cargo xtask test`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Run only these suites: `quick`, `peers`, `simulation`, `bugs`, `shipped`, or an end-to-end suite
    suites: Vec<String>,
    /// Run the end-to-end suites on this binary instead of building one
    #[arg(long, value_name = "FILE")]
    bin: Option<PathBuf>,
    /// Whether to install missing tools
    #[arg(long, value_enum, default_value_t)]
    install: Install,
}

/// Runs all checks and all suites.
///
/// # Errors
/// Names those that failed or could not run.
pub fn ci() -> Result<()> {
    let report = Report::new(true);
    let selection = Selection::of(&[])?;
    let wanted = selection.tools().into_iter().chain(linters::TOOLS).collect();
    let missing = std::thread::scope(|scope| {
        // Installing mostly waits, and the linters use one core.
        let build = with_huge_pages(cargo::command(&[&WORKSPACE[..], &["--no-run"]].concat()));
        scope.spawn(|| report.run("build tests", build, false));
        let missing = prepare(&wanted, Install::Yes);
        report.run("format", cargo::command(&["fmt", "--all", "--check"]), false);
        report.perform("linters", || linters::run(&tools::python()));
        missing
    });
    report.perform("licences", crate::licences::check);
    // The fuzz targets are a separate workspace; nothing else checks its lock file.
    let fetch = cargo::command(&["fetch", "--locked", "--manifest-path", "fuzz/Cargo.toml"]);
    report.run("fuzz lock", fetch, false);
    run_suites(selection, &missing, None, &report, &|| run_clippy_and_rustdoc(&report));
    report.close()
}

fn run_clippy_and_rustdoc(report: &Report) {
    // `--all-targets` leaves out the test targets with `test = false`.
    for (name, targets) in [("clippy", "--all-targets"), ("clippy, full tier", "--test=*")] {
        let clippy =
            ["clippy", "--locked", "--workspace", "--features=kvorum-sim/bugs", targets, "--", "-Dwarnings"];
        report.run(name, with_huge_pages(at_idle(&clippy)), false);
    }
    let mut docs = with_huge_pages(at_idle(&["doc", "--locked", "--workspace", "--no-deps"]));
    docs.env("RUSTDOCFLAGS", "-D warnings");
    report.run("docs", docs, false);
}

/// Runs the suites that can run on this machine, and names the others.
///
/// # Errors
/// Names the suites that failed. In CI, or when it was asked for by name, one that cannot run has failed.
pub fn test(args: &Args) -> Result<()> {
    let selection = Selection::of(&args.suites)?;
    let server = args
        .bin
        .as_ref()
        .map(|file| file.canonicalize().with_context(|| format!("{}", file.display())))
        .transpose()?;
    let is_ci = std::env::var("CI").is_ok_and(|value| !["", "0", "false"].contains(&value.as_str()));
    let report = Report::new(is_ci || !args.suites.is_empty());
    let missing = prepare(&selection.tools(), args.install);
    run_suites(selection, &missing, server, &report, &|| ());
    report.close()
}

/// Installs the tools of all suites.
///
/// # Errors
/// Names what is missing.
pub fn prepare_all() -> Result<()> {
    let mut wanted = Selection::of(&[])?.tools();
    wanted.remove(&Tool::Root);
    require(&Vec::from_iter(wanted))
}

/// Runs one end-to-end suite with other numbers, passed in environment variables.
///
/// # Errors
/// When it fails.
pub fn soak(suite: &str, numbers: &[(&str, u64)]) -> Result<()> {
    require(&Vec::from_iter(Selection::of(&[suite.to_owned()])?.tools()))?;
    let mut command = end_to_end(&executable(&END_TO_END, "e2e")?, suite, &executable(&SERVER, "kvorum")?);
    command.envs(numbers.iter().map(|(name, number)| (name, number.to_string())));
    ensure!(command.status().context("starting the tests")?.success(), "{suite} failed");
    Ok(())
}

/// `background` runs alongside the bug hunts and the end-to-end suites.
fn run_suites(
    mut selection: Selection,
    missing: &BTreeSet<Tool>,
    server: Option<PathBuf>,
    report: &Report,
    background: &(dyn Fn() + Sync),
) {
    for (name, tools) in selection.exclude(missing) {
        report.cannot_run(name, needs(tools));
    }
    let simulated = selection.names(Kind::Simulation);
    let binaries = std::thread::scope(|scope| {
        if !simulated.is_empty() {
            let build =
                at_idle(&[&SIMULATION[..], &["--no-run", "--test=simulation", "--test=bugs"]].concat());
            scope.spawn(|| report.run("build simulation", with_huge_pages(build), false));
        }
        for suite in selection.names(Kind::Quick) {
            report.run(suite, cargo::command(&WORKSPACE), true);
        }
        for suite in selection.names(Kind::Target) {
            report.run(suite, cargo::command(&[&WORKSPACE[..], &["--test", suite]].concat()), true);
        }
        selection
            .has_end_to_end()
            .then(|| report.perform("build e2e", || Binaries::build(&selection, server)))?
    });
    let simulate = |suite: &str| {
        let arguments = [&SIMULATION[..], &["--test", suite, "--"], &ONE_AT_A_TIME].concat();
        report.run(suite, at_idle(&arguments), true);
    };
    std::thread::scope(|scope| {
        scope.spawn(move || {
            // The first suite gets all idle time, which is scarce at first: a seed that starves times out.
            let mut suites = simulated.into_iter();
            if let Some(first) = suites.next() {
                simulate(first);
            }
            scope.spawn(background);
            for suite in suites {
                simulate(suite);
            }
        });
        if let Some(binaries) = &binaries {
            run_end_to_end(&selection, binaries, report);
        }
    });
}

fn run_end_to_end(selection: &Selection, binaries: &Binaries, report: &Report) {
    let run = |name: &str| {
        let mut command = match name {
            suites::SHIPPED => end_to_end(&binaries.tests, "first_slice", &binaries.shipped),
            suite => end_to_end(&binaries.tests, suite, &binaries.server),
        };
        command.envs(binaries.static_server.iter().map(|server| ("KVORUM_STATIC_BIN", server)));
        command.args(selection.excluded_tests().iter().flat_map(|test| ["--skip", test]));
        report.run(name, command, true);
    };
    let waiting = Mutex::new(selection.names(Kind::Concurrent).into_iter());
    let next = || waiting.lock().expect("no suite panics").next();
    std::thread::scope(|scope| {
        for _ in 0..AT_A_TIME {
            scope.spawn(|| {
                while let Some(suite) = next() {
                    run(suite);
                }
            });
        }
    });
    for suite in selection.names(Kind::Exclusive) {
        run(suite);
    }
}

/// The executables of the end-to-end suites.
struct Binaries {
    tests: PathBuf,
    server: PathBuf,
    /// The server without test features.
    shipped: PathBuf,
    /// The server for containers and packages, if a suite needs it.
    static_server: Option<PathBuf>,
}

impl Binaries {
    fn build(selection: &Selection, server: Option<PathBuf>) -> Result<Binaries> {
        let tests = executable(&END_TO_END, "e2e")?;
        let shipped = build_aside(&END_TO_END, "kvorum-shipped")?;
        let link_statically = [&SERVER[..], &["-C", "target-feature=+crt-static"]].concat();
        let needs_static =
            [Tool::Docker, Tool::Packaging].iter().any(|tool| selection.tools().contains(tool));
        let static_server =
            needs_static.then(|| build_aside(&link_statically, "kvorum-static")).transpose()?;
        // The binary's own crate takes minutes to optimise, so one variant serves all suites.
        let variant = if needs_static { &link_statically[..] } else { &SERVER };
        let server = server.map_or_else(|| executable(variant, "kvorum"), Ok)?;
        Ok(Binaries { tests, server, shipped, static_server })
    }
}

fn executable(arguments: &[&str], name: &str) -> Result<PathBuf> {
    cargo::build(arguments)?.remove(name).with_context(|| format!("cargo has built no {name}"))
}

/// Builds a variant of the server and copies it, because the next build overwrites the original.
fn build_aside(arguments: &[&str], name: &str) -> Result<PathBuf> {
    let built = executable(arguments, "kvorum")?;
    let aside = built.with_file_name(name);
    std::fs::copy(&built, &aside).with_context(|| format!("{}", aside.display()))?;
    Ok(aside)
}

/// The command for an end-to-end suite.
fn end_to_end(tests: &Path, suite: &str, server: &Path) -> Command {
    let mut command = in_workspace(tests.as_os_str());
    command.current_dir(workspace().join("tests")).arg(format!("suite::{suite}::")).args(ONE_AT_A_TIME);
    command.env("KVORUM_BIN", server).env("KVORUM_PYTHON", tools::python()).env("REDIS6", tools::redis6());
    command.env("REDIS8", tools::redis8());
    command
}
