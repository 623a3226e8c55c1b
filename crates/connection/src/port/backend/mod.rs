//! The replica behind a port, as connections use it.
//!
//! [`Backend`] is the data path, and [`ReplicaAdmin`] has the administrative operations. Both are traits so
//! that connection tests can script failures and delays.

pub mod absent;
pub mod admin;

use self::admin::ReplicaAdmin;
use crate::port::outcome::BatchOutcome;
use crate::port::pause::ScriptFlags;
use futures::future::BoxFuture;
use kvorum_cluster::{ReplicaId, View};
use kvorum_keyspace::Slot;
use kvorum_replica::{Batch, Publication, ReadError, ReplySink};
use std::any::Any;
use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Why a submitted batch has no replies.
#[derive(Debug)]
pub enum Failure {
    /// Definite: no leader, so none of its commands ran. Returns the batch.
    NotLeader(Batch),
    /// Definite: the leader holds such commands, for example because of CLIENT PAUSE. Ask again at `until`.
    Paused { batch: Batch, until: Instant },
    /// Definite: none of its commands ran, but they may on another attempt.
    NotRun,
    /// Definite: none of its commands ran, because the one with this index needs the coordinator. Only links get this.
    CrossSlot(usize),
    /// Indefinite: its writes may or may not have run.
    Unknown,
    /// Definite: none of its commands ran, and each is answered with this error.
    Refused(Cow<'static, str>),
}

/// The data path of the replica behind a port. The methods without a future answer quickly.
///
/// Commands of the server get it as `dyn Backend`. Only connections run batches, so those methods need no
/// `dyn`.
pub trait Backend: Any + Send + Sync + 'static {
    /// This server's view of the cluster.
    fn view(&self) -> Arc<View>;

    /// The id of the replica.
    fn id(&self) -> ReplicaId;

    /// Resolves when there may be another leader.
    fn leadership_changes(&self) -> BoxFuture<'static, ()>;

    /// Runs reads on the leader; they are linearizable. On an error, `out` is unchanged.
    fn read(
        &self,
        batch: &Batch,
        out: &mut BatchOutcome,
    ) -> impl Future<Output = Result<(), ReadError>> + Send
    where
        Self: Sized;

    /// Runs reads on a follower's state; all of them had arrived at `arrived`. On an error, `out` is
    /// unchanged.
    fn read_on_follower(
        &self,
        batch: &Batch,
        arrived: Instant,
        out: &mut BatchOutcome,
    ) -> impl Future<Output = Result<(), ReadError>> + Send
    where
        Self: Sized;

    /// Submits a batch to the log. The first poll of the future decides its place among the batches of this
    /// connection.
    fn submit(
        &self,
        batch: Batch,
        out: Box<BatchOutcome>,
    ) -> impl Future<Output = Result<Box<BatchOutcome>, Failure>> + Send + 'static
    where
        Self: Sized;

    /// Sends a message to the subscribers of the other servers.
    fn publish(&self, publication: &Publication);

    /// Whether publishers should wait, because the other servers have not taken their earlier messages yet.
    fn publishing_lags(&self) -> bool;

    /// Whether commands that may grow the data are refused now because of `maxmemory`.
    fn is_full(&self) -> bool;

    /// The error for a client, if another's script has kept the shard's writes waiting for at least this
    /// long.
    fn busy(&self, client: u64, threshold: Duration) -> Option<&'static str>;

    /// Number of commands that waited for a key and were served here so far.
    fn served_waiters(&self) -> u64;

    /// Ends the wait of a command for a key. Returns whether it was still waiting, and now certainly gets
    /// nothing.
    fn stop_waiting(&self, waiter: u64) -> BoxFuture<'static, bool>;

    /// Has the leader run a batch for one database. Only for a replica that does not lead.
    fn forward(
        &self,
        db: u16,
        batch: Batch,
        out: Box<BatchOutcome>,
    ) -> impl Future<Output = Result<Box<BatchOutcome>, Failure>> + Send + 'static
    where
        Self: Sized;

    /// If the shard no longer owns this slot, waits until clients can be redirected to the new owner.
    fn await_new_owner(&self, slot: Slot) -> BoxFuture<'static, ()>;

    /// Whether a replica is there. The endpoint has none, and neither has a data port whose replica has left.
    fn has_data(&self) -> bool;

    /// The scripts of the replica, or with `of_any_replica` those of the server's first one.
    fn scripts(&self, of_any_replica: bool) -> Option<ScriptFlags>;

    /// Resolves when each shard whose leader has just died has another one.
    fn dead_leaders_replaced(&self) -> BoxFuture<'static, ()>;

    /// The operations of administrative commands.
    fn admin(&self) -> &dyn ReplicaAdmin;
}

/// The sink that the connection submitted with a batch.
pub fn own(out: Box<dyn ReplySink>) -> Box<BatchOutcome> {
    (out as Box<dyn Any>).downcast().expect("a batch comes back with the sink it went with")
}
