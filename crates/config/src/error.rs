//! The error for an invalid configuration.

/// An error in a configuration. The message names the setting, and the place where it was set.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(pub String);
