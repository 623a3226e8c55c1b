//! The messages between servers beside those of Raft.

pub(crate) mod addresses;
pub(crate) mod archive;
pub(crate) mod console;
pub(crate) mod exit;
pub(crate) mod foreign;
pub(crate) mod forward;
pub(crate) mod handles;
pub(crate) mod handshake;
pub(crate) mod link;
pub(crate) mod liveness;
pub(crate) mod presence;
pub(crate) mod pubsub;
pub(crate) mod relay;
