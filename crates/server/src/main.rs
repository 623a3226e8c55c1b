//! The `kvorum` program: command line in front of the server library.

mod cli;

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: kvorum_allocator::Allocator = kvorum_allocator::Allocator;

fn main() -> ExitCode {
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    use_built_in_resolver();
    cli::run()
}

/// Makes a static program look up hosts only in `/etc/hosts` and DNS. Otherwise it loads the modules that `/etc/nsswitch.conf` names, such as
/// `myhostname`, and crashes if they were built for another version of glibc.
#[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
#[expect(unsafe_code, reason = "no crate here wraps this function of glibc")]
fn use_built_in_resolver() {
    use std::ffi::{c_char, c_int};

    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
    }
    // SAFETY: both strings end with a zero byte and are static, and no other thread runs yet.
    unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
}
