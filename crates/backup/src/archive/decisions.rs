//! The create-only objects that decide whether a cluster was replaced by its standby. Persisted and frozen.
//!
//! Each round of a [`Demotion`](kvorum_cluster::Demotion) has at most one decision. Undoing the demotion and promoting a standby compete for
//! it, so a cluster never accepts writes again after a promotion that relied on its demotion.

use super::history::folder;
use super::record::{self, ENVELOPE_BYTES};
use crate::store::Store;
use anyhow::{Context, Result};
use kvorum_node::MarkId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const OBJECT_BYTES: u64 = 1 << 20;

/// How a round has ended.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Decision {
    /// The cluster may accept writes again.
    Undone,
    /// It has a successor, and no further round follows.
    Promoted(Promotion),
}

/// The state from which a standby continues a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Promotion {
    /// The mark with that state.
    pub mark: MarkId,
    /// The identity of each of the standby's servers, by its peer address.
    pub servers: BTreeMap<String, String>,
}

/// The decisions about one cluster.
pub(crate) struct Decisions<'a> {
    store: &'a Store,
    folder: String,
}

impl<'a> Decisions<'a> {
    pub(crate) fn of(store: &'a Store, cluster_id: &str) -> Decisions<'a> {
        Decisions { store, folder: format!("{}/decisions", folder(cluster_id)) }
    }

    /// The last round that has ended, and how.
    pub(crate) fn last(&self) -> Result<Option<(u64, Decision)>> {
        let last = self.store.list(&self.folder)?.iter().filter_map(|file| file.name.parse().ok()).max();
        last.map(|round| Ok((round, self.read(round)?))).transpose()
    }

    pub(crate) fn promotion(&self) -> Result<Option<Promotion>> {
        Ok(match self.last()? {
            Some((_, Decision::Promoted(promotion))) => Some(promotion),
            Some((_, Decision::Undone)) | None => None,
        })
    }

    /// Ends a round, unless it has ended before. Returns the decision that counts.
    pub(crate) fn decide(&self, round: u64, decision: &Decision) -> Result<Decision> {
        let name = self.name(round);
        let json = serde_json::to_vec(decision)?;
        self.store.put_if_absent(&name, &[record::envelope(&name, &[&json]), json].concat())?;
        self.read(round)
    }

    fn read(&self, round: u64) -> Result<Decision> {
        let name = self.name(round);
        let object = self.store.location(&name);
        let bytes = self.store.get(&name, OBJECT_BYTES)?.with_context(|| format!("{object} is missing"))?;
        record::verify(&name, &bytes, object.clone())?;
        serde_json::from_slice(&bytes[ENVELOPE_BYTES..]).context(object)
    }

    fn name(&self, round: u64) -> String {
        format!("{}/{round}", self.folder)
    }
}
