//! Checks that the examples in the README and in `docs/start/getting-started.md` print exactly what the pages show.
//!
//! A fenced block after a line `<!-- tour -->` is a terminal session: a line that starts with `$ ` is a command, and
//! the lines up to the next command are its output. The test uses free ports and translates them back in the output.
//! The commands run in one directory with the program under test first in the path. Each page starts `kvorum dev` there.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::cluster::dev::Playground;
use kvorum_testkit::os::binary;
use kvorum_testkit::os::ports::PortBlock;

const GETTING_STARTED: &str = "docs/start/getting-started.md";
const DEFAULT_BASE: u16 = 7100;
const DEFAULT_PROXY_PORT: &str = "6379";
const SERVERS: u16 = 3;

struct Step {
    line: usize,
    command: String,
    output: String,
}

fn steps(page: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    let (mut marked, mut inside) = (false, false);
    for (number, line) in page.lines().enumerate() {
        if line.trim() == "<!-- tour -->" {
            marked = true;
        } else if line.starts_with("```") {
            inside = marked && !inside;
            marked = false;
        } else if !line.trim().is_empty() && !inside {
            marked = false;
        } else if inside {
            match (line.strip_prefix("$ "), steps.last_mut()) {
                (Some(command), _) => {
                    steps.push(Step { line: number + 1, command: command.to_owned(), output: String::new() })
                }
                (None, Some(step)) => {
                    step.output.push_str(line);
                    step.output.push('\n');
                }
                (None, None) => panic!("line {}: output before any command", number + 1),
            }
        }
    }
    steps
}

/// Translates the playground's port numbers in a text from one base to another.
fn moved(text: &str, from: u16, to: u16) -> String {
    let mut moved = String::new();
    let mut rest = text;
    while let Some(at) = rest.find(|c: char| c.is_ascii_digit()) {
        moved.push_str(&rest[..at]);
        rest = &rest[at..];
        let end = rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len());
        let number = &rest[..end];
        match number.parse::<u16>() {
            Ok(port) if (from..from + 100 * SERVERS).contains(&port) && number.len() >= 4 => {
                moved.push_str(&(port - from + to).to_string());
            }
            _ => moved.push_str(number),
        }
        rest = &rest[end..];
    }
    moved + rest
}

fn run(command: &str, dir: &Path) -> Result<String> {
    let program = binary::kvorum().parent().context("the program lies in a folder")?;
    // Uses the Python that has redis-py.
    let python = binary::python()?.with_file_name("");
    let path =
        format!("{}:{}:{}", program.display(), python.display(), std::env::var("PATH").unwrap_or_default());
    // With a colour terminal, redis-cli colours its reports even when it writes to a pipe.
    let mut bash = Command::new("bash");
    let output =
        bash.args(["-c", command]).current_dir(dir).env("PATH", path).env("TERM", "dumb").output()?;
    Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

#[test]
fn the_tour_prints_what_the_page_shows() -> Result<()> {
    follow(GETTING_STARTED, tempfile::tempdir()?.path(), &PortBlock::take()?)
}

#[test]
fn the_readme_and_then_the_tour_print_what_they_show() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let ports = PortBlock::take()?;
    follow("README.md", dir.path(), &ports)?;
    follow(GETTING_STARTED, dir.path(), &ports)
}

fn follow(path: &'static str, dir: &Path, ports: &PortBlock) -> Result<()> {
    let page = std::fs::read_to_string(binary::workspace().join(path)).context(path)?;
    let steps = steps(&page);
    ensure!(steps.len() >= 3, "{path} has a tour of {} commands only", steps.len());
    let base = ports.base();
    let sentinel = ports.sentinel();
    let proxy = (base + 100 * SERVERS).to_string();
    let flags =
        ["--base-port", &base.to_string(), "--proxy-port", &proxy, "--sentinel-port", &sentinel.to_string()];
    let playground = Playground::start(dir, &flags)?;
    for step in &steps {
        // A later `-p` overrides this one.
        let command = moved(&step.command, DEFAULT_BASE, base).replace(DEFAULT_PROXY_PORT, &proxy);
        let said = run(&command.replace("redis-cli ", &format!("redis-cli -p {proxy} ")), dir)?;
        let said = moved(&said, base, DEFAULT_BASE);
        assert_eq!(said.trim_end(), step.output.trim_end(), "{path} line {}: $ {}", step.line, step.command);
    }
    assert_eq!(playground.interrupt()?.0.code(), Some(0));
    Ok(())
}

#[test]
fn blocks_without_the_mark_are_not_part_of_the_tour() {
    let page = "```sh\n$ not this\n```\n<!-- tour -->\n```console\n$ echo 1\n1\n$ echo 7101 71010\n7101 71010\n```\n\
                <!-- tour -->\ntext\n```\n$ nor this\n```\n";
    let found = steps(page);
    let found: Vec<_> = found.iter().map(|s| (s.line, s.command.as_str(), s.output.as_str())).collect();
    assert_eq!(found, [(6, "echo 1", "1\n"), (8, "echo 7101 71010", "7101 71010\n")]);
    assert_eq!(moved("a7101: 71010 -> 127.0.0.1:7399", 7100, 20_000), "a20001: 71010 -> 127.0.0.1:20299");
}
