//! The clusters that have backups in a store, and the choice between them.
//!
//! Contract: no choice is a guess. An unreadable manifest is an error wherever it could change the result.

pub(crate) mod listing;
pub(crate) mod order;
pub(crate) mod select;

use crate::archive::{self, decisions::Decisions, follower::read_mark};
use crate::catalog::order::sort_by_position;
use crate::manifest::{Manifest, utc};
use crate::read::Backup;
use crate::store::Store;
use crate::store::concurrent::{self, BATCH_REQUESTS};
use anyhow::Result;
use kvorum_cluster::FEATURE_LEVEL;
use std::fmt;

/// A file in the newest backup of a retired cluster. A cluster that takes another backup is active again.
const RETIRED: &str = "retired";

/// The backups of a store, by cluster.
pub struct Catalog<'a> {
    store: &'a Store,
    /// The clusters, in the order of their first backups.
    pub clusters: Vec<ClusterBackups<'a>>,
    /// The folders whose manifests cannot be read, with the reasons.
    pub unreadable: Vec<(String, String)>,
}

/// The backups of one cluster.
pub struct ClusterBackups<'a> {
    /// The oldest first; never empty.
    backups: Vec<Backup<'a>>,
    is_retired: bool,
}

/// Why no cluster was chosen. `clusters` has a line for each one in the store.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "each message says it")]
pub enum CatalogError {
    #[error("no complete backup found in {0}: manifest.json is missing from it and its subdirectories")]
    Empty(String),
    #[error("{0}")]
    Unreadable(String),
    #[error("{store} has backups of several clusters; choose one with --cluster ID:{clusters}")]
    Ambiguous { store: String, clusters: String },
    #[error("{store} has no backup of cluster {id:?}, only of:{clusters}")]
    UnknownCluster { store: String, id: String, clusters: String },
    #[error("{store} has only backups of retired clusters; name a cluster or a single backup:{clusters}")]
    AllRetired { store: String, clusters: String },
    #[error(
        "{store} has backups of several clusters, and the latest successor is unclear: {doubt}. Retire the \
         unwanted ones with `kvorum backup --to {store} --retire-cluster ID`:{clusters}"
    )]
    UnclearSuccessor { store: String, doubt: String, clusters: String },
    #[error(
        "cluster {0} is not retired, or has taken a backup since; stop it and use --retire-cluster first"
    )]
    NotRetired(String),
    #[error("{0} is a single backup; specify its parent directory")]
    SingleBackup(String),
    #[error(
        "cluster {0} is demoted, or may belong to a promoted standby at another site, so a restore could give two \
         clusters that accept writes. Set `standby = true`, and continue with `kvorum standby promote`"
    )]
    HandedOver(String),
}

