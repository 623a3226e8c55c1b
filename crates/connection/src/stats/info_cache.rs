//! The last INFO sections of the ports that an endpoint adds up, for when a server does not respond.

use kvorum_cluster::{ServerId, ShardId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A port that contributes to an endpoint's reply.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum PortId {
    Shard(ShardId),
    Endpoint(ServerId),
}

#[derive(Debug, Default)]
pub struct InfoCache {
    /// The lines of each section by its title.
    pub ports: BTreeMap<PortId, BTreeMap<String, String>>,
    /// Servers with a request in flight that INFO has stopped waiting for.
    pub overdue: BTreeSet<ServerId>,
}
