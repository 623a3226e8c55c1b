//! A second site: standby servers follow the log archive of a primary cluster, until an operator promotes them.
//! `docs/internals/standby.md` has the protocol.
//!
//! A promotion is prepared, then decided in the store, and then followed by the servers of both sites. `succession` has
//! the pure rules, and `model` checks them. `primary` and `standby` apply them.
//!
//! Contract: the sites share only the store. Nothing here decides a promotion by itself.

mod client;
mod error;
mod lineage;
#[cfg(test)]
mod model;
mod primary;
mod protocol;
mod service;
mod shared_store;
mod standby;
mod succession;
mod unrecorded;

pub use client::SiteClient;
pub use error::SiteError;
pub use lineage::BootstrapGuard;
pub use protocol::{Claim, Role, SeedReport};
pub use service::Site;
pub use standby::{RunningStandby, Standby, StandbyConfig, Survey, seed_rows};
pub use succession::ClaimStep;
