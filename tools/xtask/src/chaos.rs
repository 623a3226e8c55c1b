//! `chaos`: random faults in a cluster of containers, started from the compose files in `deploy/docker` and `tests/chaos`.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::cargo::workspace;
use crate::prepare;
use crate::tools::Tool;

/// Arguments of `cargo xtask chaos`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Number of servers: 3 or 5
    #[arg(long, default_value_t = 3)]
    servers: u16,
    /// Kinds of load, as `cargo run -p kvorum-jepsen -- list` shows them, or `all`
    #[arg(long, default_value = "register,append")]
    workload: String,
    /// Kinds of faults
    #[arg(long, default_value = "kill,pause,partition,loss,restart,wipe,clock,reshard")]
    faults: String,
    /// Duration of the load, in minutes
    #[arg(long, default_value_t = 1.0)]
    minutes: f64,
    /// The seed of all random choices
    #[arg(long)]
    seed: Option<u64>,
    /// Test this static program instead of building one
    #[arg(long, value_name = "FILE")]
    bin: Option<PathBuf>,
}

/// Runs the test program on containers.
///
/// # Errors
/// Unless the verdict is `HELD`.
pub fn run(args: &Args) -> Result<()> {
    prepare::require(&[Tool::Root, Tool::Docker, Tool::Firewall])?;
    let mut test = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    test.args(["run", "-p", "kvorum-jepsen", "--", "test", "--target", "containers"])
        .current_dir(workspace());
    test.args(["--servers", &args.servers.to_string(), "--minutes", &args.minutes.to_string()]);
    test.args(["--workload", &args.workload, "--faults", &args.faults]);
    if let Some(seed) = args.seed {
        test.args(["--seed", &seed.to_string()]);
    }
    if let Some(program) = &args.bin {
        test.arg("--bin").arg(program.canonicalize().with_context(|| format!("{}", program.display()))?);
    }
    ensure!(
        test.status().context("starting cargo")?.success(),
        "a promise was broken, or there is no verdict"
    );
    Ok(())
}
