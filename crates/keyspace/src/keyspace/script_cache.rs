//! The compiled scripts and libraries of one replica. They are not replicated, and the least recently used ones give
//! way when the server's pool grants no more memory.

use super::scripts::Sha;
use crate::scratch;
use kvorum_script::{Library, RedisVersion, Script};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The limit on a server of any size.
const MAX_BYTES: usize = 32 << 20;

/// About what the map and the allocator add to an entry.
const ENTRY_BYTES: usize = 512;

#[derive(Debug)]
pub(super) enum Compiled {
    /// With its source.
    Script(Arc<Script>, Arc<[u8]>),
    /// The same for another shard's script, which must not be copied again.
    Copy(Arc<Script>, Arc<[u8]>),
    Library(Arc<Library>, RedisVersion),
}

impl Compiled {
    fn bytes(&self) -> usize {
        let bytes = match self {
            Compiled::Script(script, source) | Compiled::Copy(script, source) => {
                script.bytes() + source.len()
            }
            Compiled::Library(library, _) => library.bytes(),
        };
        ENTRY_BYTES + bytes
    }
}

#[derive(Debug, Default)]
pub(super) struct ScriptCache {
    /// By the SHA-1 of the source, with the number of the last use.
    entries: BTreeMap<Sha, (Compiled, u64)>,
    /// The change sequence at which the copies were last dropped.
    copies_dropped_at: u64,
    uses: u64,
    bytes: usize,
}

impl ScriptCache {
    /// Counts as a use.
    pub(super) fn get(&mut self, sha: &Sha) -> Option<&Compiled> {
        let (compiled, used) = self.entries.get_mut(sha)?;
        self.uses += 1;
        *used = self.uses;
        Some(compiled)
    }

    /// 0 for a script that is not cached.
    pub(super) fn last_use(&self, sha: &Sha) -> u64 {
        self.entries.get(sha).map_or(0, |(_, used)| *used)
    }

    pub(super) fn source(&self, sha: &Sha) -> Option<Arc<[u8]>> {
        let (Compiled::Script(_, source), _) = self.entries.get(sha)? else { return None };
        Some(Arc::clone(source))
    }

    /// The same, also for a copy.
    pub(super) fn any_source(&self, sha: &Sha) -> Option<Arc<[u8]>> {
        let (Compiled::Script(_, source) | Compiled::Copy(_, source), _) = self.entries.get(sha)? else {
            return None;
        };
        Some(Arc::clone(source))
    }

    /// The newest entry stays even if it exceeds the limit alone, because the next EVALSHA may depend on it.
    pub(super) fn add(&mut self, sha: Sha, compiled: Compiled) {
        self.remove(&sha);
        let granted = scratch::resize_script_cache((self.bytes + compiled.bytes()).min(MAX_BYTES));
        while self.bytes + compiled.bytes() > granted
            && let Some((&oldest, _)) = self.entries.iter().min_by_key(|(_, (_, used))| *used)
        {
            self.remove(&oldest);
        }
        self.uses += 1;
        self.bytes += compiled.bytes();
        self.entries.insert(sha, (compiled, self.uses));
    }

    /// Adds another shard's script, unless the copies were dropped after `missed_at`.
    pub(super) fn add_copy(&mut self, sha: Sha, script: Arc<Script>, source: &[u8], missed_at: u64) {
        if missed_at >= self.copies_dropped_at {
            let compiled = match self.source(&sha) {
                Some(original) => Compiled::Script(script, original),
                None => Compiled::Copy(script, source.into()),
            };
            self.add(sha, compiled);
        }
    }

    pub(super) fn drop_copies(&mut self, sequence: u64) {
        self.copies_dropped_at = sequence;
        self.remove_if(|compiled| matches!(compiled, Compiled::Copy(..)));
    }

    pub(super) fn drop_scripts(&mut self) {
        self.remove_if(|compiled| matches!(compiled, Compiled::Script(..) | Compiled::Copy(..)));
    }

    fn remove(&mut self, sha: &Sha) {
        self.bytes -= self.entries.remove(sha).map_or(0, |(compiled, _)| compiled.bytes());
    }

    fn remove_if(&mut self, is_unwanted: fn(&Compiled) -> bool) {
        self.entries.retain(|_, (compiled, _)| !is_unwanted(compiled));
        self.bytes = self.entries.values().map(|(compiled, _)| compiled.bytes()).sum();
        scratch::resize_script_cache(self.bytes);
    }
}
