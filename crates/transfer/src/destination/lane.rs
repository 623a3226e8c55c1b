//! A thread that sends the requests of one stream to one shard, in their order.
//!
//! Contract: a request counts as done only when all its replies are good. After any error, all requests that are not done are sent again, on a
//! new connection to the leader.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

use kvorum_resp::client::ErrorCode;
use parking_lot::{Condvar, Mutex};

use super::batch::Request;
use super::lease::WriteLease;
use super::marker::Scope;
use super::{Leader, Target};
use crate::error::{Context, Error, Result};
use crate::net::retry::{Retry, lacks_server_memory};

/// Requests that are sent before the first is answered.
const WINDOW: usize = 8;

/// The requests of all lanes of a stream that are not done.
#[derive(Default)]
pub(super) struct Backlog {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    bytes: u64,
    failure: Option<Arc<Error>>,
}

impl Backlog {
    /// Waits until at most this number of bytes is left, or a lane has failed.
    pub(super) fn wait(&self, most_bytes: u64) -> Result<()> {
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, |state| state.bytes > most_bytes && state.failure.is_none());
        match &state.failure {
            Some(failure) => Err(Error::Delivery(Arc::clone(failure))),
            None => Ok(()),
        }
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state.lock());
        self.changed.notify_all();
    }
}

/// The thread ends when this is dropped.
pub(super) struct Lane {
    requests: Sender<Request>,
    backlog: Arc<Backlog>,
}

impl Lane {
    pub(super) fn start(
        target: &Arc<Target>,
        scope: &Scope,
        lease: Option<WriteLease>,
        backlog: &Arc<Backlog>,
    ) -> Result<Lane> {
        let (requests, receiver) = channel();
        let shared = Arc::clone(backlog);
        let target = Arc::clone(target);
        let leader = scope.leader(&target);
        let work = move || {
            if let Err(error) = deliver(&target, leader, lease, &receiver, &shared) {
                shared.change(|state| state.failure = Some(Arc::new(error)));
            }
        };
        std::thread::Builder::new().name("lane".to_owned()).spawn(work)?;
        Ok(Lane { requests, backlog: Arc::clone(backlog) })
    }

    /// Queues a request. The caller bounds the queue with [`Backlog::wait`], which also tells it when the lane has failed.
    pub(super) fn send(&self, request: Request) {
        self.backlog.state.lock().bytes += request.len();
        _ = self.requests.send(request);
    }
}

fn deliver(
    target: &Target,
    mut leader: Leader,
    mut lease: Option<WriteLease>,
    requests: &Receiver<Request>,
    backlog: &Backlog,
) -> Result<()> {
    let (mut window, mut sent, mut retry) = (VecDeque::new(), 0, Retry::default());
    let window_len = if lease.is_some() { 1 } else { WINDOW };
    loop {
        if window.is_empty() {
            let Ok(request) = requests.recv() else { return Ok(()) };
            window.push_back(request);
        }
        window.extend(requests.try_iter().take(window_len - window.len()));
        let outcome = leader.attempt(|connection| {
            if sent == 0 {
                connection.renew_login()?;
            }
            if let Some(lease) = &lease {
                lease.send(connection, &window[0])?;
                sent = 1;
            }
            let mut parts = window.range(sent..).flat_map(|request| &request.parts);
            let written: Result<()> =
                parts.try_for_each(|part| part.pass(|piece| Ok(connection.client.send_encoded(piece)?)));
            // A server that closes the connection may have said why.
            let answered = (0..window[0].replies).try_for_each(|command| {
                let reply = connection.client.read_reply();
                reply.map(drop).map_err(|error| Error::from(error).at_key(window[0].key_of(command)))
            });
            answered.and(written).on_server("write", &connection.address)
        });
        match outcome {
            Ok(()) => {
                let done = window.pop_front().map_or(0, |request| request.len());
                (sent, retry) = (window.len(), Retry::default());
                backlog.change(|state| state.bytes -= done);
            }
            Err(error) => {
                sent = 0;
                if let Some(lease) = &mut lease {
                    lease.abandon();
                }
                if error.code() == Some(ErrorCode::Moved) {
                    target.check_slots()?;
                }
                if can_await_memory(&window[0], &error) {
                    retry.await_memory(error)?;
                } else {
                    retry.after(error)?;
                }
            }
        }
    }
}

/// A pipeline can always be repeated, and a script if it has recorded where it stopped.
fn can_await_memory(request: &Request, error: &Error) -> bool {
    let Some(reply) = error.reply() else { return false };
    let is_repeatable = request.is_pipeline() || reply.as_bytes().starts_with(b"IMPORTFAILED ");
    is_repeatable && lacks_server_memory(reply.as_bytes())
}
