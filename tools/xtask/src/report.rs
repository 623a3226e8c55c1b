//! Runs commands with a time limit, and reports their minutes, their tests and their failures.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Write, pipe};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal};

use crate::cargo;

/// Time limit of a command.
const STEP_LIMIT: Duration = Duration::from_secs(40 * 60);
/// The same for a command at idle priority, which may stand still for as long as all other steps take.
const IDLE_LIMIT: Duration = Duration::from_secs(60 * 60);
/// Commands that run another one at the lowest priority. `SCHED_IDLE` yields at once, but only Linux has it.
const CHRT: [&str; 3] = ["chrt", "--idle", "0"];
const NICE: [&str; 3] = ["nice", "-n", "19"];

/// A cargo command that uses only the CPU time that other processes leave.
pub(crate) fn at_idle(arguments: &[&str]) -> Command {
    let [scheduler, priority @ ..] =
        if cargo::output(Command::new(CHRT[0]).arg("--version")).is_ok() { CHRT } else { NICE };
    let mut command = cargo::in_workspace(scheduler.as_ref());
    command.args(priority).arg(cargo::program()).args(arguments);
    command
}

/// The results of the steps so far.
pub(crate) struct Report {
    began: Instant,
    steps: Mutex<Vec<Step>>,
    /// Whether a suite that cannot run is a failure.
    requires_all: bool,
    /// The suites and tests that cannot run, each with the reason.
    not_run: Mutex<Vec<String>>,
}

struct Step {
    name: String,
    took: Duration,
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
    pub(crate) fn cannot_run(&self, name: &str, why: String) {
        if self.requires_all {
            return self.add(name, Instant::now(), Err(why), Tests::default(), Excerpt::default());
        }
        let line = format!("NOT RUN: {name} {why}");
        println!("{line}");
        self.not_run.lock().expect("no step panics").push(line);
    }

    /// Runs a command. One that `has_tests` fails when it runs none.
    pub(crate) fn run(&self, name: &str, command: Command, has_tests: bool) {
        println!("\n=== {name}");
        let began = Instant::now();
        let mut printed = Excerpt::default();
        let (tests, ended) = watch(command, &mut printed);
        let ended = ended.map_err(|e| format!("{e:#}")).and_then(|()| match tests {
            Tests { passed: 0, .. } if has_tests => Err("ran no test".to_owned()),
            Tests { ignored: 1.., .. } => Err("ignored a test".to_owned()),
            _ => Ok(()),
        });
        self.add(name, began, ended, tests, printed);
    }

    /// Runs work of this process. Returns its result, unless it has failed.
    pub(crate) fn perform<T>(&self, name: &str, work: impl FnOnce() -> Result<T>) -> Option<T> {
        let (began, result) = (Instant::now(), work());
        let ended = result.as_ref().map(drop).map_err(|e| format!("{e:#}"));
        self.add(name, began, ended, Tests::default(), Excerpt::default());
        result.ok()
    }

    fn add(&self, name: &str, began: Instant, ended: Result<(), String>, tests: Tests, printed: Excerpt) {
        let took = began.elapsed();
        match &ended {
            Ok(()) => println!("=== {name}: ok, {}", minutes(took)),
            Err(why) => println!("=== {name}: FAILED, {}: {why}", minutes(took)),
        }
        let (name, failure) = (name.to_owned(), ended.err());
        self.steps.lock().expect("no step panics").push(Step { name, took, tests, printed, failure });
    }

    pub(crate) fn close(self) -> Result<()> {
        let steps = self.steps.into_inner().expect("no step panics");
        for step in steps.iter().filter(|step| step.failure.is_some() && !step.printed.last.is_empty()) {
            println!("\n=== of {}, which failed:", step.name);
            for line in step.printed.lines() {
                println!("{line}");
            }
        }
        println!("\n{:<18} {:>9}  {:>7}  result", "step", "minutes", "tests");
        let mut sum = Tests::default();
        for step in &steps {
            let result = step.failure.as_deref().map_or("ok".to_owned(), |why| format!("FAILED: {why}"));
            let minutes = step.took.as_secs_f64() / 60.0;
            println!("{:<18} {minutes:>9.1}  {:>7}  {result}", step.name, step.tests.passed);
            sum.passed += step.tests.passed;
            sum.failed += step.tests.failed;
        }
        println!("{:<18} {:>9.1}", "all", self.began.elapsed().as_secs_f64() / 60.0);
        for line in self.not_run.into_inner().expect("no step panics") {
            println!("{line}");
        }
        println!("\n{} passed, {} failed", sum.passed, sum.failed);
        let failed: Vec<&str> =
            steps.iter().filter(|l| l.failure.is_some()).map(|l| l.name.as_str()).collect();
        ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
        Ok(())
    }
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
pub fn watch(mut command: Command, printed: &mut Excerpt) -> (Tests, Result<()>) {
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
        println!("{line}");
        let _ = std::io::stdout().flush();
    }
    let status = child.wait();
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
