//! `ci` and `test`: builds the test binaries once, and runs the suites.
//!
//! All suites run even when one fails, so that one run shows all failures. A suite that ran no test has
//! failed. Tests on real servers mostly wait, so the optimised build, the simulation and clippy run
//! alongside them at the lowest priority.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, mpsc};

use anyhow::{Context, Result, ensure};

use crate::cargo::{self, in_workspace, with_huge_pages, workspace};
use crate::e2e_build::E2eBuild;
use crate::prepare::{Install, needs, prepare, require};
use crate::report::{Budget, Report, at_idle};
use crate::suites::{Kind, Selection, Suite};
use crate::tools::{self, Tool};
use crate::{bare_machine, linters};

/// The number of [`Kind::Concurrent`] suites that run at a time.
const AT_A_TIME: usize = 4;

/// The README's test command. One selection of packages is one set of features, so nothing compiles twice.
const WORKSPACE: [&str; 4] = ["test", "--workspace", "--locked", "--no-fail-fast"];

const ONE_AT_A_TIME: [&str; 3] = ["--test-threads", "1", "--nocapture"];

/// Arguments of `cargo xtask test`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Run only these suites, or the suites of these chapters; --list names them
    suites: Vec<String>,
    /// Run only the suites that cover a file which differs from this commit
    #[arg(long, value_name = "COMMIT", conflicts_with = "suites")]
    since: Option<String>,
    /// Print the selected suites with their chapters and stages, and run nothing
    #[arg(long)]
    list: bool,
    /// Run the end-to-end suites on this binary
    #[arg(long, value_name = "FILE")]
    bin: Option<PathBuf>,
    /// Whether to install missing tools
    #[arg(long, value_enum, default_value_t)]
    install: Install,
}

/// Runs the gate: all linters, and the suites of the first stage.
///
/// # Errors
/// Names those that failed or could not run.
pub fn ci() -> Result<()> {
    let report = Report::new(true);
    let mut selection = Selection::gate();
    let wanted = selection.tools().into_iter().chain(linters::TOOLS).chain([Tool::Mdbook]).collect();
    std::thread::scope(|scope| {
        // Installing mostly waits, and the linters use one core.
        scope.spawn(|| build_quick_tests(&report));
        install(&wanted, Install::Yes, &mut selection, &report);
        report.run(Budget("format", 30), cargo::command(&["fmt", "--all", "--check"]));
        report.perform(Budget("linters", 60), || linters::run(&tools::python()));
        report.perform(Budget("licences", 10), crate::licences::check);
        report.perform(Budget("manual", 20), crate::manual::build);
        // The fuzz targets are a separate workspace; nothing else checks its lock file.
        let fetch = cargo::command(&["fetch", "--locked", "--manifest-path", "fuzz/Cargo.toml"]);
        report.run(Budget("fuzz lock", 10), fetch);
    });
    run_suites(&selection, None, &report, &|| check_rust(&report));
    report.close()
}

fn check_rust(report: &Report) {
    let run = |budget, arguments| report.run(budget, idle_cargo(arguments));
    run(Budget("clippy", 750), "clippy --locked --workspace --all-targets -- -Dwarnings");
    // `--all-targets` leaves out the test targets with `test = false`.
    run(Budget("clippy, suites", 140), "clippy --locked --workspace --test=* -- -Dwarnings");
    // With `--workspace`, cargo would add the features that only tests enable.
    run(Budget("shipped features", 250), "check --locked --package=kvorum");
}

fn idle_cargo(arguments: &str) -> Command {
    at_idle(&with_huge_pages(cargo::command(&Vec::from_iter(arguments.split(' ')))))
}

/// Runs the suites that can run on this machine, and names the others.
///
/// # Errors
/// Names the suites that failed. In CI, or when it was asked for by name, one that cannot run has failed.
pub fn test(args: &Args) -> Result<()> {
    let mut selection = match &args.since {
        Some(commit) => Selection::covering(&changed_files(commit)?),
        None => Selection::of(&args.suites)?,
    };
    if args.list {
        print!("{selection}");
        return Ok(());
    }
    let server = args
        .bin
        .as_ref()
        .map(|file| file.canonicalize().with_context(|| format!("{}", file.display())))
        .transpose()?;
    let is_ci = std::env::var("CI").is_ok_and(|value| !["", "0", "false"].contains(&value.as_str()));
    let report = Report::new(is_ci || !args.suites.is_empty());
    install(&selection.tools(), args.install, &mut selection, &report);
    if selection.has(Kind::Quick) {
        build_quick_tests(&report);
    }
    run_suites(&selection, server.as_deref(), &report, &|| ());
    report.close()
}