impl<'a> Catalog<'a> {
    /// Reads all manifests.
    ///
    /// # Errors
    /// When the store cannot be listed, or has no backup.
    pub fn read(store: &'a Store) -> Result<Catalog<'a>> {
        let mut catalog = Catalog { store, clusters: Vec::new(), unreadable: Vec::new() };
        let folders = Backup::folders(store)?;
        let open = |folder: &String| (folder.clone(), Backup::open(store, folder.clone()));
        for (folder, opened) in folders.chunks(BATCH_REQUESTS).flat_map(|batch| concurrent::map(batch, open))
        {
            match opened {
                Ok(Some(backup)) => catalog.add(backup),
                Ok(None) => {}
                Err(error) => catalog.unreadable.push((folder, format!("{error:#}"))),
            }
        }
        if catalog.clusters.is_empty() {
            let unreadable = catalog.unreadable.pop().map(|(_, why)| CatalogError::Unreadable(why));
            return Err(unreadable.unwrap_or_else(|| CatalogError::Empty(store.to_string())).into());
        }
        for cluster in &mut catalog.clusters {
            sort_by_position(&mut cluster.backups);
            let folder = &cluster.newest().folder;
            cluster.is_retired = !folder.is_empty() && store.len(&format!("{folder}{RETIRED}"))?.is_some();
        }
        for index in 0..catalog.clusters.len() {
            catalog.clusters[index].is_retired |=
                catalog.has_promoted_successor(catalog.clusters[index].id())?;
        }
        Ok(catalog)
    }

    /// Whether a standby has replaced a cluster, whose later backups then do not count.
    fn has_promoted_successor(&self, id: &str) -> Result<bool> {
        let heirs = self.clusters.iter().filter_map(|heir| heir.manifest().lineage.inherited_until_ms(id));
        let inherited_ms = Vec::from_iter(heirs);
        if inherited_ms.is_empty() {
            return Ok(false);
        }
        let promotion = Decisions::of(self.store, id).promotion()?;
        Ok(promotion.is_some_and(|promotion| inherited_ms.contains(&promotion.mark.at_ms)))
    }

    fn add(&mut self, backup: Backup<'a>) {
        match self.clusters.iter_mut().find(|cluster| cluster.id() == backup.manifest.cluster_id) {
            Some(cluster) => cluster.backups.push(backup),
            None => self.clusters.push(ClusterBackups { backups: vec![backup], is_retired: false }),
        }
    }

    /// The cluster whose ID starts with `id`, or else the [latest successor](Self::latest_successor).
    ///
    /// # Errors
    /// When there is none or more than one.
    pub fn choose(&self, id: Option<&str>) -> Result<&ClusterBackups<'a>, CatalogError> {
        let candidates = match id {
            Some(id) => self.named(id)?,
            None => self.active()?,
        };
        let chosen = match candidates[..] {
            [only] => Some(only),
            _ if id.is_none() => self.latest_successor(&[]).ok(),
            _ => None,
        };
        chosen
            .ok_or_else(|| CatalogError::Ambiguous { store: self.store.to_string(), clusters: self.lines() })
    }

