//! Sessions let an endpoint find out whether its batches ran, and recover their replies.
//! `docs/internals/sessions.md` has the protocol, and [`kvorum_cluster::Sessions`] the replicated state.
//!
//! Everything here is local to one replica. Losing it makes outcomes unknown, but never runs a batch twice.

mod cache;
mod handle;
mod logging;
mod record;
mod recorder;
mod references;
mod registry;

pub(crate) use cache::{ReplyCache, ReplyCaches};
pub(crate) use handle::user_hash;
pub use handle::{BatchVerdict, SessionError, ShardSession};
pub(crate) use logging::BatchLog;
pub use logging::can_be_logged_whole;
pub(crate) use record::CachedPart;
pub(crate) use record::Packable;
pub use record::RecoveredReplies;
pub(crate) use recorder::Recorder;
#[cfg(test)]
pub(crate) use recorder::forward_replies;
pub(crate) use references::ReferringReply;
pub(crate) use registry::LocalSessions;
