//! Names JSON and the probabilistic types in reports.

use std::fmt;

use kvorum_keyspace::{DecodeError, ModuleKind};

use crate::report::grouped;

/// The singular and the plural.
fn nouns(kind: ModuleKind) -> (&'static str, &'static str) {
    match kind {
        ModuleKind::Json => ("JSON document", "JSON documents"),
        ModuleKind::Bloom => ("Bloom filter", "Bloom filters"),
        ModuleKind::Cuckoo => ("Cuckoo filter", "Cuckoo filters"),
        ModuleKind::CountMin => ("Count-Min sketch", "Count-Min sketches"),
        ModuleKind::TopK => ("Top-K list", "Top-K lists"),
        ModuleKind::TDigest => ("t-digest", "t-digests"),
    }
}

pub(crate) fn plural(kind: ModuleKind) -> &'static str {
    nouns(kind).1
}

/// The type for which TYPE returns this name.
pub(crate) fn by_type_name(name: &str) -> Option<ModuleKind> {
    ModuleKind::ALL.into_iter().find(|kind| kind.name() == name)
}

/// Names, in the plural, the values that fail with this error.
pub(super) fn undecodable(kind: ModuleKind, error: DecodeError) -> String {
    let values = plural(kind);
    match error {
        DecodeError::Malformed => format!("corrupt {values}"),
        DecodeError::Version(version) => format!("{values} in format version {version}"),
        DecodeError::Limit(limit) => format!("{values} that exceed the limit on {limit}"),
        DecodeError::OutOfMemory => format!("{values} that exceed the available memory"),
    }
}

/// The number of keys of each type, in the order of [`ModuleKind::ALL`].
#[derive(Default)]
pub(crate) struct ModuleCounts([u64; ModuleKind::ALL.len()]);

impl ModuleCounts {
    pub(crate) fn add(&mut self, added: Option<ModuleKind>) {
        if let Some(index) = ModuleKind::ALL.into_iter().position(|kind| Some(kind) == added) {
            self.0[index] += 1;
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.present().next().is_none()
    }

    pub(crate) fn has_json(&self) -> bool {
        self.present().any(|(kind, _)| kind == ModuleKind::Json)
    }

    pub(crate) fn has_probabilistic(&self) -> bool {
        self.present().any(|(kind, _)| kind != ModuleKind::Json)
    }

    fn present(&self) -> impl Iterator<Item = (ModuleKind, u64)> {
        ModuleKind::ALL.into_iter().zip(self.0).filter(|(_, count)| *count > 0)
    }
}

impl fmt::Display for ModuleCounts {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        for (kind, count) in self.present() {
            let (singular, plural) = nouns(kind);
            write!(out, "{separator}{} {}", grouped(count), if count == 1 { singular } else { plural })?;
            separator = ", ";
        }
        Ok(())
    }
}
