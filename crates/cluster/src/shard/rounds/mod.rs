//! The replicated state of prepared rounds: a shard's prepared parts, and the queues and fences of the coordinator's
//! shard. `docs/internals/prepared-rounds.md` has the protocol.
//!
//! Contract: **[`RoundPart::Decide`] is the only point of decision.** A part runs at most once, and only after the
//! part that precedes it in its shard's queue. Every step may come twice or late, and then changes no data.
//!
//! Out of scope: keeping other commands away from the slots of a prepared part, which is the leader's job.

mod apply;
mod estimate;
mod footprint;
mod part;
mod state;

pub use footprint::Footprint;
pub use part::{PartId, PartName, RoundPart, RunOrder};
pub use state::{PreparedPart, RoundState, RunQueue};
