//! Selects suites from the table: by name, by stage, by changed files, and by the tools of the machine.

mod table;

use std::collections::BTreeSet;
use std::fmt;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::report::Budget;
use crate::tools::Tool;
use table::{DEMANDING_TESTS, SHARED_PATHS, SHIPPED_SUITES, SUITES};

/// A row of the table.
#[derive(Debug)]
pub(crate) struct Suite {
    /// `chapter::name` for a module of `tests/e2e`, and otherwise only the name.
    module: &'static str,
    kind: Kind,
    stage: Stage,
    /// The [`Budget`] of all its tests.
    budget_s: u64,
    tools: &'static [Tool],
    /// What it covers besides its own module: the beginnings of paths, separated by spaces.
    paths: &'static [&'static str],
}

/// How a suite is built and scheduled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// `cargo test --workspace`.
    Quick,
    /// The crates' test targets of this name, which have `test = false`.
    Target,
    /// `cargo doc`, which finds broken links in doc comments.
    Rustdoc,
    /// A test target of `kvorum-sim`, optimised.
    Simulation,
    /// A module of the test target `e2e`. Several run at a time.
    Concurrent,
    /// A module of the test target `e2e` that runs alone, usually because it saturates the CPU or the disk.
    Exclusive,
    /// Smoke tests on the binary of the README's first command, which has no test features.
    Shipped,
}

/// When a suite runs. The full suite includes the gate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// In the gate.
    Gate,
    /// In the gate with this budget, but without the slow tests whose names begin like one of these.
    GateExcept(u64, &'static [&'static str]),
    /// In the gate with this budget, and with the smaller sizes of `kvorum_testkit::by_stage`.
    GateSmaller(u64),
    /// Only in the full suite.
    Full,
}

impl Suite {
    /// The suite with this name.
    pub(crate) fn named(name: &str) -> Result<&'static Suite> {
        SUITES.iter().find(|suite| suite.name() == name).with_context(|| format!("unknown suite {name}"))
    }

    pub(crate) fn name(&self) -> &'static str {
        self.module.split_once("::").map_or(self.module, |(_, name)| name)
    }

    fn chapter(&self) -> Option<&'static str> {
        self.module.split_once("::").map(|(chapter, _)| chapter)
    }

    /// The arguments that select its tests in the test target `e2e`.
    pub(crate) fn filters(&self) -> Vec<String> {
        if self.kind != Kind::Shipped {
            return vec![format!("suite::{}::", self.module)];
        }
        let repeated = SHIPPED_SUITES.map(|name| Suite::named(name).expect("the table has this suite"));
        repeated.into_iter().flat_map(Suite::filters).collect()
    }

    fn covers(&self, file: &str) -> bool {
        self.is_built_from(file) || self.covered_paths().any(|path| file.starts_with(path))
    }

    /// Whether the file is part of its module, or is the `mod.rs` that declares it.
    fn is_built_from(&self, file: &str) -> bool {
        let Some(chapter) = self.chapter() else { return false };
        let Some(path) = file.strip_prefix(&format!("tests/e2e/{chapter}/")) else { return false };
        path.split(['.', '/']).next().is_some_and(|module| module == self.name() || module == "mod")
    }

    fn covered_paths(&self) -> impl Iterator<Item = &'static str> {
        self.paths.iter().chain([&SHARED_PATHS]).flat_map(|paths| paths.split_whitespace())
    }

    fn slow_tests(&self) -> Vec<String> {
        let Stage::GateExcept(_, tests) = self.stage else { return Vec::new() };
        let is_module = matches!(self.kind, Kind::Concurrent | Kind::Exclusive);
        tests
            .iter()
            .map(|test| if is_module { format!("{}::{test}", self.name()) } else { (*test).to_owned() })
            .collect()
    }
}

/// The suites of one run.
#[derive(Debug)]
pub(crate) struct Selection {
    suites: Vec<&'static Suite>,
    is_gate: bool,
    /// Tests that lack a tool.
    excluded_tests: Vec<&'static str>,
}

impl Selection {
    /// The suites with these names, or in these chapters; all for none.
    pub(crate) fn of(asked: &[String]) -> Result<Selection> {
        let chapters = BTreeSet::from_iter(SUITES.iter().filter_map(Suite::chapter));
        let known: Vec<&str> = chapters.into_iter().chain(SUITES.iter().map(Suite::name)).collect();
        for name in asked {
            ensure!(
                known.contains(&name.as_str()),
                "unknown suite {name}; expected one of {}",
                known.join(", ")
            );
        }
        let is_asked = |name: &str| asked.iter().any(|asked| asked == name);
        Ok(Selection::matching(|suite| {
            asked.is_empty() || is_asked(suite.name()) || suite.chapter().is_some_and(is_asked)
        }))
    }

