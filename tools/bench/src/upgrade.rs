//! `upgrade`: workloads on a cluster of each earlier release, while it is upgraded to this version.

use anyhow::{Context, Result, ensure};

use crate::release;
use kvorum_xtask::cargo;

/// Arguments of `cargo xtask upgrade`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The commits to upgrade from, one after the other
    #[arg(long, value_delimiter = ',', default_values = release::UPGRADABLE)]
    from: Vec<String>,
    /// Kinds of load, as `cargo run -p kvorum-jepsen -- list` shows them, or `all`
    #[arg(long, default_value = "register,set,append,bank,queue,lock,functions,expiry")]
    workload: String,
    /// Kinds of faults between the steps; they need `--minutes 2` or more
    #[arg(long)]
    faults: Option<String>,
    /// Run in standalone mode, with clients on the leader ports
    #[arg(long)]
    leader_ports: bool,
    /// Duration of each load, in minutes, without the time of the steps
    #[arg(long, default_value_t = 0.3)]
    minutes: f64,
}

/// Builds each release, and runs the workloads during an upgrade from it.
pub(crate) fn run(args: &Args) -> Result<()> {
    for commit in &args.from {
        upgrade_from(commit, args).with_context(|| format!("upgrading from {commit}"))?;
    }
    Ok(())
}

fn upgrade_from(commit: &str, args: &Args) -> Result<()> {
    let earlier = release::program(commit)?;
    let mut test =
        cargo::command(&["run", "-p", "kvorum-jepsen", "--", "test", "--workload", &args.workload]);
    test.args(["--minutes", &args.minutes.to_string(), "--upgrade-from"]).arg(earlier);
    test.args(args.faults.iter().flat_map(|faults| ["--faults", faults]));
    test.args(args.leader_ports.then_some("--target=leader-ports"));
    ensure!(
        test.status().context("starting cargo")?.success(),
        "a promise was broken, or there is no verdict"
    );
    Ok(())
}
