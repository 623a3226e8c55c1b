//! Distinguishes a running import from an `import-mode` that was left on.

use kvorum_node::Node;

use super::kind::ProblemKind;
use super::problems::{Found, Level, found, remedy};
use crate::import::is_mode_on;

/// The state of `import-mode` in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ImportState {
    Off,
    Running,
    Orphaned,
}

impl ImportState {
    /// `reports` has each server's [`has_importer`](crate::import::has_importer), or `None` if its version does not report it.
    pub(crate) fn of(node: &Node, mut reports: impl Iterator<Item = Option<bool>>) -> ImportState {
        if !is_mode_on(node) {
            ImportState::Off
        } else if reports.all(|has_importer| has_importer == Some(false)) {
            ImportState::Orphaned
        } else {
            ImportState::Running
        }
    }

    /// `address` is a client address of the cluster.
    pub(crate) fn problem(self, address: Option<&str>) -> Option<Found> {
        let (kind, level, title, action) = match self {
            ImportState::Off => return None,
            ImportState::Running => {
                (ProblemKind::ImportRunning, Level::Advice, "An import is in progress", "Finish the cutover")
            }
            ImportState::Orphaned => (
                ProblemKind::ImportOrphaned,
                Level::Risk,
                "import-mode is on, but no importer is running",
                "Rerun the import to resume it",
            ),
        };
        let means = "Eviction is suspended, and the keys of the import outlive their TTL. Without a selection, those are all keys.";
        let command = address.map(|address| format!("kvorum import --abandon --to {address}"));
        let remedies = vec![remedy(format!("{action}, or abandon the import and keep its keys:"), command)];
        Some(found(kind, level, title.to_owned(), None, means, remedies))
    }
}