    fn named(&self, id: &str) -> Result<Vec<&ClusterBackups<'a>>, CatalogError> {
        self.check_readable(|short_id| short_id.starts_with(id) || id.starts_with(short_id))?;
        let found: Vec<_> = self.clusters.iter().filter(|cluster| cluster.id().starts_with(id)).collect();
        if found.is_empty() || id.is_empty() {
            let store = self.store.to_string();
            return Err(CatalogError::UnknownCluster { store, id: id.to_owned(), clusters: self.lines() });
        }
        Ok(found)
    }

    fn active(&self) -> Result<Vec<&ClusterBackups<'a>>, CatalogError> {
        self.check_readable(|_| true)?;
        let found: Vec<_> = self.clusters.iter().filter(|cluster| !cluster.is_retired).collect();
        if found.is_empty() {
            return Err(CatalogError::AllRetired { store: self.store.to_string(), clusters: self.lines() });
        }
        Ok(found)
    }

    /// Fails if an unreadable backup may be the newest one of a cluster that `matters`, judging by the start of
    /// the cluster ID in its folder's name.
    fn check_readable(&self, matters: impl Fn(&str) -> bool) -> Result<(), CatalogError> {
        for (folder, why) in &self.unreadable {
            let short_id = folder.split(['-', '/']).nth(1).unwrap_or_default();
            let has_newer = |cluster: &ClusterBackups<'_>| {
                cluster.id().starts_with(short_id) && cluster.newest().folder > *folder
            };
            if matters(short_id) && !self.clusters.iter().any(has_newer) {
                return Err(CatalogError::Unreadable(why.clone()));
            }
        }
        Ok(())
    }

    /// The cluster that has replaced all others that are not retired. `peers` are the addresses of the servers
    /// that are being restored.
    ///
    /// # Errors
    /// When the backups do not prove that for any cluster.
    pub fn latest_successor(&self, peers: &[String]) -> Result<&ClusterBackups<'a>> {
        let active = self.active()?;
        let unclear = |doubt: String| CatalogError::UnclearSuccessor {
            store: self.store.to_string(),
            doubt,
            clusters: self.lines(),
        };
        let heir = active.iter().copied().find(|heir| active.iter().all(|other| heir.continues(other.id())));
        let heir = heir.ok_or_else(|| unclear("none descends from all the others".to_owned()))?;
        for ancestor in active.iter().filter(|other| other.id() != heir.id()) {
            if Some(ancestor.end_ms()?) > heir.manifest().lineage.inherited_until_ms(ancestor.id()) {
                let doubt = format!("{} has later data than {} inherited", ancestor.id(), heir.id());
                return Err(unclear(doubt).into());
            }
            // A rehearsal runs beside the original, so it has other addresses.
            let mut known = peers.iter().chain(ancestor.manifest().placement.keys());
            if !known.any(|peer| heir.manifest().placement.contains_key(peer)) {
                return Err(unclear(format!("{} ran on other servers and may be a test", heir.id())).into());
            }
        }
        Ok(heir)
    }

    /// Checks that the servers at `peers` may continue a cluster without a promotion.
    ///
    /// # Errors
    /// When it is demoted, or it or its predecessor was replaced by a standby on other servers.
    pub fn check_not_handed_over(&self, cluster: &ClusterBackups<'_>, peers: &[String]) -> Result<()> {
        let mut is_handed_over = Decisions::of(self.store, cluster.id()).promotion()?.is_some();
        if let Some(replaced) = self.last_replaced_ancestor(cluster)? {
            // Both sites may use the same names, so an address that the old site had proves nothing.
            let is_own_site = |peer: &String| {
                cluster.manifest().placement.contains_key(peer)
                    && !replaced.manifest().placement.contains_key(peer)
            };
            is_handed_over |= !peers.iter().any(is_own_site);
        }
        // The restore reports a mark that cannot be read.
        let newest = archive::newest_mark(self.store, cluster.id())?;
        let mark = newest.and_then(|id| read_mark(self.store, &id, FEATURE_LEVEL).ok());
        if is_handed_over || mark.is_some_and(|mark| mark.topology.demotion().is_active()) {
            return Err(CatalogError::HandedOver(cluster.id().to_owned()).into());
        }
        Ok(())
    }

    /// The latest ancestor of a cluster that a standby has replaced.
    fn last_replaced_ancestor(&self, cluster: &ClusterBackups<'_>) -> Result<Option<&ClusterBackups<'a>>> {
        let inherited_ms =
            |other: &ClusterBackups<'_>| cluster.manifest().lineage.inherited_until_ms(other.id());
        let mut ancestors =
            Vec::from_iter(self.clusters.iter().filter(|other| inherited_ms(other).is_some()));
        ancestors.sort_by_key(|ancestor| inherited_ms(ancestor));
        while let Some(ancestor) = ancestors.pop() {
            if Decisions::of(self.store, ancestor.id()).promotion()?.is_some() {
                return Ok(Some(ancestor));
            }
        }
        Ok(None)
    }

    /// A cluster that is not retired, and that had a standby or descends from one that had. `own` and its successors do
    /// not count.
    pub(crate) fn cluster_with_sites(store: &Store, own: Option<&str>) -> Result<Option<String>> {
        let mut with_sites = Vec::new();
        for id in archive::archived_clusters(store)? {
            if Some(id.as_str()) != own && Decisions::of(store, &id).exist()? {
                with_sites.push(id);
            }
        }
        if with_sites.is_empty() {
            return Ok(None);
        }
        let catalog = match Catalog::read(store) {
            Err(error) if matches!(error.downcast_ref(), Some(CatalogError::Empty(_))) => return Ok(None),
            outcome => outcome?,
        };
        let counts = |cluster: &&ClusterBackups<'_>| {
            !cluster.is_retired
                && with_sites.iter().any(|id| cluster.continues(id))
                && !own.is_some_and(|own| cluster.continues(own))
        };
        Ok(catalog.clusters.iter().rfind(counts).map(|cluster| cluster.id().to_owned()))
    }

    fn lines(&self) -> String {
        self.clusters.iter().map(|cluster| format!("\n  {cluster}")).collect::<Vec<_>>().concat()
    }
}

impl<'a> ClusterBackups<'a> {
    /// The cluster's ID.
    pub fn id(&self) -> &str {
        &self.manifest().cluster_id
    }

    /// Its backups, the oldest first.
    pub fn backups(&self) -> &[Backup<'a>] {
        &self.backups
    }

