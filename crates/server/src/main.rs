//! The `kvorum` program: command line in front of the server library.

mod cli;

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: kvorum_allocator::Allocator = kvorum_allocator::Allocator;

fn main() -> ExitCode {
    kvorum_allocator::configure();
    kvorum_frontend::avoid_huge_pages_if_small();
    if cfg!(target_feature = "crt-static") {
        kvorum_platform::net::use_built_in_resolver();
    }
    cli::run()
}
