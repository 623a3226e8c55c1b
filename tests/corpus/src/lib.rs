//! The corpus: logs and snapshots that a released program wrote, with the outcome of each entry. Every later build must
//! [`replay`] them to the same replies, checksums and data. `README.md` beside this crate says what is in them.

mod machine;
pub mod record;
mod recording;
mod replay;
mod transcript;

pub use recording::{Entry, Recording, Snapshot};
pub use replay::replay;