    pub(crate) fn newest(&self) -> &Backup<'a> {
        self.backups.last().expect("a cluster is listed with its first backup")
    }

    fn manifest(&self) -> &Manifest {
        &self.newest().manifest
    }

    /// Whether it is this cluster, or descends from it.
    fn continues(&self, id: &str) -> bool {
        self.id() == id || self.manifest().lineage.inherited_until_ms(id).is_some()
    }

    /// The time of its latest data in the store.
    fn end_ms(&self) -> Result<u64> {
        let archived_ms = archive::end_ms(self.newest().store, self.id())?;
        Ok(self.manifest().at_ms.max(archived_ms.unwrap_or(0)))
    }

    /// Excludes the cluster from every choice that does not name it. Its backups stay.
    ///
    /// # Errors
    /// Those of the store.
    pub fn retire(&self) -> Result<()> {
        let Backup { store, folder, .. } = self.newest();
        if folder.is_empty() {
            return Err(CatalogError::SingleBackup(store.to_string()).into());
        }
        store.put(&format!("{folder}{RETIRED}"), b"")
    }

    /// Deletes the backups and the log archive. The newest backup goes last, so an interrupted call can be repeated.
    ///
    /// # Errors
    /// When the cluster is not retired, and those of the store.
    pub fn delete(&self) -> Result<()> {
        if !self.is_retired {
            return Err(CatalogError::NotRetired(self.id().to_owned()).into());
        }
        let store = self.newest().store;
        store.remove_folder(&archive::folder(self.id()))?;
        for backup in &self.backups {
            store.remove(backup.folder.trim_end_matches('/'))?;
        }
        Ok(())
    }
}

