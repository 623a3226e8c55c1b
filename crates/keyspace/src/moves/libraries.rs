//! The function libraries that arrive with migrating slots, from level 3 on.
//!
//! Contract: the target's own libraries do not change before it takes the slots. For each library, the change
//! that the target has seen last wins, whether it came in the source's stream or from a client of the target.

use crate::{
    Error, Keyspace, RestoreError,
    keyspace::scripts::Scripts,
    read_number,
    snapshot::chunks::{Chunks, read_text},
};
use std::{collections::BTreeSet, io::BufRead, sync::Arc};

/// The names of the staged libraries that the target installs together with the slots.
#[derive(Clone, Default, Debug)]
pub(crate) struct IncomingLibraries(BTreeSet<String>);

impl IncomingLibraries {
    /// Follows the source's libraries from `before` to `after`. A target without slots is not in CLUSTER
    /// SLOTS and misses deployments, so its own code is no reason to reject a library.
    ///
    /// # Errors
    /// When the target uses the name of a library or of a function for other code.
    pub(super) fn update(
        &mut self,
        [before, after]: [&Scripts; 2],
        target: &Scripts,
        target_has_slots: bool,
    ) -> Result<(), Error> {
        self.0.retain(|name| after.libraries().contains_key(name));
        for (name, library) in after.libraries() {
            let is_in = |scripts: &Scripts| {
                scripts.libraries().get(name).is_some_and(|other| other.source == library.source)
            };
            if is_in(before) {
                continue;
            }
            if target_has_slots && !before.libraries().contains_key(name) && !is_in(target) {
                target.admit_library(library, false)?;
            }
            self.0.insert(name.clone());
        }
        self.install(after, &mut target.clone())
    }

    /// Adds the libraries to those of the target.
    ///
    /// # Errors
    /// When a library was left out, because another one has one of its functions.
    pub(super) fn install(&self, staged: &Scripts, target: &mut Scripts) -> Result<(), Error> {
        // A function may have moved from one of these libraries to another.
        for name in &self.0 {
            target.remove_library(name);
        }
        let mut outcome = Ok(());
        for library in self.0.iter().filter_map(|name| staged.libraries().get(name)) {
            match target.admit_library(library, false) {
                Ok(()) => target.add_library(Arc::clone(library)),
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    pub(super) fn write(&self, out: &mut Chunks<'_>) {
        out.number(self.0.len() as u64);
        for name in &self.0 {
            out.text(name.as_bytes());
        }
    }

    pub(super) fn restore<R: BufRead>(from: &mut R) -> Result<IncomingLibraries, RestoreError> {
        let mut names = BTreeSet::new();
        for _ in 0..read_number(from)? {
            let name = String::from_utf8(read_text(from)?).ok().filter(|name| names.last() < Some(name));
            names.insert(name.ok_or(RestoreError::Malformed("an invalid name of a staged library"))?);
        }
        Ok(IncomingLibraries(names))
    }
}

impl Keyspace {
    /// A client has loaded or deleted this library, or flushed all, so the staged version is outdated.
    pub(crate) fn supersede_incoming(&mut self, name: Option<&str>) {
        // A trial is rolled back, and its commands come here again.
        if let Some(incoming) = self.incoming.as_mut().filter(|_| self.journal.is_none()) {
            incoming.0.retain(|staged| name.is_some_and(|name| name != staged));
        }
    }
}