    /// The first stage.
    pub(crate) fn gate() -> Selection {
        Selection { is_gate: true, ..Selection::matching(|suite| suite.stage != Stage::Full) }
    }

    /// The suites that cover one of these files. The quick tests cover everything, even the manual.
    pub(crate) fn covering(files: &[String]) -> Selection {
        Selection::matching(|suite| suite.kind == Kind::Quick || files.iter().any(|file| suite.covers(file)))
    }

    fn matching(is_wanted: impl Fn(&&Suite) -> bool) -> Selection {
        Selection {
            suites: SUITES.iter().filter(is_wanted).collect(),
            is_gate: false,
            excluded_tests: Vec::new(),
        }
    }

    /// Everything that these suites need.
    pub(crate) fn tools(&self) -> BTreeSet<Tool> {
        let of_tests = self.demanding_tests().into_iter().flat_map(|(_, tools)| tools);
        self.suites.iter().flat_map(|suite| suite.tools).chain(of_tests).copied().collect()
    }

    /// Removes the suites and tests that need a missing tool. Returns each with the tools that it lacks.
    pub(crate) fn exclude(&mut self, missing: &BTreeSet<Tool>) -> Vec<(&'static str, Vec<Tool>)> {
        let mut excluded = Vec::new();
        let mut can_run = |name, tools: &[Tool]| {
            let lacking: Vec<Tool> = tools.iter().copied().filter(|tool| missing.contains(tool)).collect();
            if lacking.is_empty() {
                return true;
            }
            excluded.push((name, lacking));
            false
        };
        self.suites.retain(|suite| can_run(suite.name(), suite.tools));
        for (test, tools) in self.demanding_tests() {
            if !can_run(test, tools) {
                self.excluded_tests.push(test);
            }
        }
        excluded
    }

    /// Makes a suite's command run the tests and the sizes of this selection. It must end in test harness arguments.
    pub(crate) fn apply(&self, suite: &Suite, mut command: Command) -> Command {
        command.args(self.skipped_tests(suite).iter().flat_map(|test| ["--skip", test]));
        command.env("KVORUM_FULL", if self.is_gate { "0" } else { "1" });
        command
    }

    fn skipped_tests(&self, suite: &Suite) -> Vec<String> {
        let slow = suite.slow_tests().into_iter().filter(|_| self.is_gate);
        slow.chain(self.excluded_tests.iter().map(|test| (*test).to_owned())).collect()
    }

    pub(crate) fn budget(&self, suite: &Suite) -> Budget {
        match suite.stage {
            Stage::GateExcept(budget_s, _) | Stage::GateSmaller(budget_s) if self.is_gate => {
                Budget(suite.name(), budget_s)
            }
            _ => Budget(suite.name(), suite.budget_s),
        }
    }

    pub(crate) fn of_kind(&self, kind: Kind) -> impl Iterator<Item = &'static Suite> {
        self.suites.iter().copied().filter(move |suite| suite.kind == kind)
    }

    pub(crate) fn has(&self, kind: Kind) -> bool {
        self.of_kind(kind).next().is_some()
    }

    fn demanding_tests(&self) -> Vec<(&'static str, &'static [Tool])> {
        let is_selected = |test: &str| {
            let suite = self.suites.iter().find(|suite| test.split("::").next() == Some(suite.name()));
            suite.is_some_and(|suite| {
                !self.skipped_tests(suite).iter().any(|skipped| test.starts_with(skipped))
            })
        };
        DEMANDING_TESTS.iter().copied().filter(|(test, _)| is_selected(test)).collect()
    }
}

impl fmt::Display for Selection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for suite in &self.suites {
            write!(f, "{:<10} {:<20} ", suite.chapter().unwrap_or_default(), suite.name())?;
            match suite.stage {
                Stage::Gate => writeln!(f, "gate")?,
                Stage::GateExcept(_, tests) => writeln!(f, "gate, except {}", tests.join(", "))?,
                Stage::GateSmaller(_) => writeln!(f, "gate, with fewer cases")?,
                Stage::Full => writeln!(f, "full suite")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
