//! What takes over a socket after its last ordinary reply: the Lua debugger or SYNC.

pub(super) mod debugger;
pub(super) mod export;
