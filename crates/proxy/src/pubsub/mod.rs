//! A proxy's part in pub/sub: it publishes through a server, and receives over feeds. See `docs/internals/messages.md`.

pub(crate) mod feed;
pub(crate) mod monitor;
pub(crate) mod publish;
