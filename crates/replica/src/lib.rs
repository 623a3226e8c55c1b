//! What a connection passes to a replica, and what it gets back: a [`Batch`] of commands, a [`ReplySink`] for their
//! replies, a [`Waiter`] for a blocked command, and errors.
//!
//! `node` implements the replicas. These types have a crate of their own, so that connections do not depend on it.

mod batch;
mod batch_buffer;
mod client_uses;
mod closure;
mod error;
mod publication;
mod sink;
mod turn;
mod waiter;

pub use batch::{Batch, BatchItem, CHUNK_BYTES};
pub use client_uses::{ClientUse, StandaloneFeature};
pub use closure::Closure;
pub use error::{LeaderTransferError, MASTER_DOWN, ReadError, UsersError};
pub use publication::{MessageId, Publication, RESEND_TIME};
pub use sink::{ForwardedReplies, LongRead, ReplySink, SinkContents};
pub use turn::{Progress, Stage, Turn};
pub use waiter::{Revoker, Served, Waiter};
