//! `upgrade`: workloads on a cluster of the previous release, while it is upgraded to this version.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::release;
use kvorum_xtask::e2e_build::E2eBuild;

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
        let earlier = release::program(commit)?;
        let target = if args.leader_ports { "--target=leader-ports" } else { "--target=kvorum" };
        upgrade_from(&earlier, &[target], args).with_context(|| format!("upgrading from {commit}"))?;
        let mode = if args.leader_ports { "--mode=standalone" } else { "--mode=cluster" };
        upgrade_from(&earlier, &["--via=proxy", mode], args)
            .with_context(|| format!("upgrading from {commit}, through proxies of both versions"))?;
    }
    Ok(())
}

fn upgrade_from(earlier: &Path, target: &[&str], args: &Args) -> Result<()> {
    let mut test = Command::new(E2eBuild::run()?.jepsen);
    test.args(["test", "--workload", &args.workload]).args(target);
    test.args(["--minutes", &args.minutes.to_string(), "--upgrade-from"]).arg(earlier);
    test.args(args.faults.iter().flat_map(|faults| ["--faults", faults]));
    ensure!(
        test.status().context("starting kvorum-jepsen")?.success(),
        "a promise was broken, or there is no verdict"
    );
    Ok(())
}
