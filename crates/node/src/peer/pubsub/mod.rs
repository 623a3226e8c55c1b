//! Pub/sub between servers. [`publish`] sends and receives messages, and a [`lane`] keeps them for one other server
//! until that server has acknowledged them.
//!
//! Subscribers belong to the frontend. `docs/internals/messages.md` describes both halves.

pub(crate) mod lane;
pub(crate) mod publish;
