//! Records the corpus of a level with a released program.

use anyhow::Context;
use clap::{Parser, ValueEnum};
use kvorum_corpus::record::{Workload, record};
use std::path::PathBuf;

/// Runs the workloads of the corpus on a program, and keeps the logs and snapshots that it writes
#[derive(Parser)]
struct Args {
    /// The released program
    program: PathBuf,
    /// The folder for the recordings
    folder: PathBuf,
    /// The workloads to record; all by default
    workloads: Vec<Workload>,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let Args { program, folder, workloads } = Args::parse();
    let program = program.canonicalize()?;
    let workloads = if workloads.is_empty() { Workload::value_variants() } else { &workloads };
    std::fs::create_dir_all(&folder)?;
    for &workload in workloads {
        record(&program, workload, &folder).await.with_context(|| format!("recording {workload:?}"))?;
    }
    Ok(())
}
