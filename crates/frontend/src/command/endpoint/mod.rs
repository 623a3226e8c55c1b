//! Runs a command of the endpoint on the leaders or on all servers, and merges the replies.

pub(crate) mod info;
pub(crate) mod leaders;
pub(crate) mod servers;
