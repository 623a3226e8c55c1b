//! The replicated state of cross-slot requests: a shard's lock, and the outbox of the coordinator's shard.
//! `docs/internals/cross-slot.md` has the protocol.
//!
//! Contract: **[`EpochPart::Commit`] is the only point of decision.** Only a `Finish` changes a locked slot or ends
//! its lock; no timer does. Every part may come twice or late, and then changes no data.

mod apply;
mod cut;
mod part;
mod staged;
mod state;

pub use cut::EpochCut;
pub use part::{CommittedBatch, Delivery, Effects, EpochId, EpochPart, StagedPiece};
pub(super) use part::{put_list, take_list};
pub use staged::Staged;
pub use state::{Epochs, Grant, Lock, LockFate};
