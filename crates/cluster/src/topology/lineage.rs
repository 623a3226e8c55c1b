//! The clusters from which a restored or recovered cluster has its data. Persisted and frozen.

use serde::{Deserialize, Serialize};

/// A lineage forgets its oldest ancestors beyond this number.
const MAX_ANCESTORS: usize = 64;

/// The ancestors of a cluster, the oldest first. Empty for a cluster that was created without data.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Lineage(Vec<Ancestor>);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Ancestor {
    cluster_id: String,
    at_ms: u64,
}

impl Lineage {
    /// The lineage of a successor of `cluster_id`, which starts with the data as of the Unix time `at_ms`.
    pub fn continued(&self, cluster_id: &str, at_ms: u64) -> Lineage {
        let forgotten = self.0.len().saturating_sub(MAX_ANCESTORS - 1);
        let mut ancestors = self.0[forgotten..].to_vec();
        ancestors.push(Ancestor { cluster_id: cluster_id.to_owned(), at_ms });
        Lineage(ancestors)
    }

    /// The time up to which the writes of a cluster were inherited; `None` if it is no ancestor.
    pub fn inherited_until_ms(&self, cluster_id: &str) -> Option<u64> {
        self.0.iter().find(|ancestor| ancestor.cluster_id == cluster_id).map(|ancestor| ancestor.at_ms)
    }

    /// The ID of the direct predecessor.
    pub fn parent(&self) -> Option<&str> {
        self.0.last().map(|ancestor| ancestor.cluster_id.as_str())
    }

    /// Whether there is no ancestor.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
