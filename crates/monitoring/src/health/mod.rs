//! The health of the cluster: an [`overview`] built from the reports of all servers, and the rules that find
//! [`problems`] in it.

pub(crate) mod balance;
pub(crate) mod certificates;
pub(crate) mod credentials;
pub(crate) mod cross_slot;
pub(crate) mod databases;
pub(crate) mod deployment;
mod foreign;
pub(crate) mod growth;
pub(crate) mod import;
pub(crate) mod kind;
pub(crate) mod launcher;
pub(crate) mod machine;
mod memory;
pub(crate) mod metrics;
pub(crate) mod old_level;
pub(crate) mod overview;
pub(crate) mod placement;
pub(crate) mod problems;
pub(crate) mod proofs;
pub(crate) mod quorum;
pub(crate) mod quotas;
pub(crate) mod redundancy;
pub(crate) mod rejections;
pub(crate) mod sentinel;
pub(crate) mod standby;
pub(crate) mod trust;
