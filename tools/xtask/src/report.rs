//! Runs commands with a time limit, and reports their CPU time, their tests and their failures.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Write, pipe};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal};

use crate::{cargo, cpu};

/// Time limit of a command.
const STEP_LIMIT: Duration = Duration::from_secs(40 * 60);
/// The same for a command at idle priority, which may stand still for as long as all other steps take.
const IDLE_LIMIT: Duration = Duration::from_secs(60 * 60);
/// Commands that run another one at the lowest priority. `SCHED_IDLE` yields at once, but only Linux has it.
const CHRT: [&str; 3] = ["chrt", "--idle", "0"];
const NICE: [&str; 3] = ["nice", "-n", "19"];

/// The number of steps in the ranking at the end.
const RANKED_STEPS: usize = 10;

/// The same command, using only the CPU time that other processes leave.
pub(crate) fn at_idle(command: &Command) -> Command {
    let [scheduler, priority @ ..] =
        if cargo::output(Command::new(CHRT[0]).arg("--version")).is_ok() { CHRT } else { NICE };
    let mut idle = cargo::in_workspace(scheduler.as_ref());
    idle.args(priority).arg(command.get_program()).args(command.get_args());
    idle.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    idle
}

/// The name of a step, and the CPU seconds that it may take from scratch on a 2 GHz core without a warning.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget(pub(crate) &'static str, pub(crate) u64);

/// The results of the steps so far.
pub(crate) struct Report {
    began: Instant,
    steps: Mutex<Vec<Step>>,
    /// Whether a suite that cannot run is a failure.
    requires_all: bool,
    /// The suites and tests that cannot run, each with the reason.
    not_run: Mutex<Vec<String>>,
}

#[derive(Default)]
struct Step {
    name: &'static str,
    took: Duration,
    cpu_s: u64,
    budget_s: u64,
    tests: Tests,
    printed: Excerpt,
    failure: Option<String>,
}

/// The sums of the last lines of `cargo test`.
#[derive(Clone, Copy, Default)]
pub struct Tests {
    passed: u64,
    failed: u64,
    ignored: u64,
}

impl Report {
    pub(crate) fn new(requires_all: bool) -> Report {
        Report { began: Instant::now(), steps: Mutex::default(), requires_all, not_run: Mutex::default() }
    }

    /// Names a suite or test that cannot run on this machine, now and again at the end.
    pub(crate) fn cannot_run(&self, name: &'static str, why: String) {
        if self.requires_all {
            return self.add(Step { name, failure: Some(why), ..Step::default() });
        }
        let line = format!("NOT RUN: {name} {why}");
        println!("{line}");
        self.not_run.lock().expect("no step panics").push(line);
    }

    /// Runs a command that has no tests.
    pub(crate) fn run(&self, budget: Budget, command: Command) {
        self.measure(budget, |step| watch(command, &mut step.printed, &|_| ()).1);
    }

    /// Runs a command, which fails if it runs no test. `on_line` sees its output.
    pub(crate) fn test(&self, budget: Budget, command: Result<Command>, on_line: &dyn Fn(&str)) {
        self.measure(budget, |step| {
            let (tests, ended) = watch(command?, &mut step.printed, on_line);
            step.tests = tests;
            ended?;
            ensure!(tests.passed > 0, "ran no test");
            ensure!(tests.ignored == 0, "ignored a test");
            Ok(())
        });
    }

    /// Runs work of this thread. Returns its result, unless it has failed.
    pub(crate) fn perform<T>(&self, budget: Budget, work: impl FnOnce() -> Result<T>) -> Option<T> {
        self.measure(budget, |_| work())
    }

    fn measure<T>(
        &self,
        Budget(name, budget_s): Budget,
        work: impl FnOnce(&mut Step) -> Result<T>,
    ) -> Option<T> {
        println!("\n=== {name}");
        let mut step = Step { name, budget_s, ..Step::default() };
        let began = Instant::now();
        let cpu_before = cpu::of_children();
        let result = work(&mut step);
        step.took = began.elapsed();
        step.cpu_s = (cpu::of_children() - cpu_before).as_secs_f64().round() as u64;
        step.failure = result.as_ref().err().map(|error| format!("{error:#}"));
        self.add(step);
        result.ok()
    }

