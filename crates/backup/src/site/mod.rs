//! A second site: standby servers follow the log archive of a primary cluster, until an operator promotes them.
//! `docs/internals/standby.md` has the protocol.
//!
//! Contract: the sites share only the store. Nothing here promotes by itself.

mod client;
mod error;
mod protocol;
mod service;
mod standby;
mod succession;

pub use client::SiteClient;
pub use error::SiteError;
pub use protocol::{Claim, Role, SeedReport};
pub use service::Site;
pub use standby::{PromotionOrder, Standby};
