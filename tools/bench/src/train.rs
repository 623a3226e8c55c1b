//! `train`: runs the PGO workload for `cargo xtask pgo`, which reads the process IDs from standard output.

use std::path::PathBuf;

use anyhow::Result;
use kvorum_testkit::training;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The server binary
    binary: PathBuf,
    /// Percentage of the full number of requests
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..))]
    percent: u16,
}

pub(crate) async fn run(args: &Args) -> Result<()> {
    for pid in training::run(&args.binary, args.percent.into()).await? {
        println!("{pid}");
    }
    Ok(())
}
