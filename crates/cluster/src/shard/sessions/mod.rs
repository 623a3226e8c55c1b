//! Sessions record which batches of an endpoint have run. `docs/internals/sessions.md` has the protocol.
//!
//! Contract: once a session is closed, none of its batches runs and none of its lanes changes. Sessions are
//! replicated state, but change neither the data nor its change sequence. Replies are not stored here.

mod apply;
mod meter;
mod part;
mod reads;
mod table;

pub use apply::BatchEnd;
pub(super) use apply::{RunningBatch, SessionClients};
pub use meter::BATCH_REPLY_BYTES;
pub(super) use meter::ReplyMeter;
pub(super) use part::take_number;
pub use part::{BatchOptions, BatchTag, LoggedReply, Predecessor, SessionKey, SessionPart};
pub use table::{BatchRejection, SESSION_EXPIRY_MS, SESSION_LANES, Sessions};
