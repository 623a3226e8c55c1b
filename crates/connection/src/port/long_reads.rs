//! The long reads that run on a port's replica or wait for their turn, and whether their clients have left.
//!
//! A connection runs its reads in its own task, so it cannot watch its socket meanwhile. It hands the read a
//! duplicate instead. The client of a link is watched by its endpoint, which cancels the batch.

use crate::client::Client;
use crate::stats::clock;
use kvorum_keyspace::Command;
use kvorum_platform::net::{Hangup, hangup};
use kvorum_replica::LongRead;
use parking_lot::Mutex;
use socket2::Socket;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// A read asks the kernel this often about its client.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The long reads of a port, the oldest first.
#[derive(Debug, Default)]
pub struct LongReads(Mutex<Vec<Weak<RunningRead>>>);

/// Who waits for a read.
#[derive(Debug)]
pub(super) enum ReadClient {
    /// A connection of this port.
    Connection(Arc<Client>),
    /// A batch of a link.
    Link(CancellationToken),
    /// Another server, which does not tell when its client leaves.
    Server,
}

/// A read that has not ended.
#[derive(Clone, Copy, Debug)]
pub struct UnfinishedRead {
    /// The name of its command.
    pub command: &'static str,
    /// How long ago it began to wait for its turn.
    pub time: Duration,
}

#[derive(Debug)]
struct RunningRead {
    command: &'static str,
    began: Instant,
    client: ReadClient,
    socket: Mutex<Option<WatchedSocket>>,
}

#[derive(Debug)]
struct WatchedSocket {
    socket: Socket,
    next_poll: Instant,
}

impl LongReads {
    /// Lists a read until the result is dropped.
    pub(super) fn begin(&self, command: &'static Command, client: ReadClient) -> Arc<dyn LongRead> {
        if let ReadClient::Connection(client) = &client {
            // The connection records its commands only after they have run.
            client.record_command(command.name);
        }
        let read = Arc::new(RunningRead {
            command: command.name,
            began: clock::now(),
            client,
            socket: Mutex::default(),
        });
        let mut reads = self.0.lock();
        reads.retain(|read| read.strong_count() > 0);
        reads.push(Arc::downgrade(&read));
        read
    }

    /// Lets the long read of a connection watch its socket, if it has one. Without a free file descriptor, the read runs to its end.
    pub fn watch(&self, client: &Arc<Client>, socket: &Socket) {
        let is_own = |read: &Arc<RunningRead>| matches!(&read.client, ReadClient::Connection(own) if Arc::ptr_eq(own, client));
        let Some(read) = self.0.lock().iter().filter_map(Weak::upgrade).find(is_own) else { return };
        let mut watched = read.socket.lock();
        if watched.is_none() {
            *watched = socket.try_clone().ok().map(|socket| WatchedSocket { socket, next_poll: read.began });
        }
    }

    pub fn len(&self) -> usize {
        self.0.lock().iter().filter(|read| read.strong_count() > 0).count()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn longest(&self) -> Option<UnfinishedRead> {
        let oldest = self.0.lock().iter().find_map(Weak::upgrade)?;
        Some(UnfinishedRead { command: oldest.command, time: clock::since(oldest.began) })
    }
}

impl LongRead for RunningRead {
    fn is_abandoned(&self) -> bool {
        let client = match &self.client {
            ReadClient::Connection(client) => client,
            ReadClient::Link(cancellation) => return cancellation.is_cancelled(),
            ReadClient::Server => return false,
        };
        let now = clock::now();
        let mut watched = self.socket.lock();
        if let Some(watched) = watched.as_mut().filter(|watched| watched.next_poll <= now) {
            watched.next_poll = now + POLL_INTERVAL;
            match hangup(&watched.socket) {
                Some(Hangup::Complete) => return true,
                Some(Hangup::Sending) => client.record_end_of_input(now),
                None => {}
            }
        }
        client.is_killed() || client.counts_as_gone_at().is_some_and(|at| at <= now)
    }
}
