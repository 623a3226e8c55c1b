//! Connects the coordinator, which needs base backups, with the schedule, which takes them.

use super::marks::LogMark;
use kvorum_node::BackupCut;
use parking_lot::Mutex;

/// The state that both share.
#[derive(Default)]
pub(crate) struct BaseBackups(Mutex<State>);

#[derive(Default)]
struct State {
    /// The coordinator has a history, or has failed to get one.
    has_started: bool,
    is_wanted: bool,
    is_running: bool,
    has_run_since_mark: bool,
    offered: Option<OfferedBase>,
}

/// A complete backup that is not part of a history yet.
#[derive(Clone)]
pub(super) struct OfferedBase {
    pub(super) folder: String,
    pub(super) mark: LogMark,
}

impl BaseBackups {
    /// Whether a history is about to begin, for which an earlier backup would be useless.
    pub(crate) fn is_starting(&self) -> bool {
        !self.0.lock().has_started
    }

    /// Whether the current history needs a backup now.
    pub(crate) fn is_wanted(&self) -> bool {
        let state = self.0.lock();
        state.is_wanted && state.offered.is_none()
    }

    /// Whether the last backup still waits for the coordinator.
    pub(crate) fn has_offer(&self) -> bool {
        self.0.lock().offered.is_some()
    }

    pub(crate) fn begin_backup(&self) {
        self.0.lock().is_running = true;
    }

    /// Takes the folder and cut of the backup, if it is complete.
    pub(crate) fn end_backup(&self, complete: Option<(&str, &BackupCut)>) {
        let mut state = self.0.lock();
        // The history or its coordinator may have changed meanwhile.
        let is_known = std::mem::take(&mut state.is_running);
        state.has_run_since_mark = true;
        if let Some((folder, cut)) = complete.filter(|_| is_known) {
            state.offered = LogMark::of(cut).map(|mark| OfferedBase { folder: folder.to_owned(), mark });
            // Another backup would be no base either, until marks succeed again.
            state.is_wanted = false;
        }
    }

    /// Whether a backup may have been cut since the last call.
    pub(super) fn take_activity(&self) -> bool {
        let mut state = self.0.lock();
        std::mem::take(&mut state.has_run_since_mark) || state.is_running
    }

    pub(super) fn offered(&self) -> Option<OfferedBase> {
        self.0.lock().offered.clone()
    }

    /// The offer has been stored or rejected.
    pub(super) fn settle(&self, base: &OfferedBase) {
        let mut state = self.0.lock();
        state.offered.take_if(|offered| offered.folder == base.folder);
        state.is_wanted = false;
    }

    /// A history has begun. Backups that began before it cannot be its base.
    pub(super) fn discard(&self) {
        let mut state = self.0.lock();
        state.offered = None;
        state.is_running = false;
    }

    pub(super) fn request(&self) {
        self.0.lock().is_wanted = true;
    }

    pub(super) fn started(&self) {
        self.0.lock().has_started = true;
    }

    /// This server no longer coordinates.
    pub(super) fn reset(&self) {
        *self.0.lock() = State::default();
    }
}
