//! `soak all`: everything that is random, for hours. Each kind of test gets the same share of the time.
//!
//! A run is a command that a person could type. So the command of a failed run repeats it. `target/soak/journal` has a line for each finished
//! run; an interrupted soak continues there. `target/soak/summary.md` is rewritten after each run.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::Path;
use std::process::Command;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::os::binary::{target_dir, workspace};
use serde_json::{Value, json};

use kvorum_xtask::report::{Excerpt, watch};

/// Arguments of `cargo xtask soak all`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Duration, in hours, without builds, and with the time of interrupted runs of the same soak
    #[arg(long, default_value_t = 8.0)]
    hours: f64,
    /// Begin a new soak instead of continuing the last one
    #[arg(long)]
    fresh: bool,
}

/// A kind of test.
struct Kind {
    name: &'static str,
    /// The content of one run.
    about: &'static str,
    /// A short run, which builds the programs. It does not count.
    first: &'static str,
    command: fn(u64) -> String,
}

/// Distance between the seeds of two runs: no run uses so many.
const SEEDS: u64 = 1000;

const KINDS: [Kind; 7] = [
    Kind {
        name: "crate tests",
        about: "the quick tests and those against a real Redis, with a fresh seed",
        first: "cargo test --workspace --no-run",
        command: |seed| format!("cargo xtask soak suites --seed {seed} quick peers"),
    },
    Kind {
        name: "simulation",
        about: "100 simulated clusters with faults",
        first: "cargo xtask sim check --first 1 --seeds 1",
        command: |seed| format!("cargo xtask sim check --first {seed} --seeds 100 --jobs 1"),
    },
    Kind {
        name: "jepsen",
        about: "a minute of a workload with three kinds of faults, on real servers",
        first: "cargo run -p kvorum-jepsen -- test --workload set --faults kill --minutes 0.1",
        command: |seed| {
            format!("cargo run -p kvorum-jepsen -- test --workload any --faults any --seed {seed}")
        },
    },
    Kind {
        name: "scenarios",
        about: "every scenario of a known fault, on real servers",
        first: "cargo run -p kvorum-jepsen -- scenario info",
        command: |_| "cargo run -p kvorum-jepsen -- scenario --all".to_owned(),
    },
    Kind {
        name: "crash points",
        about: "25 crashes of all servers at random moments of their writes",
        first: "cargo xtask test leader_kill",
        command: |seed| format!("cargo xtask soak suites --seed {seed} crash_loop"),
    },
    Kind {
        name: "commands",
        about: "200,000 random commands, compared with a real Redis",
        first: "cargo xtask fuzz differential --profile e2e --commands 1000 --conversations 1",
        command: |seed| {
            format!(
                "cargo xtask fuzz differential --profile e2e --commands 200000 --conversations 200 --seed {seed}"
            )
        },
    },
    Kind {
        name: "bytes",
        about: "three minutes of random bytes for the request decoder and the sessions",
        first: "cargo xtask fuzz bytes --minutes 1",
        command: |_| "cargo xtask fuzz bytes --minutes 3".to_owned(),
    },
];

/// Runs tests until the time is over, and fails when one has failed.
pub(crate) fn run(args: &Args) -> Result<()> {
    ensure!((0.01..=1000.0).contains(&args.hours), "--hours must be in 0.01..=1000");
    let folder = target_dir().join("soak");
    fs::create_dir_all(&folder)?;
    let (journal, summary) = (folder.join("journal"), folder.join("summary.md"));
    if args.fresh && journal.exists() {
        fs::remove_file(&journal)?;
    }
    let mut runs = read(&journal)?;
    let mut seed = match runs.last() {
        Some(last) => last["seed"].as_u64().context("a run has a seed")? + SEEDS,
        None => SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() * SEEDS,
    };
    let mut built = BTreeSet::new();
    while runs.iter().map(seconds).sum::<f64>() < args.hours * 3600.0 {
        let spent =
            |kind: &&Kind| runs.iter().filter(|run| run["kind"] == kind.name).map(seconds).sum::<f64>();
        let kind = KINDS.iter().min_by(|a, b| spent(a).total_cmp(&spent(b))).context("there are kinds")?;
        let mut printed = Excerpt::default();
        if built.insert(kind.name) {
            run_command(kind.first, &mut Excerpt::default())
                .with_context(|| format!("`{}` failed", kind.first))?;
        }
        let command = (kind.command)(seed);
        let began = Instant::now();
        let ended = run_command(&command, &mut printed);
        let failure =
            ended.err().map(|why| format!("{why:#}\n{}", printed.lines().collect::<Vec<_>>().join("\n")));
        let run = json!({
            "kind": kind.name, "seed": seed, "seconds": began.elapsed().as_secs_f64(), "command": command, "failure": failure,
        });
        writeln!(OpenOptions::new().create(true).append(true).open(&journal)?, "{run}")?;
        runs.push(run);
        fs::write(&summary, page(&runs))?;
        seed += SEEDS;
    }
    println!("\n{}", page(&runs));
    let failures = runs.iter().filter(|run| !run["failure"].is_null()).count();
    ensure!(failures == 0, "{failures} runs failed: {}", summary.display());
    println!("This soak is complete; --fresh begins another one.");
    Ok(())
}

