//! Records the corpus of a level with a released program.

use clap::Parser;
use std::path::PathBuf;

/// Runs the workloads of the corpus on a program, and keeps the logs and snapshots that it writes
#[derive(Parser)]
struct Args {
    /// The released program
    program: PathBuf,
    /// The folder for the recordings
    folder: PathBuf,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let Args { program, folder } = Args::parse();
    kvorum_corpus::record::record(&program.canonicalize()?, &folder).await
}
