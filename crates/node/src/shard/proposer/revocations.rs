//! Ends [revoked](crate::Revoker) waits ahead of all batches that are not proposed yet.

use super::submission::{Submission, SubmitError};
use kvorum_keyspace::NullSink;
use kvorum_keyspace::command::blocking;
use kvorum_replica::{Batch, ReplySink};
use tokio::sync::oneshot::{self, error::TryRecvError};

/// Keeps a batch far below the size of an entry.
const WAITS_PER_BATCH: usize = 256;

type Outcome = oneshot::Receiver<Result<Box<dyn ReplySink>, SubmitError>>;

/// Holds the receivers of these batches, without which the proposer would drop them as unwanted.
#[derive(Default)]
pub(super) struct Revocations(Vec<Outcome>);

impl Revocations {
    pub(super) fn prepend(&mut self, revoked: &[u64], waiting: &mut Vec<Submission>) {
        self.0.retain_mut(|outcome| matches!(outcome.try_recv(), Err(TryRecvError::Empty)));
        for waiters in revoked.chunks(WAITS_PER_BATCH) {
            let mut batch = Batch::new();
            for waiter in waiters {
                let (command, args) = blocking::stop(*waiter);
                batch.push(command, 0, &args.each_ref().map(Vec::as_slice));
            }
            let (reply, outcome) = oneshot::channel();
            self.0.push(outcome);
            waiting.insert(0, Submission::new(batch, Box::new(NullSink), reply));
        }
    }
}
