//! The `kvorum` program: command line in front of the server library.

mod cli;

use kvorum_global_allocator as _;
use std::process::ExitCode;

fn main() -> ExitCode {
    kvorum_allocator::configure();
    kvorum_frontend::avoid_huge_pages_if_small();
    if cfg!(target_feature = "crt-static") {
        kvorum_platform::net::use_built_in_resolver();
    }
    cli::run()
}
