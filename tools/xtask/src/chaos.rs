//! `chaos`: the entry point of the chaos tests. It starts `kvorum-jepsen`, which `jepsen/README.md` describes.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::cargo::{self, Passed};
use crate::prepare;
use crate::tools::Tool;

const NOTES: &str = "\
Without a command, this runs `test` on containers with these options, and needs root.
The exit code is 0 for HELD, 1 for BROKEN, and 2 for NO VERDICT.";

/// Arguments of `cargo xtask chaos`.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, after_help = NOTES)]
pub struct Args {
    #[command(subcommand)]
    command: Option<JepsenCommand>,
    /// Number of servers: 3 or 5
    #[arg(long, default_value_t = 3)]
    servers: u16,
    /// Workloads, as `list` shows them, or `all`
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
    /// Test this static binary instead of building one
    #[arg(long, value_name = "FILE")]
    bin: Option<PathBuf>,
}

#[derive(Debug, clap::Subcommand)]
enum JepsenCommand {
    /// Runs a workload under random faults, on local processes or another --target
    Test(Passed),
    /// Injects one specific fault, and checks one guarantee
    Scenario(Passed),
    /// Fails leaders under clients that never retry
    ExactlyOnce(Passed),
    /// Sends random operator commands while servers are dead, slow or wiped
    Lifecycle(Passed),
    /// Lists the workloads, faults and scenarios
    List(Passed),
}

/// Replaces this process with `kvorum-jepsen`, so that the exit code is that of its verdict.
///
/// # Errors
/// When a tool is missing, or cargo does not start.
pub fn run(args: &Args) -> Result<()> {
    let mut jepsen = cargo::command(&["run", "--package", "kvorum-jepsen", "--"]);
    // Paths among the arguments are relative to the caller's directory.
    jepsen.current_dir(std::env::current_dir()?);
    if args.command.is_some() {
        jepsen.args(std::env::args_os().skip_while(|argument| argument != "chaos").skip(1));
    } else {
        prepare::require(&[Tool::Root, Tool::Docker, Tool::Firewall])?;
        jepsen.args(["test", "--target", "containers"]);
        jepsen.args(["--servers", &args.servers.to_string(), "--minutes", &args.minutes.to_string()]);
        jepsen.args(["--workload", &args.workload, "--faults", &args.faults]);
        if let Some(seed) = args.seed {
            jepsen.args(["--seed", &seed.to_string()]);
        }
        if let Some(binary) = &args.bin {
            jepsen.arg("--bin").arg(binary);
        }
    }
    Err(jepsen.exec()).context("starting cargo")
}
