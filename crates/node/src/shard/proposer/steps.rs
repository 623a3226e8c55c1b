//! Proposes the steps of moves of slots, and pauses the writes for them. Steps go through the proposer, so that none comes between a trial and its
//! entry. They have their own limit of entries in flight, at the source, and take no place from clients.

use super::{ENTRY_BYTES, OVERHEAD_BYTES, Proposer};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use kvorum_cluster::{EntryBuilder, Feature, FeatureLevel, Step};
use kvorum_raft::wal::Purpose;
use std::collections::VecDeque;
use std::future::pending;
use tokio::sync::{mpsc, oneshot};

/// A request to the proposer.
pub(crate) enum Control {
    Propose(Steps),
    Pause(Pause),
    /// Writes wait while the redo stream has reached this offset.
    LimitRedo(Option<u64>),
}

/// Steps for one entry.
pub(crate) struct Steps {
    pub(crate) steps: Vec<Step>,
    /// The data of the last one.
    pub(crate) piece: Bytes,
    /// Gets the index of the entry, when that is applied.
    pub(crate) applied: oneshot::Sender<Result<u64, StepError>>,
}

/// Nothing but steps is proposed until `resumed` ends.
pub(crate) struct Pause {
    /// Told when no entry is in flight.
    pub(crate) drained: Option<oneshot::Sender<()>>,
    pub(crate) resumed: oneshot::Receiver<()>,
}

/// Why steps were not applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum StepError {
    /// Indefinite.
    #[error("the replica does not lead, or no majority answered in time")]
    NotLeader,
    /// Definite.
    #[error("the servers of the target have no room on their disks or in their memory")]
    Full,
}

/// The proposer's end of the requests.
pub(super) struct Controls {
    requests: mpsc::UnboundedReceiver<Control>,
    pause: Option<Pause>,
    redo_limit: Option<u64>,
    waiting: VecDeque<Steps>,
    pub(super) in_flight: FuturesUnordered<BoxFuture<'static, ()>>,
}

impl Controls {
    pub(super) fn new(requests: mpsc::UnboundedReceiver<Control>) -> Controls {
        Controls {
            requests,
            pause: None,
            redo_limit: None,
            waiting: VecDeque::new(),
            in_flight: FuturesUnordered::new(),
        }
    }

    /// The next steps; `None` after any other event. Steps are held while scripts wait for an idle log.
    pub(super) async fn next(&mut self, holds_steps: bool) -> Option<Steps> {
        if !holds_steps && !self.waiting.is_empty() {
            return self.waiting.pop_front();
        }
        let resumed = async {
            match &mut self.pause {
                Some(pause) => _ = (&mut pause.resumed).await,
                None => pending().await,
            }
        };
        tokio::select! {
            biased;
            () = resumed => self.pause = None,
            Some(()) = self.in_flight.next() => {}
            Some(request) = self.requests.recv() => match request {
                Control::Propose(steps) => self.waiting.push_back(steps),
                Control::Pause(pause) => self.pause = Some(pause),
                Control::LimitRedo(offset) => self.redo_limit = offset,
            },
        }
        None
    }

    pub(super) fn is_paused(&self) -> bool {
        self.pause.is_some()
    }

    /// No entry is in flight.
    pub(super) fn drained(&mut self) {
        let _ = self.pause.as_mut().and_then(|pause| pause.drained.take()).map(|drained| drained.send(()));
    }
}

impl Proposer {
    /// Whether a slot migration admits no further entry. Those in flight are not in the redo stream yet, and
    /// count as full.
    pub(super) fn is_throttled(&self, controls: &Controls, entries_in_flight: usize) -> bool {
        controls.redo_limit.is_some_and(|limit| {
            let recorded = self.replica.with(|machine| machine.keyspace().redo_offset());
            recorded + (entries_in_flight * ENTRY_BYTES) as u64 >= limit
        })
    }

    pub(super) async fn propose_steps(
        &self,
        Steps { steps, piece, applied }: Steps,
    ) -> Option<BoxFuture<'static, ()>> {
        let header = self.header();
        let is_full = || !self.may_grow() || self.is_out_of_memory(&header);
        let refusal = if !self.replica.is_configured()
            || !self.leads()
            || !header.feature_level.supports(Feature::SlotMigration)
        {
            Some(StepError::NotLeader)
        } else {
            let has_no_space = self.wal.admit(Purpose::Upkeep, piece.len() as u64).is_err();
            (has_no_space || !piece.is_empty() && is_full()).then_some(StepError::Full)
        };
        if let Some(error) = refusal {
            let _ = applied.send(Err(error));
            return None;
        }
        let mut builder = EntryBuilder::with_capacity(header, 4 * OVERHEAD_BYTES + piece.len());
        for (n, step) in (1..).zip(&steps) {
            builder.step(step, if n == steps.len() { &piece } else { &[] });
        }
        let activations = steps.iter().filter(|step| matches!(step, Step::Activate { .. })).count() as u64;
        let activations = self.replica.memory.expect_activations(activations);
        let proposal = self.group.propose(builder.finish().into(), None).await;
        Some(Box::pin(async move {
            let outcome = async { proposal?.await }.await;
            drop(activations);
            let _ = applied.send(outcome.map(|position| position.index).map_err(|_| StepError::NotLeader));
        }))
    }
}
