//! Decides which keys of a backup the target gets, and with which names and TTLs.

use kvorum_keyspace::StoredKey;

use crate::destination::route::Router;
use crate::selection::Selection;

pub(super) struct KeyMapping<'a> {
    pub(super) router: &'a Router,
    /// The target's time at the start of the pass.
    pub(super) now_ms: u64,
    /// The time that is added to each TTL.
    pub(super) ttl_shift_ms: u64,
}

impl KeyMapping<'_> {
    pub(super) fn selection(&self) -> &Selection {
        self.router.selection()
    }

    /// The key's database on the target; `None` if the key is not selected.
    pub(super) fn target_db(&self, key: &StoredKey<'_>) -> Option<u32> {
        let db = key.db.into();
        self.selection().target_db(db).filter(|_| self.selection().contains(db, key.name))
    }

    /// The reason why the target cannot take a selected key.
    pub(super) fn refusal(&self, key: &StoredKey<'_>) -> Option<String> {
        if key.is_series() && self.router.key_positions(&[b"TS.ADD", key.name]).is_empty() {
            return Some("time series (unknown to the target)".to_owned());
        }
        if let Some(reason) = key.module_kind().and_then(|kind| self.router.modules.refusal(kind)) {
            return Some(reason);
        }
        self.router.refuses_database(key.db.into())
    }

    pub(super) fn has_expired(&self, key: &StoredKey<'_>) -> bool {
        key.expires_at_ms().is_some_and(|at| at.saturating_add(self.ttl_shift_ms) <= self.now_ms)
    }

    /// Calls `action` with the key as the target gets it.
    pub(super) fn with_target_key<T>(
        &self,
        key: &StoredKey<'_>,
        action: impl FnOnce(&StoredKey<'_>) -> T,
    ) -> T {
        let name = self.selection().target_key(key.name);
        let mut key = key.renamed(&name, |other| self.selection().target_key(other));
        if self.ttl_shift_ms > 0 {
            key.extend_ttls(self.ttl_shift_ms);
        }
        action(&key)
    }
}
