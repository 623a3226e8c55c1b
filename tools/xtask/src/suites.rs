//! The suites of `cargo xtask test`, what each needs, and which of them can run on a machine.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use crate::tools::Tool::{
    self, Browser, Docker, Firewall, Haproxy, Hiredis, Kubernetes, Openssl, Packaging, Promtool, Python,
    Rails, Redis, Redis6, Redis8, Root,
};
use Kind::{Concurrent, Exclusive, Quick, Simulation, Target};

/// How a suite is built and scheduled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// `cargo test --workspace`.
    Quick,
    /// The crates' test targets of this name, which have `test = false`.
    Target,
    /// A test target of `kvorum-sim`, optimised.
    Simulation,
    /// A module of the test target `e2e`. Several run at a time.
    Concurrent,
    /// A module of the test target `e2e` that runs alone, usually because it saturates the CPU or the disk.
    Exclusive,
}

#[derive(Debug)]
struct Suite {
    name: &'static str,
    kind: Kind,
    tools: &'static [Tool],
}

const fn suite(name: &'static str, kind: Kind, tools: &'static [Tool]) -> Suite {
    Suite { name, kind, tools }
}

/// The suite `first_slice` again, on a server without test features.
pub(crate) const SHIPPED: &str = "shipped";

/// Suites of one kind start in this order, so the longest come first.
const SUITES: &[Suite] = &[
    suite("quick", Quick, &[]),
    suite("peers", Target, &[Redis, Redis8]),
    suite("simulation", Simulation, &[]),
    suite("bugs", Simulation, &[]),
    suite("jepsen", Concurrent, &[]),
    suite("chart", Concurrent, &[Root, Docker, Kubernetes, Openssl, Redis, Python]),
    suite("health", Concurrent, &[Redis, Promtool]),
    suite("endpoint", Concurrent, &[Redis, Redis8, Python]),
    suite("compose", Concurrent, &[Root, Docker, Firewall, Python]),
    suite("programs", Concurrent, &[Python]),
    suite("reshard", Concurrent, &[Redis, Python]),
    suite("command_line", Concurrent, &[Python, Tool::Ps]),
    suite("transfer", Concurrent, &[Redis, Redis6, Redis8, Python]),
    suite("client_failover", Concurrent, &[Root, Firewall, Redis, Python, Hiredis]),
    suite("console", Concurrent, &[Redis]),
    suite("operate", Concurrent, &[Redis, Python]),
    suite("chaos", Concurrent, &[Docker, Redis, Python]),
    suite("scripts", Concurrent, &[Redis, Redis8]),
    suite("sentinel", Concurrent, &[Redis, Redis8, Python]),
    suite("exactly_once", Concurrent, &[]),
    suite("released", Concurrent, &[]),
    suite("tls", Concurrent, &[Redis, Python]),
    suite("runbooks", Concurrent, &[Root, Firewall, Packaging, Redis, Python, Openssl]),
    suite("restore", Concurrent, &[]),
    suite("backup", Concurrent, &[]),
    suite("log_archive", Concurrent, &[]),
    suite("namespaces", Concurrent, &[Root, Firewall]),
    suite("point_in_time", Concurrent, &[]),
    suite("partition", Concurrent, &[]),
    suite("lua", Concurrent, &[]),
    suite("membership", Concurrent, &[]),
    suite("configuration", Concurrent, &[]),
    suite("package", Concurrent, &[Packaging]),
    suite("pgo", Concurrent, &[]),
    suite("series", Concurrent, &[Redis, Python]),
    suite("value_types", Concurrent, &[]),
    suite("standalone", Concurrent, &[]),
    suite("differential", Concurrent, &[Redis, Redis8]),
    suite("full_disk", Concurrent, &[Root]),
    suite("leader_kill", Concurrent, &[]),
    suite("upgrade", Concurrent, &[]),
    suite("crash_loop", Concurrent, &[]),
    suite("first_slice", Concurrent, &[Redis]),
    suite(SHIPPED, Concurrent, &[Redis]),
    suite("acl", Concurrent, &[Redis, Redis8]),
    suite("leader_port", Concurrent, &[]),
    suite("leak", Concurrent, &[]),
    suite("metrics", Concurrent, &[]),
    suite("power_loss", Concurrent, &[]),
    suite("recover", Concurrent, &[]),
    suite("recover_shard", Concurrent, &[]),
    suite("shutdown", Concurrent, &[]),
    suite("addresses", Concurrent, &[]),
    suite("handshakes", Concurrent, &[Redis, Redis8, Python]),
    suite("survive", Concurrent, &[]),
    suite("torn_and_flipped", Concurrent, &[]),
    suite("clients", Concurrent, &[Redis, Python]),
    suite("dev_command", Concurrent, &[]),
    suite("handover", Concurrent, &[Python]),
    suite("export", Concurrent, &[Redis]),
    suite("queues", Concurrent, &[]),
    suite("secure", Concurrent, &[]),
    suite("readme_tour", Concurrent, &[Redis, Python]),
    suite("interfaces", Concurrent, &[]),
    // Chromium aborts its requests when another suite adds or removes a network interface.
    suite("browser", Exclusive, &[Browser]),
    suite("console_keys", Exclusive, &[Browser, Redis, Python]),
    suite("cache", Exclusive, &[]),
    suite("defrag", Exclusive, &[]),
    suite("capacity", Exclusive, &[Root]),
    suite("catch_up", Exclusive, &[]),
    suite("collections", Exclusive, &[]),
    suite("burst", Exclusive, &[]),
    suite("large_values", Exclusive, &[]),
];

