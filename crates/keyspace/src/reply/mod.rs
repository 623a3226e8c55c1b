//! What a command replies with: values that it streams into a sink, or an error.

pub(crate) mod error;
pub(crate) mod sink;