    fn add(&self, step: Step) {
        let cost = format!("{}, {} CPU s", minutes(step.took), step.cpu_s);
        match &step.failure {
            None => println!("=== {}: ok, {cost}", step.name),
            Some(why) => println!("=== {}: FAILED, {cost}: {why}", step.name),
        }
        self.steps.lock().expect("no step panics").push(step);
    }

    pub(crate) fn close(self) -> Result<()> {
        let steps = self.steps.into_inner().expect("no step panics");
        for step in steps.iter().filter(|step| step.failure.is_some() && !step.printed.last.is_empty()) {
            println!("\n=== of {}, which failed:", step.name);
            for line in step.printed.lines() {
                println!("{line}");
            }
        }
        println!("\n{:<20} {:>9}  {:>7}  {:>7}  result", "step", "minutes", "CPU s", "tests");
        let mut sum = Tests::default();
        for step in &steps {
            let result = step.failure.as_deref().map_or("ok".to_owned(), |why| format!("FAILED: {why}"));
            let minutes = step.took.as_secs_f64() / 60.0;
            println!(
                "{:<20} {minutes:>9.1}  {:>7}  {:>7}  {result}",
                step.name, step.cpu_s, step.tests.passed
            );
            sum.passed += step.tests.passed;
            sum.failed += step.tests.failed;
        }
        let cpu_s: u64 = steps.iter().map(|step| step.cpu_s).sum();
        println!("{:<20} {:>9.1}  {cpu_s:>7}", "all", self.began.elapsed().as_secs_f64() / 60.0);
        println!("\n{}", costs(&steps).join("\n"));
        for line in self.not_run.into_inner().expect("no step panics") {
            println!("{line}");
        }
        println!("\n{} passed, {} failed", sum.passed, sum.failed);
        let failed: Vec<&str> = steps.iter().filter(|l| l.failure.is_some()).map(|l| l.name).collect();
        ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
        Ok(())
    }
}

/// The most expensive steps, and a warning for each step above its budget. Machines differ, so that is no failure.
fn costs(steps: &[Step]) -> Vec<String> {
    let mut ranked = Vec::from_iter(steps);
    ranked.sort_by_key(|step| std::cmp::Reverse(step.cpu_s));
    let mut lines = vec![format!("{:<20} {:>9}  {:>7}", "most expensive", "CPU s", "budget")];
    for Step { name, cpu_s, budget_s, .. } in ranked.iter().take(RANKED_STEPS) {
        lines.push(format!("{name:<20} {cpu_s:>9}  {budget_s:>7}"));
    }
    for Step { name, cpu_s, budget_s, .. } in ranked.iter().filter(|step| step.cpu_s > step.budget_s) {
        lines.push(format!("warning: {name} took {cpu_s} CPU s, above its budget of {budget_s}"));
    }
    lines
}

fn minutes(took: Duration) -> String {
    format!("{:.1} min", took.as_secs_f64() / 60.0)
}

/// The part of a failed step's output that is shown again at the end: its panics and errors, and its last lines.
#[derive(Default)]
pub struct Excerpt {
    faults: Vec<String>,
    /// Number of further lines that belong to the last panic or error.
    more: usize,
    last: VecDeque<String>,
}

impl Excerpt {
    /// Number of lines shown of one panic or error, of all of them, and of the end of the output.
    const OF_ONE: usize = 12;
    const OF_ALL: usize = 120;
    const OF_THE_END: usize = 20;
    /// Number of characters shown of a line.
    const WIDTH: usize = 400;

    fn add(&mut self, line: &str) {
        let line: String = line.chars().take(Excerpt::WIDTH).collect();
        if line.contains(" panicked at ") || line.starts_with("error") {
            self.more = Excerpt::OF_ONE;
        }
        if self.more > 0 && self.faults.len() < Excerpt::OF_ALL {
            self.more -= 1;
            self.faults.push(line.clone());
        }
        if self.last.len() == Excerpt::OF_THE_END {
            self.last.pop_front();
        }
        self.last.push_back(line);
    }

    /// The lines to show.
    pub fn lines(&self) -> impl Iterator<Item = &str> {
        self.faults.iter().map(String::as_str).chain(["…"]).chain(self.last.iter().map(String::as_str))
    }
}

