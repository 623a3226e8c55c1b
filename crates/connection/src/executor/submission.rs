//! Hands a batch to its replica. The ways differ in which task may wait, and in where the replies go.

use crate::port::backend::{Backend, Failure};
use crate::port::outcome::BatchOutcome;
use crate::port::pause::ScriptFlags;
use kvorum_keyspace::Sink;
use kvorum_replica::{Batch, ReadError};
use std::mem::take;
use std::ops::DerefMut;
use std::time::Instant;

/// A replica, and the sink for the replies of one batch.
pub trait Submission {
    type Sink: DerefMut<Target = BatchOutcome>;

    /// Tells a pause which scripts only read. Without it, all of them are held.
    fn scripts(&self) -> Option<ScriptFlags> {
        None
    }

    /// Only [`execute`](crate::executor::execute) calls this.
    fn run(self, batch: &mut Batch) -> impl Future<Output = Result<Self::Sink, Failure>> + Send;
}

/// Queues a batch behind the earlier ones of its connection, so that even a read sees their writes.
pub(crate) struct Pipelined<'a, R> {
    pub replica: &'a R,
    pub out: Box<BatchOutcome>,
}

impl<R: Backend> Submission for Pipelined<'_, R> {
    type Sink = Box<BatchOutcome>;

    fn run(self, batch: &mut Batch) -> impl Future<Output = Result<Self::Sink, Failure>> + Send {
        self.replica.submit(take(batch), self.out)
    }
}

/// Reads into the output buffer of a connection that has no earlier request pending.
pub(crate) struct DirectRead<'a, R> {
    pub replica: &'a R,
    /// On a follower: a time by which all requests had arrived.
    pub(crate) on_follower: Option<Instant>,
    pub out: &'a mut BatchOutcome,
}

impl<'a, R: Backend> Submission for DirectRead<'a, R> {
    type Sink = &'a mut BatchOutcome;

    async fn run(self, batch: &mut Batch) -> Result<Self::Sink, Failure> {
        let read = match self.on_follower {
            Some(arrived) => self.replica.read_on_follower(batch, arrived, self.out).await,
            None => self.replica.read(batch, self.out).await,
        };
        match read {
            Ok(()) => {}
            Err(
                ReadError::NotLeader
                | ReadError::SessionClosed
                | ReadError::SlotLocked
                | ReadError::CrossSlot(_),
            ) => return Err(Failure::NotRun),
            Err(ReadError::TooStale) => {
                for _ in 0..batch.len() {
                    self.out.error(kvorum_replica::MASTER_DOWN.as_bytes());
                }
            }
        }
        Ok(self.out)
    }
}
