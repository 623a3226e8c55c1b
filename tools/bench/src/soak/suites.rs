//! `soak suites`: the suites of `cargo xtask test`, with a fresh seed and their full repetitions.

use anyhow::{Context, Result, ensure};
use kvorum_testkit::random::Random;
use kvorum_xtask::cargo;

/// Arguments of `cargo xtask soak suites`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Run only these suites
    suites: Vec<String>,
    /// Repeat the run that had this seed
    #[arg(long)]
    seed: Option<u64>,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let seed = args.seed.unwrap_or_else(Random::new_seed).to_string();
    let repeat = format!("cargo xtask soak suites --seed {seed} {}", args.suites.join(" "));
    println!("{repeat}");
    let mut test = cargo::command(&["xtask", "test"]);
    test.args(&args.suites).env("KVORUM_SOAK", "1").env("KVORUM_SEED", &seed).env("PROPTEST_RNG_SEED", &seed);
    ensure!(test.status().context("starting cargo")?.success(), "the suites failed; repeat with: {repeat}");
    Ok(())
}
