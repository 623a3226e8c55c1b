//! The shared parts of all measurements: the measured systems and the requests to them ([`workload`]), medians, tables and plots.
//!
//! The compared systems run in turns, round by round, on the same machine, so that a disturbance affects all of them. Servers,
//! replicas and the load generator share the machine. Absolute figures depend on the machine; ratios are more general.

pub(crate) mod comparison;
pub(crate) mod figures;
pub(crate) mod job;
pub(crate) mod plot;
pub(crate) mod program;
pub(crate) mod redis_benchmark;
pub(crate) mod report;
pub(crate) mod workload;

use std::path::PathBuf;
use std::time::{Duration, Instant};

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
        kvorum_xtask::prepare::require(&[kvorum_xtask::tools::Tool::Redis])?;
        Ok((self.program.get()?, Conditions::now()?))
    }
}

/// The `--seconds` option. Its default is long enough to include periodic work, such as snapshots.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct RoundLength {
    /// Minimum duration of each measurement, in seconds
    #[arg(long, default_value_t = 5.0, value_parser = parse_seconds)]
    pub(crate) seconds: f64,
}

impl RoundLength {
    pub(crate) fn duration(self) -> Duration {
        Duration::from_secs_f64(self.seconds)
    }

    /// Repeats an operation for one round, and returns the milliseconds of each repetition.
    pub(crate) async fn sample_ms(self, mut operation: impl AsyncFnMut() -> Result<()>) -> Result<Vec<f64>> {
        let end = Instant::now() + self.duration();
        let mut samples = Vec::new();
        while samples.is_empty() || Instant::now() < end {
            let began = Instant::now();
            operation().await?;
            samples.push(began.elapsed().as_secs_f64() * 1e3);
        }
        Ok(samples)
    }
}

fn parse_seconds(text: &str) -> Result<f64> {
    let seconds = text.parse()?;
    check_seconds(seconds)?;
    Ok(seconds)
}

/// Checks the length of one measurement: long enough for a meaningful result, and not too long.
pub(crate) fn check_seconds(seconds: f64) -> Result<()> {
    ensure!((0.5..=60.0).contains(&seconds), "--seconds must be in 0.5..=60");
    Ok(())
}