impl fmt::Display for ClusterBackups<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let newest = self.manifest();
        write!(f, "{}: newest backup at {}, keys: {}", self.id(), utc(newest.at_ms), newest.keys())?;
        if let Some(parent) = newest.lineage.parent() {
            write!(f, ", restored from {parent}")?;
        }
        f.write_str(if self.is_retired { ", retired" } else { "" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::tests::manifest;
    use kvorum_cluster::Lineage;

    /// The time, the cluster, its server, and its ancestors.
    type Entry<'a> = (u64, &'a str, &'a str, &'a [(&'a str, u64)]);

    fn add(store: &Store, (at_ms, id, peer, ancestors): Entry<'_>) {
        let lineage = ancestors.iter().fold(Lineage::default(), |all, (id, at_ms)| all.continued(id, *at_ms));
        let placement = [(peer.to_owned(), vec![0])].into();
        let manifest = Manifest { at_ms, cluster_id: id.to_owned(), lineage, placement, ..manifest(b"") };
        store.put(&format!("{at_ms}-{id}/manifest.json"), manifest.encode().as_bytes()).unwrap();
    }

    fn store_with(entries: &[Entry<'_>]) -> (tempfile::TempDir, Store) {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path().to_str().unwrap()).unwrap();
        for entry in entries {
            add(&store, *entry);
        }
        (dir, store)
    }

    fn chosen(store: &Store, id: Option<&str>) -> Result<String, CatalogError> {
        Ok(Catalog::read(store).unwrap().choose(id)?.id().to_owned())
    }

    #[test]
    fn a_successor_is_chosen_only_if_it_replaced_all_others() {
        let after_a = |entries: &[Entry<'_>], peer: &str| {
            let (_dir, store) = store_with(entries);
            add(&store, (1, "a", "db", &[]));
            let catalog = Catalog::read(&store).unwrap();
            let found = catalog.latest_successor(&[peer.to_owned()]);
            found.map_or_else(|error| error.to_string(), |cluster| cluster.id().to_owned())
        };
        let b: Entry<'_> = (3, "b", "db", &[("a", 1)]);
        let c: Entry<'_> = (4, "c", "db", &[("a", 1), ("b", 3)]);
        let moved: Entry<'_> = (3, "m", "other", &[("a", 1)]);
        assert_eq!(after_a(&[], "other"), "a");
        assert_eq!(after_a(&[b, c], "db"), "c");
        assert_eq!(after_a(&[c], "other"), "c");
        assert_eq!(after_a(&[moved], "other"), "m");
        assert!(after_a(&[moved], "db").contains("m ran on other servers"));
        assert!(after_a(&[b, moved], "db").contains("none descends"));
        assert!(after_a(&[(2, "empty", "db", &[])], "db").contains("none descends"));
        assert!(after_a(&[b, (2, "a", "db", &[])], "db").contains("a has later data than b"));
    }

    #[test]
    fn an_address_proves_the_site_only_if_the_replaced_cluster_lacked_it() {
        for (second_site, peer, may_restore) in [("dr", "dr", true), ("dr", "db", false), ("db", "db", false)]
        {
            let (_dir, store) = store_with(&[(1, "a", "db", &[]), (3, "b", second_site, &[("a", 1)])]);
            let mark = kvorum_node::MarkId { cluster_id: "a".to_owned(), history_ms: 0, at_ms: 1 };
            let promotion =
                kvorum_node::Promotion { mark, servers: [].into(), successor: None, locations: vec![] };
            Decisions::of(&store, "a").decide(0, &archive::decisions::Decision::Promoted(promotion)).unwrap();
            let catalog = Catalog::read(&store).unwrap();
            let checked = catalog.check_not_handed_over(&catalog.clusters[1], &[peer.to_owned()]);
            assert_eq!(checked.is_ok(), may_restore, "{second_site} {peer}");
        }
    }

    #[test]
    fn only_a_living_lineage_with_a_standby_guards_its_store() {
        let (_dir, store) =
            store_with(&[(1, "a", "db", &[]), (2, "plain", "db", &[]), (3, "b", "db", &[("a", 1)])]);
        let guard = |own| Catalog::cluster_with_sites(&store, own).unwrap();
        assert_eq!(guard(None), None);
        Decisions::of(&store, "a").probe(&archive::decisions::ProbeName::of("seed", "")).unwrap();
        assert_eq!([guard(None), guard(Some("a"))], [Some("b".to_owned()), None]);
        for cluster in Catalog::read(&store).unwrap().clusters.iter().filter(|it| it.id() != "plain") {
            assert!(guard(Some("plain")).is_some());
            cluster.retire().unwrap();
        }
        assert_eq!(guard(None), None);
    }

    #[test]
    fn a_retired_cluster_is_ignored_until_its_next_backup() {
        let (_dir, store) = store_with(&[(1, "aa", "db", &[]), (2, "ab", "db", &[])]);
        let retire = || Catalog::read(&store).unwrap().clusters[1].retire().unwrap();
        let delete = || Catalog::read(&store).unwrap().clusters[1].delete();
        assert!(matches!(chosen(&store, Some("a")), Err(CatalogError::Ambiguous { .. })));
        assert!(matches!(chosen(&store, Some("")), Err(CatalogError::UnknownCluster { .. })));
        retire();
        assert_eq!(chosen(&store, None).unwrap(), "aa");
        assert_eq!(chosen(&store, Some("ab")).unwrap(), "ab");
        add(&store, (3, "ab", "db", &[]));
        assert!(matches!(chosen(&store, None), Err(CatalogError::Ambiguous { .. })));
        assert!(delete().is_err());
        retire();
        delete().unwrap();
        assert_eq!(store.folders().unwrap(), ["1-aa"]);
    }

    #[test]
    fn a_corrupt_manifest_is_skipped_only_if_it_cannot_matter() {
        let (_dir, store) = store_with(&[(3, "a", "db", &[])]);
        let corrupt = |folder: &str| store.put(&format!("{folder}/manifest.json"), b"{").unwrap();
        corrupt("1-a");
        store.put("9-a/shard-0.snapshot", b"an unfinished backup").unwrap();
        assert_eq!(chosen(&store, None).unwrap(), "a");
        corrupt("2-b");
        assert!(matches!(chosen(&store, None), Err(CatalogError::Unreadable(_))));
        assert_eq!(chosen(&store, Some("a")).unwrap(), "a");
        corrupt("4-a-scheduled");
        assert!(matches!(chosen(&store, Some("a")), Err(CatalogError::Unreadable(_))));
    }
}
