//! What servers say to each other beside the messages of Raft.

pub(crate) mod announce;
pub(crate) mod console;
pub(crate) mod endpoint;
pub(crate) mod forward;
pub(crate) mod handshake;
pub(crate) mod liveness;
pub(crate) mod publish;
pub(crate) mod rpc;
pub(crate) mod versions;