fn run_command(command: &str, printed: &mut Excerpt) -> Result<()> {
    println!("\n=== {command}");
    let mut words = command.split(' ');
    let mut process = Command::new(words.next().context("a command has words")?);
    process.args(words).current_dir(workspace());
    watch(process, printed, &|_| ()).1
}

/// The finished runs. A last line that was cut off is not one.
fn read(journal: &Path) -> Result<Vec<Value>> {
    if !journal.exists() {
        return Ok(Vec::new());
    }
    let text = fs::read_to_string(journal).with_context(|| format!("{}", journal.display()))?;
    Ok(text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect())
}

fn seconds(run: &Value) -> f64 {
    run["seconds"].as_f64().unwrap_or(0.0)
}

/// The summary: the numbers of each kind, then each failure with the command that repeats it.
fn page(runs: &[Value]) -> String {
    let mut text = "| test | runs | minutes | failed | one run is |\n|---|---|---|---|---|\n".to_owned();
    for Kind { name, about, .. } in &KINDS {
        let own: Vec<&Value> = runs.iter().filter(|run| run["kind"] == *name).collect();
        let minutes = (own.iter().map(|run| seconds(run)).sum::<f64>() / 60.0).round() as u64;
        let failed = own.iter().filter(|run| !run["failure"].is_null()).count();
        let _ = writeln!(text, "| {name} | {} | {minutes} | {failed} | {about} |", own.len());
    }
    let mut shown: BTreeMap<&str, usize> = BTreeMap::new();
    for run in runs {
        let (Some(failure), Some(command)) = (run["failure"].as_str(), run["command"].as_str()) else {
            continue;
        };
        let lines: Vec<&str> = failure.lines().collect();
        let count = shown.entry(run["kind"].as_str().unwrap_or_default()).or_default();
        *count += 1;
        // The commands of all failures, and the output of the first ones.
        let _ = writeln!(text, "\n    {command}\n");
        if *count <= FULLY_SHOWN {
            let end = lines.len().saturating_sub(LINES).max(1);
            for line in lines.iter().take(1).chain(lines.get(end..).unwrap_or_default()) {
                let _ = writeln!(text, "> {line}");
            }
        }
    }
    text
}

/// Number of failures of each kind whose output the summary shows, and the number of lines of each.
const FULLY_SHOWN: usize = 2;
const LINES: usize = 12;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_has_a_command_for_each_failure() {
        let run = |kind: &str, failure: Option<&str>| json!({"kind": kind, "seed": 7, "seconds": 90.0, "command": "cargo it", "failure": failure});
        let text = page(&[run("jepsen", None), run("jepsen", Some("exit status: 1\nBROKEN"))]);
        assert!(text.contains("| jepsen | 2 | 3 | 1 |") && text.contains("| bytes | 0 | 0 | 0 |"), "{text}");
        assert!(text.ends_with("\n    cargo it\n\n> exit status: 1\n> BROKEN\n"), "{text}");
    }

    #[test]
    fn a_journal_that_was_cut_off_can_be_read() {
        let dir = tempfile::tempdir().unwrap();
        let journal = dir.path().join("journal");
        assert!(read(&journal).unwrap().is_empty());
        fs::write(&journal, "{\"seconds\":5.0}\n{\"seco").unwrap();
        assert_eq!(read(&journal).unwrap().iter().map(seconds).sum::<f64>(), 5.0);
    }
}
