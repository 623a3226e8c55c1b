//! What takes over a socket after its last ordinary reply: the Lua debugger, SYNC, a link or the endpoint.

pub(super) mod debugger;
pub(crate) mod export;
pub(super) mod transfer;