/// The files that differ between a commit and the working tree, including untracked ones.
fn changed_files(commit: &str) -> Result<Vec<String>> {
    let git =
        |arguments: &[&str]| cargo::output(Command::new("git").args(arguments).current_dir(workspace()));
    let changed =
        git(&["diff", "-z", "--name-only", "--no-renames", "--relative", "--end-of-options", commit, "--"])?;
    let untracked = git(&["ls-files", "-z", "--others", "--exclude-standard"])?;
    Ok((changed + &untracked).split_terminator('\0').map(str::to_owned).collect())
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
    let build = E2eBuild::run()?;
    let module = Suite::named(suite)?;
    // A soak run outlasts the time limit of `Report::test`, which would otherwise check this.
    let tests = cargo::output(end_to_end(&build, module, &build.server).arg("--list"))?;
    ensure!(tests.contains(": test"), "{suite} has no test");
    let mut command = end_to_end(&build, module, &build.server);
    command.envs(numbers.iter().map(|(name, number)| (name, number.to_string())));
    ensure!(command.status().context("starting the tests")?.success(), "{suite} failed");
    Ok(())
}

/// Installs tools, and removes from the selection what still lacks one.
fn install(wanted: &BTreeSet<Tool>, install: Install, selection: &mut Selection, report: &Report) {
    let missing = report.perform(Budget("install tools", 200), || Ok(prepare(wanted, install)));
    for (name, tools) in selection.exclude(&missing.unwrap_or_default()) {
        report.cannot_run(name, needs(tools));
    }
}

fn build_quick_tests(report: &Report) {
    let build = cargo::build_command(&["test", "--workspace", "--no-run"]);
    // Without git, this and all later builds would report an unknown commit.
    report.perform(Budget("build tests", 1700), || {
        cargo::executables(bare_machine::restrict(build, &["git"])?)
    });
}

/// `background` runs alongside the simulation and the end-to-end suites.
fn run_suites(selection: &Selection, server: Option<&Path>, report: &Report, background: &(dyn Fn() + Sync)) {
    let run = |suite: &Suite, command: Command| {
        report.test(selection.budget(suite), Ok(selection.apply(suite, command)), &|_| ());
    };
    let build = run_quick_tests_and_build(selection, report);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for suite in selection.of_kind(Kind::Target) {
                run(suite, cargo::command(&[&WORKSPACE[..], &["--test", suite.name(), "--"]].concat()));
            }
            background();
            for (suite, build) in selection.of_kind(Kind::Shipped).zip(&build) {
                if let Some(shipped) = report.perform(Budget("build shipped", 1400), build_shipped) {
                    run(suite, end_to_end(build, suite, &shipped));
                }
            }
        });
        let Some(build) = &build else { return };
        let server = server.unwrap_or(&build.server);
        let run_module = |suite: &Suite| run(suite, end_to_end(build, suite, server));
        run_concurrent_suites(selection, &run_module);
        // Those suites leave so little CPU time that a seed beside them could time out.
        scope.spawn(|| {
            for suite in selection.of_kind(Kind::Simulation) {
                let tests = if suite.name() == "bugs" { &build.bugs } else { &build.simulation };
                run(suite, at_idle(Command::new(tests).args(ONE_AT_A_TIME)));
            }
        });
        for suite in selection.of_kind(Kind::Exclusive) {
            run_module(suite);
        }
    });
    // Suites that make an image start cargo, and would wait for this step's lock.
    for suite in selection.of_kind(Kind::Rustdoc) {
        let mut rustdoc = idle_cargo("doc --locked --workspace --no-deps");
        rustdoc.env("RUSTDOCFLAGS", "-D warnings");
        report.run(selection.budget(suite), rustdoc);
    }
}

/// Returns the build, unless it has failed or no suite needs it.
fn run_quick_tests_and_build(selection: &Selection, report: &Report) -> Option<E2eBuild> {
    let (unlocked, is_unlocked) = mpsc::channel();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            for suite in selection.of_kind(Kind::Quick) {
                let command = selection.apply(suite, cargo::command(&[&WORKSPACE[..], &["--"]].concat()));
                report.test(selection.budget(suite), bare_machine::restrict(command, &[]), &|line| {
                    if line.starts_with("running ") {
                        let _ = unlocked.send(());
                    }
                });
            }
        });
        // If the build took cargo's lock first, the quick tests would wait for all of it.
        let _ = is_unlocked.recv();
        let users = [Kind::Simulation, Kind::Concurrent, Kind::Exclusive, Kind::Shipped];
        let is_needed = users.into_iter().any(|kind| selection.has(kind));
        is_needed.then(|| report.perform(Budget("build e2e", 1200), E2eBuild::run))?
    })
}

/// Builds what the README's first command runs.
fn build_shipped() -> Result<PathBuf> {
    let build = at_idle(&cargo::build_command(&["build", "--profile=quick"]));
    cargo::executables(build)?.remove("kvorum").context("cargo has built no kvorum")
}

fn run_concurrent_suites(selection: &Selection, run: &(dyn Fn(&Suite) + Sync)) {
    let waiting = Mutex::new(selection.of_kind(Kind::Concurrent));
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
}

/// The command for a suite of the end-to-end tests.
fn end_to_end(build: &E2eBuild, suite: &Suite, server: &Path) -> Command {
    let mut command = in_workspace(build.end_to_end.as_os_str());
    command.current_dir(workspace().join("tests"));
    command.args(suite.filters()).args(ONE_AT_A_TIME);
    command.env("KVORUM_BIN", server).env("KVORUM_STATIC_BIN", &build.server);
    command
        .env("KVORUM_PYTHON", tools::python())
        .env("REDIS6", tools::redis6())
        .env("REDIS8", tools::redis8());
    command
}
