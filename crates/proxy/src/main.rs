//! `kvorum-proxy`: the same as `kvorum proxy`, in a binary without a server, which also runs on Windows.

use clap::Parser;
use kvorum_global_allocator as _;
use kvorum_proxy::program::{self, Args};
use std::process::ExitCode;

/// Run a proxy next to an application, which hides Kvorum's shards and server failures from its clients
#[derive(Debug, Parser)]
#[command(name = "kvorum-proxy", version)]
struct Cli {
    #[command(flatten)]
    args: Args,
}

fn main() -> ExitCode {
    kvorum_allocator::configure();
    if cfg!(target_feature = "crt-static") {
        kvorum_platform::net::use_built_in_resolver();
    }
    match program::run(&Cli::parse().args, env!("CARGO_PKG_VERSION")) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("kvorum-proxy: {error}");
            ExitCode::FAILURE
        }
    }
}