/// Runs a command and forwards its output. Keeps an excerpt in `printed`, and counts the tests that the output reports.
pub fn watch(mut command: Command, printed: &mut Excerpt, on_line: &dyn Fn(&str)) -> (Tests, Result<()>) {
    let mut tests = Tests::default();
    let is_idle = [CHRT, NICE].iter().any(|scheduler| command.get_program() == scheduler[0]);
    let limit = if is_idle { IDLE_LIMIT } else { STEP_LIMIT };
    let spawned = pipe().and_then(|(output, input)| {
        // Sends stdout and stderr into one pipe, because the text of a panic comes on stderr. The command gets its own
        // process group, so that a time-out can end it with all processes that it started.
        command.stdin(Stdio::null()).stdout(input.try_clone()?).stderr(input).process_group(0);
        Ok((output, command.spawn()?))
    });
    let started = spawned.with_context(|| format!("starting {command:?}"));
    // `command` holds the other end of the pipe, which must close when the child ends.
    drop(command);
    let (output, mut child) = match started {
        Ok(started) => started,
        Err(e) => return (tests, Err(e)),
    };
    let Some(group) = group_of(&child) else {
        return (tests, Err(anyhow::anyhow!("a child without a number")));
    };
    let (done, ended) = std::sync::mpsc::channel::<()>();
    let guard = std::thread::spawn(move || {
        let in_time = ended.recv_timeout(limit) != Err(std::sync::mpsc::RecvTimeoutError::Timeout);
        if !in_time {
            let _ = rustix::process::kill_process_group(group, Signal::KILL);
        }
        in_time
    });
    for line in BufReader::new(output).split(b'\n').map_while(Result::ok) {
        let line = String::from_utf8_lossy(&line);
        if let Some(counts) = line.strip_prefix("test result: ") {
            count(counts, &mut tests);
        }
        printed.add(&line);
        on_line(&line);
        println!("{line}");
        let _ = std::io::stdout().flush();
    }
    let status = cpu::wait(&mut child);
    drop(done);
    let in_time = guard.join().unwrap_or(false);
    let ended = match status {
        _ if !in_time => Err(anyhow::anyhow!("stopped after {}", minutes(limit))),
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(anyhow::anyhow!("{status}")),
        Err(e) => Err(e.into()),
    };
    (tests, ended)
}

fn group_of(child: &Child) -> Option<Pid> {
    Pid::from_raw(child.id().try_into().ok()?)
}

/// Adds the counts of `ok. 3 passed; 0 failed; 0 ignored; …`.
fn count(line: &str, tests: &mut Tests) {
    for part in line.split([';', '.']) {
        let mut words = part.split_whitespace();
        if let (Some(Ok(n)), Some(what)) = (words.next().map(str::parse::<u64>), words.next()) {
            match what {
                "passed" => tests.passed += n,
                "failed" => tests.failed += n,
                "ignored" => tests.ignored += n,
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closing_lines_are_counted() {
        let mut tests = Tests::default();
        count("ok. 3 passed; 0 failed; 1 ignored; 0 measured; 2 filtered out; finished in 0.01s", &mut tests);
        count(
            "FAILED. 4 passed; 2 failed; 0 ignored; 0 measured; 0 filtered out; finished in 1.00s",
            &mut tests,
        );
        assert_eq!((tests.passed, tests.failed, tests.ignored), (7, 2, 1));
    }

    #[test]
    fn ten_steps_are_ranked_and_any_step_above_its_budget_is_named() {
        let step = |name, cpu_s, budget_s| Step { name, cpu_s, budget_s, ..Step::default() };
        let mut steps = Vec::from_iter((10..20).map(|cpu_s| step("usual", cpu_s, 19)));
        steps.extend([step("small", 3, 2), step("large", 90, 100)]);
        let lines = costs(&steps);
        assert!(lines[1].starts_with("large"), "{lines:?}");
        assert_eq!(lines[11..], ["warning: small took 3 CPU s, above its budget of 2"]);
    }

    #[test]
    fn a_fault_in_the_middle_is_shown_again_with_the_end() {
        let mut printed = Excerpt::default();
        let lines = (0..1000).map(|n| match n {
            300 => "thread 'that' (7) panicked at src/this.rs:1:2:".to_owned(),
            301 => "it is so".to_owned(),
            n => format!("line {n}"),
        });
        lines.for_each(|line| printed.add(&line));
        let shown: Vec<&str> = printed.lines().collect();
        assert!(shown[0].contains("panicked at") && shown[1] == "it is so");
        assert_eq!(shown.len(), Excerpt::OF_ONE + 1 + Excerpt::OF_THE_END);
        assert_eq!(shown.last(), Some(&"line 999"));
    }
}
