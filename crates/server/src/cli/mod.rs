//! The command line: `kvorum dev`, `kvorum server`, `kvorum cluster`, `kvorum clients`, `kvorum top`,
//! `kvorum healthcheck`, `kvorum migrate`.
//!
//! Each command is a module with its arguments and a function `run`. Commands write their results to standard output. An
//! error is one line on standard error that starts with `kvorum: `. The exit code is 0 when the command succeeded, 1 when it
//! failed, and 2 when its arguments are wrong.

mod clients;
mod cluster;
mod dev;
mod healthcheck;
mod migrate;
mod resp;
mod server;
mod top;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Kvorum: a clustered, replicated, Redis-compatible key-value store. An acknowledged write is never lost.
#[derive(Debug, Parser)]
#[command(name = "kvorum", version = kvorum::VERSION, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a whole cluster on this machine, to develop with it or to try it out
    Dev(dev::Args),
    /// Run one server
    Server(Box<server::Args>),
    /// Create a cluster of running servers, show its state, or change it
    #[command(subcommand)]
    Cluster(cluster::Command),
    /// Show the clients of a cluster, and find those that seem to leak connections
    Clients(clients::Args),
    /// Show what the web console shows, in the terminal: problems, leaders, figures and events
    Top(top::Args),
    /// Check whether the server on this machine works; for container engines and init systems
    Healthcheck(healthcheck::Args),
    /// Convert the data directories of a stopped cluster of the release ae6f4dd for this version
    Migrate(migrate::Args),
}

/// Runs the command in the process's arguments.
pub(crate) fn run() -> ExitCode {
    let done = match Cli::parse().command {
        Command::Dev(args) => dev::run(args),
        Command::Server(args) => server::run(*args),
        Command::Cluster(command) => cluster::run(command),
        Command::Clients(args) => clients::run(&args),
        Command::Top(args) => top::run(&args),
        Command::Healthcheck(args) => healthcheck::run(&args),
        Command::Migrate(args) => migrate::run(&args),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("kvorum: {}", with_causes(&error));
            ExitCode::FAILURE
        }
    }
}

/// The text of an error and of its causes. Many errors already quote their cause; it is not repeated.
fn with_causes(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_cause_is_told_twice() {
        let error =
            anyhow::anyhow!("the disk is full").context("/data: the disk is full").context("cannot start");
        assert_eq!(with_causes(&error), "cannot start: /data: the disk is full");
    }
}
