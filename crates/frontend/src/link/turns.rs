//! Gives the batches of a link their places in the order of their connections.

use super::session::may_block;
use kvorum_cluster::Predecessor;
use kvorum_endpoint::Outcome;
use kvorum_endpoint::wire::{BatchRequest, CHAINED_LANES, Status, Tag};
use kvorum_replica::{Progress, Stage, Turn};
use std::sync::Arc;

/// The last batch in each lane that another may follow.
#[derive(Default)]
pub(super) struct Turns(Vec<Option<Arc<Progress>>>);

/// The turn of a running batch. If it is dropped before its end, the batch counts as failed.
pub(super) struct RunningTurn {
    pub(super) turn: Turn,
    has_run: bool,
}

impl Turns {
    /// `None` for a batch that neither follows another nor can be followed. `is_enabled` says whether the log and the
    /// router know chains.
    pub(super) fn enter(&mut self, request: &BatchRequest<'_>, is_enabled: bool) -> Option<RunningTurn> {
        let is_plain = is_enabled
            && !request.is_call
            && request.part.is_none()
            && !request.scope.is_cluster()
            && !may_block(&request.packed);
        let may_be_followed = is_plain && request.tag.lane < CHAINED_LANES;
        if !may_be_followed && request.follows.is_none() {
            return None;
        }
        let previous = request.follows.map(|tag| match self.find(request.session, tag) {
            Some(previous) if is_plain => Arc::clone(previous),
            _ => failed(request.session, tag),
        });
        let own = Progress::new(request.session, name(request.tag), request.databases.len());
        if may_be_followed {
            let lane = request.tag.lane as usize;
            self.0.resize(self.0.len().max(lane + 1), None);
            self.0[lane] = Some(Arc::clone(&own));
        }
        Some(RunningTurn { turn: Turn { own, previous }, has_run: false })
    }

    fn find(&self, session: u64, tag: Tag) -> Option<&Arc<Progress>> {
        self.0.get(tag.lane as usize)?.as_ref().filter(|it| it.session == session && it.name == name(tag))
    }
}

impl RunningTurn {
    /// Releases the successor, and tells the router whether the replies depend on those of the predecessor.
    pub(super) fn end(mut self, status: &mut Status) {
        let Status::Done(Outcome::Replies(replies)) = status else { return };
        let own = &self.turn.own;
        let was_queued = own.stage() == Stage::Queued;
        if self.turn.previous.is_some() && !was_queued {
            replies.provisos.get_or_insert_default().is_unlogged = true;
        }
        self.has_run = replies.count == own.commands;
        if self.has_run {
            own.set(if was_queued { Stage::Written } else { Stage::Read });
        }
    }
}

impl Drop for RunningTurn {
    fn drop(&mut self) {
        if !self.has_run {
            self.turn.own.set(Stage::Failed);
        }
    }
}

fn name(Tag { lane, number }: Tag) -> Predecessor {
    Predecessor { lane, number }
}

fn failed(session: u64, tag: Tag) -> Arc<Progress> {
    let progress = Progress::new(session, name(tag), 0);
    progress.set(Stage::Failed);
    progress
}
