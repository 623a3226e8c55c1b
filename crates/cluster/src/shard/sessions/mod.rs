//! Sessions record which batches of an endpoint have run. `docs/internals/sessions.md` has the protocol.
//!
//! Contract: once a session is closed, none of its batches runs and none of its lanes changes. Sessions are
//! replicated state, but change neither the data nor its change sequence. Replies are not stored here.

mod apply;
mod part;
mod table;

pub(super) use apply::SessionClients;
pub use part::{BatchTag, LoggedReply, SessionKey, SessionPart};
pub use table::{BatchRejection, SESSION_EXPIRY_MS, SESSION_LANES, Sessions};
