//! `bench commands`: the cost of commands on one server without durability, compared with one redis-server without persistence.
//!
//! | part | content |
//! |---|---|
//! | [`kinds`] | the tests of redis-benchmark, and a command of each other kind |
//! | [`sizes`] | commands on one element, in collections of a hundred to a million |
//! | [`long`] | commands on a million elements, and how long they delay other clients |
//!
//! Each round has new servers. Both get the same requests, so their data stay alike. Requests are written as [`Template::parse`] reads them.

mod kinds;
mod long;
mod sizes;

use std::path::Path;

use anyhow::Result;
use kvorum_testkit::loadgen::Pace;
use kvorum_testkit::loadgen::template::Template;

use crate::harness::Run;
use crate::harness::figures::Spread;
use crate::harness::plot::Bars;
use crate::harness::report::{Conditions, Report, Table};
use crate::harness::workload::{CONNECTIONS, Load, Pair};

/// Number of commands that a connection sends at once.
const DEPTH: usize = 16;

/// Number of commands that a server gets before it is the other one's turn. Turns are short, because the speed of a shared machine changes
/// within a second.
const TURN_COMMANDS: usize = 100 * CONNECTIONS * DEPTH;

/// Arguments of `cargo xtask bench commands`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The parts to measure
    #[arg(long, value_delimiter = ',', default_value = "kinds,sizes,long")]
    parts: Vec<Part>,
    /// Measure only these commands: words as in `LPUSH,ZADD`
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    #[command(flatten)]
    run: Run,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Part {
    /// The tests of redis-benchmark, and a command of each other kind
    Kinds,
    /// Commands on one element, in collections of a hundred to a million
    Sizes,
    /// Commands on a million elements, and how long they delay other clients
    Long,
}

impl Args {
    fn wants(&self, line: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|name| line.split(' ').next() == Some(name))
    }
}

/// The result of a part.
struct Findings {
    legend: String,
    table: Table,
    /// For each command, Redis's time over Kvorum's.
    ratios: Vec<(String, f64)>,
    notes: Vec<String>,
}

/// Runs the measurements and prints the result.
pub(crate) async fn run(args: &Args) -> Result<()> {
    args.run.check()?;
    let (program, conditions) = args.run.begin()?;
    for part in &args.parts {
        run_part(*part, args, &program, conditions.clone()).await?;
    }
    Ok(())
}

async fn run_part(part: Part, args: &Args, program: &Path, conditions: Conditions) -> Result<()> {
    let (name, title, Findings { legend, table, ratios, notes }) = match part {
        Part::Kinds => ("commands", "One command of each kind", kinds::measure(args, program).await?),
        Part::Sizes => {
            ("sizes", "Commands on one element of a million", sizes::measure(args, program).await?)
        }
        Part::Long => ("long", "Commands on a million elements", long::measure(args, program).await?),
    };
    if ratios.is_empty() {
        return Ok(());
    }
    let plot = Bars {
        title: format!("{title}, one server without durability"),
        axis: "Redis's time over Kvorum's",
        series: vec!["Kvorum".to_owned()],
        groups: ratios.into_iter().map(|(name, ratio)| (name, vec![Spread::of(&[ratio])])).collect(),
        mark: Some(1.0),
    };
    Report { name, run: &args.run, conditions, legend, table, notes, plot: plot.draw()? }.publish()
}

/// Gives each server one turn with keys below `keys`. Returns their processor time for a request, in microseconds.
async fn turn(pair: &Pair, template: &Template, keys: u32) -> Result<[f64; 2]> {
    let commands = template.commands();
    let pace = Pace::Counted(TURN_COMMANDS / CONNECTIONS / commands);
    let load = Load { keys, ..Load::new(DEPTH / commands, pace) };
    let mut times = [0.0; 2];
    for (time, subject) in times.iter_mut().zip(&pair.subjects) {
        *time = subject.measure_at_once(template, "", load.clone()).await?.server_us * commands as f64;
    }
    Ok(times)
}

/// The line as people read it.
fn shown(line: &str) -> String {
    let word = |word: &str| match word.split_at_checked(1) {
        Some(("@" | "=", prefix)) => format!("{prefix}N"),
        Some(("%", "")) => "N".to_owned(),
        Some(("#", _)) => "xxx".to_owned(),
        _ => word.to_owned(),
    };
    line.split(' ').map(word).collect::<Vec<_>>().join(" ").replace(" ;", ",")
}

/// A sentence about the commands that miss a target.
fn verdict(missed: &str, commands: &[String]) -> String {
    format!("{missed}: {}.", if commands.is_empty() { "none".to_owned() } else { commands.join("; ") })
}
