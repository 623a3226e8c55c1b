//! Measurements that compare Kvorum with a real Redis in the same run.
//!
//! | module | content |
//! |---|---|
//! | [`cluster`] | SET and GET on three servers with three shards |
//! | [`scaling`] | SET and GET for several numbers of connections and shards |
//! | [`server`] | the string tests of redis-benchmark on one server |
//! | [`latency`] | the latency of SETs at a fixed rate |
//! | [`commands`] | the processor time of commands, and the delays that long ones cause |
//! | [`sessions`] | the processor time of a page view with a session of ASP.NET |
//! | [`memory`], [`elements`] | bytes per key, and per element of a collection |
//! | [`snapshot`] | the latency of GET and SET while a snapshot is written |
//! | [`restart`] | the time of a start with a million keys |
//! | [`idle`] | the processor time of an idle cluster |
//! | [`waiting`] | clients that wait for a key or for a message |
//! | [`console`] | the cost of open pages of the web console |
//! | [`soak`] | full load for a long time |
//! | [`workload`] | the measured systems, and the requests to them |
//! | [`figures`], [`report`], [`plot`] | medians, the table with its conditions, the plot |
//!
//! The compared systems run in turns, round by round, on the same machine, so that a disturbance affects all of them. Servers,
//! replicas and the load generator share the machine. Absolute figures depend on the machine; ratios are more general.

pub(crate) mod figures;
pub(crate) mod plot;
pub(crate) mod program;
pub(crate) mod report;
pub(crate) mod workload;

use std::path::PathBuf;

use anyhow::{Result, ensure};

pub(crate) use figures::median;
use report::Conditions;

use crate::harness::program::Program;

/// Arguments that all comparisons have.
#[derive(Debug, clap::Args)]
pub(crate) struct Run {
    /// Number of rounds; the result is their median
    #[arg(long, default_value_t = 3)]
    pub(crate) rounds: u32,
    /// Append the table to docs/performance.md and put the plot beside it, in docs/plots
    #[arg(long)]
    append: bool,
    #[command(flatten)]
    program: Program,
}

impl Run {
    pub(crate) fn check(&self) -> Result<()> {
        ensure!(self.rounds >= 3, "--rounds must be at least 3, or the median means nothing");
        ensure!(self.rounds <= 100, "--rounds must be at most 100");
        Ok(())
    }

    /// Prepares the measurement: returns the program and the conditions that are known before it.
    pub(crate) fn begin(&self) -> Result<(PathBuf, Conditions)> {
        kvorum_xtask::prepare::prepare(&[])?;
        Ok((self.program.get()?, Conditions::now()?))
    }
}

/// Checks the length of one measurement: long enough for a meaningful result, and not too long.
pub(crate) fn check_seconds(seconds: f64) -> Result<()> {
    ensure!((0.5..=60.0).contains(&seconds), "--seconds must be in 0.5..=60");
    Ok(())
}
