//! Logs an endpoint's part of a round without running it, and waits for what becomes of it.

use super::marks::Holder;
use super::{PartClient, WaitingBatch, payload};
use crate::control::cancellation::Cancellation;
use crate::shard::Shard;
use crate::shard::proposer::submission::SubmitError;
use kvorum_cluster::{BatchTag, Feature, FeatureLevel, PartId, RoundPart, ShardId, ShardMachine};
use kvorum_keyspace::Flags;
use kvorum_replica::{Batch, ReplySink};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// No further part is prepared while those of a shard take this much memory.
const PREPARED_BYTES: u64 = 64 << 20;
/// Behind a script that has run this long, a part would only keep the slots of the other shards waiting.
const LONG_SCRIPT: Duration = Duration::from_millis(50);

/// The conditions of a part.
#[derive(Clone, Debug)]
pub struct PartTerms {
    /// The shard that will decide it.
    pub coordinator: ShardId,
    /// How long its endpoint waits for the other parts. After twice that time, the part counts as an orphan.
    pub prepare_timeout: Duration,
    /// The name of its user.
    pub user: Vec<u8>,
}

/// Why a part has no replies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PartError {
    /// Definite: the shard cannot prepare it now, or has dropped it.
    #[error("the part has not run")]
    NotRun,
    /// Definite: its commands must run in a smaller round, or without one.
    #[error("the part does not fit into a round")]
    Declined,
    /// Indefinite: closing its session settles it.
    #[error("the part may have run")]
    InDoubt,
    /// Indefinite: it is still prepared, and the coordinator does not answer.
    #[error("the part may still run")]
    Undecided,
}

/// A part that waits for the coordinator. Dropping this leaves it prepared.
pub struct Prepared {
    id: PartId,
    tag: BatchTag,
    shard: Shard,
    replied: oneshot::Receiver<Result<Box<dyn ReplySink>, SubmitError>>,
}

impl Shard {
    /// Logs a session's batch as the part of a round. It never waits for a mark or a lock.
    ///
    /// # Errors
    /// [`PartError::NotRun`] or [`PartError::Declined`]. Nobody knows the ID of such a part, so it is never decided.
    pub async fn prepare(
        &self,
        mut batch: Batch,
        out: Box<dyn ReplySink>,
        terms: PartTerms,
    ) -> Result<Prepared, PartError> {
        let replica = &self.0.replica;
        let tag = batch.tag().ok_or(PartError::NotRun)?;
        let topology = self.0.admission.views.current().map(|view| Arc::clone(&view.topology));
        let topology =
            topology.filter(|it| it.shard(terms.coordinator).is_some()).ok_or(PartError::NotRun)?;
        let is_stalled = replica.scripts.stalled(0).is_some_and(|(time, _)| time > LONG_SCRIPT);
        if !self.level().supports(Feature::PreparedRounds)
            || self.0.displacement.reason().is_some()
            || is_stalled
        {
            return Err(PartError::NotRun);
        }
        if batch.may_wait() || batch.large(self.0.chunk_bytes).is_some() {
            return Err(PartError::Declined);
        }
        let footprint = batch.footprint(&*out);
        let client =
            PartClient { user: terms.user, is_resp3: tag.is_resp3, crosses_slots: out.crosses_slots() };
        let logged = async {
            let _unpaused = self.epochs().locking.read().await;
            let payload = self.check_part(&batch, &client).await?;
            let mark = self.local_rounds().marks.add(Arc::new(footprint.clone()), Holder::ProposedPart);
            let coordinator = terms.coordinator;
            let step = RoundPart::Prepare {
                tag,
                coordinator,
                version: topology.version,
                footprint,
                payload: &payload,
            };
            self.log_marking([step], Some(mark)).await.ok().and_then(Result::ok).ok_or(PartError::NotRun)
        };
        timeout(self.0.write_timeout, logged).await.map_err(|_| PartError::NotRun)??;
        replica.take_precautions(&mut batch);
        let (reply, replied) = oneshot::channel();
        let mut parts = self.local_rounds().parts.lock();
        let (id, part) =
            parts.iter_mut().rfind(|(_, part)| part.replicated.tag == tag).ok_or(PartError::NotRun)?;
        part.overdue_at = self.0.environment.now() + 2 * terms.prepare_timeout;
        part.waiting = Some(WaitingBatch { batch, out, reply });
        Ok(Prepared { id: *id, tag, shard: self.clone(), replied })
    }

    /// Checks what `Run` can no longer refuse. Returns the payload.
    async fn check_part(&self, batch: &Batch, client: &PartClient) -> Result<Vec<u8>, PartError> {
        let grows_split = batch
            .iter()
            .any(|it| it.command.flags.has(Flags::SPLIT_WRITE) && it.command.flags.has(Flags::DENYOOM));
        let mut limit_bytes = u64::MAX;
        if grows_split {
            let (budget, is_full) = self.0.admission.limits();
            limit_bytes = if is_full.is_some() { 0 } else { budget.max_memory.min(budget.ceiling) };
        }
        let check = |machine: &ShardMachine| {
            let keyspace = machine.keyspace();
            let prepared_bytes = machine.rounds().memory_bytes();
            let is_full = grows_split
                && (keyspace.used_memory() + prepared_bytes >= limit_bytes
                    || keyspace.full_databases().check(0).is_err());
            if is_full
                || keyspace.check_writable().is_err()
                || prepared_bytes > PREPARED_BYTES
                || !machine.fits_part(batch.commands())
            {
                return Err(PartError::Declined);
            }
            Ok(payload::encode(batch, client, keyspace))
        };
        self.0.replica.with_when_free(check).await
    }
}

impl Prepared {
    /// What the endpoint passes to the coordinator.
    pub fn id(&self) -> PartId {
        self.id
    }

    /// Waits for its replies. `discarded` resolves if its endpoint promises that it will never be decided.
    ///
    /// # Errors
    /// See [`PartError`].
    pub async fn outcome(self, discarded: impl Future<Output = ()>) -> Result<Box<dyn ReplySink>, PartError> {
        let Prepared { id, tag, shard, replied } = self;
        let started = Cancellation::default();
        started.start();
        let discard = async {
            discarded.await;
            let waiting = shard.local_rounds().parts.lock().get_mut(&id).and_then(|part| part.waiting.take());
            if waiting.is_none() {
                std::future::pending::<()>().await;
            }
            drop(shard.log_round_steps([RoundPart::Drop(id)]));
        };
        tokio::select! {
            biased;
            () = discard => Err(PartError::NotRun),
            outcome = shard.outcome(replied, &started, (0, Duration::MAX)) => outcome.map_err(|_| shard.fate_of(id, tag)),
        }
    }
}

impl Shard {
    /// What can be said of a part whose replies have not come.
    fn fate_of(&self, id: PartId, tag: BatchTag) -> PartError {
        let fate = self.0.replica.with_loaded(|machine| {
            // Only this leader can have run or dropped it while its session is open.
            if !machine.sessions().is_open(tag.session) {
                PartError::InDoubt
            } else if machine.rounds().is_prepared(id) {
                if self.serves_for_sure() { PartError::Undecided } else { PartError::InDoubt }
            } else if machine.sessions().is_marked(tag) {
                PartError::InDoubt
            } else {
                PartError::NotRun
            }
        });
        fate.unwrap_or(PartError::InDoubt)
    }
}
