//! Connects a server's users to its node: it offers them to the cluster, and confirms what they ask for.

pub(crate) mod administrators;
pub(crate) mod confirm;
pub(crate) mod offer;
