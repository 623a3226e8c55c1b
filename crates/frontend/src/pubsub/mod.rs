//! A server's part in pub/sub: notifications, and what endpoints tell each other. See `docs/internals/messages.md`.

pub(crate) mod events;
pub(crate) mod held_changes;
pub(crate) mod notify;
pub(crate) mod subscriptions;