/// Tests that need more than the rest of their suite, by the beginning of their names.
const DEMANDING_TESTS: &[(&str, &[Tool])] = &[
    ("browser::the_page_names_each_fault", &[Root]),
    ("cache::three_times_the_limit", &[Root]),
    ("console_keys::a_remote_client", &[Root, Firewall]),
    ("defrag::value_sizes_shift", &[Root]),
    ("cache::a_changed_cgroup_limit", &[Root]),
    ("health::faults_that_need_root", &[Root, Firewall]),
    ("jepsen::scenarios_that_need_root", &[Root, Firewall]),
    ("pgo::builds_apply", &[Tool::LlvmProfdata]),
    ("programs::a_plain_url", &[Haproxy]),
    ("programs::the_cache_of_rails", &[Rails]),
    ("tls::common_certificate_forms", &[Openssl]),
    ("compose::the_recipes_and_runbooks", &[Openssl]),
    ("released::a_full_disk_is_refused", &[Root]),
];

/// The suites of one run.
#[derive(Debug)]
pub(crate) struct Selection {
    suites: Vec<&'static Suite>,
    excluded_tests: Vec<&'static str>,
}

impl Selection {
    /// The suites with these names; all for none.
    pub(crate) fn of(asked: &[String]) -> Result<Selection> {
        let known: Vec<&str> = SUITES.iter().map(|suite| suite.name).collect();
        for name in asked {
            ensure!(
                known.contains(&name.as_str()),
                "unknown suite {name}; expected one of {}",
                known.join(", ")
            );
        }
        let is_asked = |suite: &&Suite| asked.is_empty() || asked.iter().any(|name| name == suite.name);
        Ok(Selection { suites: SUITES.iter().filter(is_asked).collect(), excluded_tests: Vec::new() })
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
        self.suites.retain(|suite| can_run(suite.name, suite.tools));
        for (test, tools) in self.demanding_tests() {
            if !can_run(test, tools) {
                self.excluded_tests.push(test);
            }
        }
        excluded
    }

    pub(crate) fn excluded_tests(&self) -> &[&'static str] {
        &self.excluded_tests
    }

    pub(crate) fn names(&self, kind: Kind) -> Vec<&'static str> {
        self.suites.iter().filter(|suite| suite.kind == kind).map(|suite| suite.name).collect()
    }

    pub(crate) fn has_end_to_end(&self) -> bool {
        self.suites.iter().any(|suite| matches!(suite.kind, Concurrent | Exclusive))
    }

    fn demanding_tests(&self) -> Vec<(&'static str, &'static [Tool])> {
        let is_selected =
            |test: &str| self.suites.iter().any(|suite| test.split("::").next() == Some(suite.name));
        DEMANDING_TESTS.iter().copied().filter(|(test, _)| is_selected(test)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cargo::{self, workspace};

    #[test]
    fn every_module_of_the_end_to_end_tests_is_a_suite() {
        let source = std::fs::read_to_string(workspace().join("tests/e2e/mod.rs")).unwrap();
        let modules = source.lines().filter_map(|line| line.strip_prefix("mod ")?.strip_suffix(';'));
        let all = Selection::of(&[]).unwrap();
        let suites = BTreeSet::from_iter([all.names(Concurrent), all.names(Exclusive)].concat());
        assert_eq!(BTreeSet::from_iter(modules.chain([SHIPPED])), suites);
    }

    #[test]
    fn every_test_target_outside_the_quick_tier_is_a_suite() {
        let json =
            cargo::output(&mut cargo::command(&["metadata", "--no-deps", "--format-version=1"])).unwrap();
        let metadata: serde_json::Value = serde_json::from_str(&json).unwrap();
        let packages = metadata["packages"].as_array().unwrap();
        let outside: BTreeSet<&str> = packages
            .iter()
            .flat_map(|package| package["targets"].as_array().unwrap())
            .filter(|target| target["kind"][0] == "test")
            .filter(|target| target["test"] == false || target["required-features"].is_array())
            .map(|target| target["name"].as_str().unwrap())
            .collect();
        let all = Selection::of(&[]).unwrap();
        let targets = [all.names(Target), all.names(Simulation), vec!["e2e"]].concat();
        assert_eq!(outside, BTreeSet::from_iter(targets));
    }

    #[test]
    fn every_demanding_test_exists() {
        for (name, _) in DEMANDING_TESTS {
            let (suite, test) = name.split_once("::").unwrap();
            let files =
                [format!("e2e/{suite}.rs"), format!("e2e/{suite}/mod.rs"), format!("compat/{suite}.rs")];
            let read = |file| std::fs::read_to_string(workspace().join("tests").join(file)).ok();
            assert!(files.into_iter().find_map(read).unwrap().contains(&format!("fn {test}")), "{name}");
        }
    }

    #[test]
    fn a_missing_tool_excludes_only_what_needs_it() {
        let mut all = Selection::of(&[]).unwrap();
        assert_eq!(all.exclude(&BTreeSet::new()), []);
        let excluded = all.exclude(&[Kubernetes, Haproxy].into());
        assert_eq!(excluded, [("chart", vec![Kubernetes]), ("programs::a_plain_url", vec![Haproxy])]);
        assert_eq!(all.suites.len(), SUITES.len() - 1);
        assert_eq!(all.excluded_tests(), ["programs::a_plain_url"]);
    }

    #[test]
    fn only_the_tools_of_the_named_suites_are_wanted() {
        let tools = |name: &str| Selection::of(&[name.to_owned()]).map(|selection| selection.tools());
        assert_eq!(tools("quick").unwrap(), [].into());
        assert_eq!(tools("programs").unwrap(), [Python, Rails, Haproxy].into());
        assert!(tools("nothing").unwrap_err().to_string().starts_with("unknown suite nothing"));
    }
}
