//! The create-only objects that decide whether a cluster was replaced by its standby. Persisted and frozen.
//!
//! Each round of a [`Demotion`](kvorum_cluster::Demotion) has at most one decision. Undoing the demotion and promoting a standby compete for
//! it, so a cluster never accepts writes again after a promotion that relied on its demotion.
//!
//! The same folder has the *probes* of servers, which test the store, and the *echoes* with which the primary answers them.

use super::history::folder;
use super::record::{self, ENVELOPE_BYTES};
use crate::store::Store;
use anyhow::{Context, Result, ensure};
use kvorum_cluster::SplitMix64;
use kvorum_node::Promotion;
use kvorum_raft::Environment;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

const OBJECT_BYTES: u64 = 1 << 20;
/// The prefixes of names. Kvorum 0.4 ignores all names that are not numbers.
const PROBE: &str = "probe-";
const ECHO: &str = "seen-";

/// How a round has ended.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Decision {
    /// The cluster may accept writes again.
    Undone,
    /// It has a successor. A further round follows only if that never starts, and has the same mark.
    Promoted(Promotion),
}

/// The last round that has ended, and how.
pub(crate) type LastDecision = Option<(u64, Decision)>;

/// One listing of the folder.
pub(crate) struct Ledger {
    pub(crate) last: LastDecision,
    names: BTreeSet<String>,
}

/// The name of one server's probe.
#[derive(Clone, Debug)]
pub(crate) struct ProbeName(String);

/// The store has let a create-only upload replace an object, or has lost it.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0} does not keep create-only uploads (If-None-Match), so an undo and a promotion could both succeed"
)]
struct NotCreateOnly(String);

impl ProbeName {
    /// An echo says nothing about another location, so that changes the name too.
    pub(crate) fn of(identity: &str, location: &str) -> ProbeName {
        let bytes = identity.bytes().chain(location.bytes());
        ProbeName(format!(
            "{:016x}",
            bytes.fold(0, |hash, byte| SplitMix64::new(hash ^ u64::from(byte)).draw())
        ))
    }
}

impl Ledger {
    pub(crate) fn has_echo(&self, probe: &ProbeName) -> bool {
        self.names.contains(&format!("{ECHO}{}", probe.0))
    }

    pub(crate) fn unanswered_probes(&self) -> Vec<ProbeName> {
        let probes =
            self.names.iter().filter_map(|name| Some(ProbeName(name.strip_prefix(PROBE)?.to_owned())));
        probes.filter(|probe| !self.has_echo(probe)).collect()
    }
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

    pub(crate) fn ledger(&self) -> Result<Ledger> {
        let names = BTreeSet::from_iter(self.store.list(&self.folder)?.into_iter().map(|file| file.name));
        let last = match names.iter().filter_map(|name| name.parse().ok()).max() {
            Some(round) => Some((round, self.read(round)?)),
            None => None,
        };
        Ok(Ledger { last, names })
    }

    /// Whether the cluster has ever had a standby or a demotion.
    pub(crate) fn exist(&self) -> Result<bool> {
        Ok(!self.store.list(&self.folder)?.is_empty())
    }

    /// Checks that a decision could be stored, and that it could not be replaced.
    pub(crate) fn probe(&self, probe: &ProbeName) -> Result<()> {
        let name = format!("{}/{PROBE}{}", self.folder, probe.0);
        let environment = Environment::real();
        let [first, second] = [(); 2].map(|()| environment.draw().to_string().into_bytes());
        self.store.put_if_absent(&name, &first)?;
        self.store.put_if_absent(&name, &second)?;
        let stored = self.store.get(&name, OBJECT_BYTES)?;
        ensure!(stored.is_some_and(|stored| stored != second), NotCreateOnly(self.store.to_string()));
        Ok(())
    }

    pub(crate) fn echo(&self, probe: &ProbeName) -> Result<()> {
        self.store.put_if_absent(&format!("{}/{ECHO}{}", self.folder, probe.0), b"seen")
    }

    pub(crate) fn promotion(&self) -> Result<Option<Promotion>> {
        Ok(match self.ledger()?.last {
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
