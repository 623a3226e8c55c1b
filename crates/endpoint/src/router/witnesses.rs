//! The connections of a link's task to the followers of its shard.

use super::task::CONNECT_TIMEOUT;
use crate::link::ShardLink;
use crate::transport::{ConnectError, Transport};
use crate::wire::{FrameReader, LinkError, LinkSocket, LinkStream, Response, SizeLimit};
use futures::FutureExt;
use futures::future::BoxFuture;
use kvorum_cluster::{Ballot, ReplicaId, ShardId};
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::time::{Instant, timeout};
use tracing::debug;

/// No answer of a witness is longer.
const ANSWER_BYTES: usize = 128;

#[derive(Default)]
pub(super) struct WitnessConnections {
    /// With their IDs.
    open: Vec<(u64, Io)>,
    inputs: Vec<(u64, Input)>,
}

enum Io {
    Connecting(BoxFuture<'static, Result<LinkStream, ConnectError>>),
    Up(LinkSocket),
}

enum Input {
    Vote(u64, Option<(ReplicaId, Ballot)>),
    Failed,
}

impl WitnessConnections {
    /// Reads once from each. Returns whether there may be more.
    pub(super) fn receive(&mut self, cx: &mut Context<'_>) -> bool {
        let mut has_more = false;
        self.each(|id, io, inputs| {
            match io {
                Io::Connecting(connecting) => {
                    let Poll::Ready(stream) = connecting.poll_unpin(cx) else { return Ok(()) };
                    let reader = FrameReader::new(|| Box::new(SizeLimit(0)));
                    *io = Io::Up(LinkSocket::new(stream.map_err(io::Error::other)?, reader));
                }
                Io::Up(socket) => {
                    if socket.poll_read(cx)?.is_pending() {
                        return Ok(());
                    }
                    while let Some(frame) = socket.reader.next(ANSWER_BYTES)? {
                        let Response::Vote(question, vote) = Response::decode(&frame)? else {
                            return Err(LinkError::Invalid("message order"));
                        };
                        inputs.push((id, Input::Vote(question, vote)));
                    }
                }
            }
            has_more = true;
            Ok(())
        });
        has_more
    }

    /// Passes on what has happened.
    pub(super) fn inform(&mut self, link: &mut ShardLink, now: Instant) {
        for (id, input) in self.inputs.drain(..) {
            match input {
                Input::Vote(question, vote) => link.on_vote(id, question, vote, now),
                Input::Failed => link.witnesses.on_failure(id, now),
            }
        }
    }

    /// Opens and closes connections as the link wants, and takes its questions. Returns whether one is new.
    pub(super) fn follow(
        &mut self,
        link: &mut ShardLink,
        transport: &Arc<dyn Transport>,
        shard: ShardId,
    ) -> bool {
        let wanted = &mut link.witnesses.connected;
        self.open.retain(|(id, _)| wanted.iter().any(|witness| witness.connection == *id));
        let before = self.open.len();
        for witness in wanted {
            match self.open.iter_mut().find(|(id, _)| *id == witness.connection) {
                Some((_, Io::Up(socket))) if !witness.out.is_empty() => _ = socket.refill(&mut witness.out),
                Some(_) => {}
                None => {
                    let transport = Arc::clone(transport);
                    let place = witness.replica.place.clone();
                    let connect = async move {
                        timeout(CONNECT_TIMEOUT, transport.connect_witness(shard, &place))
                            .await
                            .map_err(io::Error::from)?
                    };
                    self.open.push((witness.connection, Io::Connecting(connect.boxed())));
                }
            }
        }
        self.open.len() > before
    }

    /// Writes the questions. Returns whether a connection has failed.
    pub(super) fn send(&mut self, cx: &mut Context<'_>) -> bool {
        self.each(|_, io, _| {
            if let Io::Up(socket) = io {
                _ = socket.poll_write(cx)?;
            }
            Ok(())
        });
        !self.inputs.is_empty()
    }

    /// Drops the connections for which `step` fails.
    fn each(&mut self, mut step: impl FnMut(u64, &mut Io, &mut Vec<(u64, Input)>) -> Result<(), LinkError>) {
        self.open.retain_mut(|(id, io)| {
            let Err(error) = step(*id, io, &mut self.inputs) else { return true };
            debug!(%error, "the connection to a witness failed");
            self.inputs.push((*id, Input::Failed));
            false
        });
    }
}
