//! The version of the binary. Only this crate depends on the commit, so a new commit rebuilds no other.

/// The commit that the binary was built from.
pub(crate) const COMMIT: &str = env!("BUILD_COMMIT");

/// The version of the binary, with its commit.
pub const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("BUILD_COMMIT"), ")");
