//! A link that carries only views, for a process without a node.

use crate::link::{PING_INTERVAL, UNANSWERED_PINGS};
use crate::view::ClusterView;
use crate::wire::{FrameReader, FrameWriter, LinkError, LinkSocket, LinkStream, Request, Response};
use kvorum_resp::BufferMeter;
use std::convert::Infallible;
use std::future::poll_fn;
use tokio::time::timeout;

/// The maximum size of a view.
const VIEW_BYTES: usize = 4 << 20;

/// Passes a server's current view and all later ones to `on_view`, until the link fails or is silent.
pub async fn watch_views(stream: LinkStream, mut on_view: impl FnMut(ClusterView) + Send) -> LinkError {
    let socket = LinkSocket::new(stream, FrameReader::new(|| Box::new(SizeLimit(VIEW_BYTES))));
    let Err(error) = follow(socket, &mut on_view).await;
    error
}

async fn follow(
    mut socket: LinkSocket,
    on_view: &mut (dyn FnMut(ClusterView) + Send),
) -> Result<Infallible, LinkError> {
    let mut out = FrameWriter::default();
    Request::WatchViews.encode(&mut out);
    let mut pings = 0;
    while pings <= UNANSWERED_PINGS {
        let exchange = async {
            socket.flush(&mut out).await?;
            poll_fn(|cx| socket.poll_read(cx)).await
        };
        let Ok(received) = timeout(PING_INTERVAL, exchange).await else {
            Request::Ping.encode(&mut out);
            pings += 1;
            continue;
        };
        received?;
        pings = 0;
        while let Some(frame) = socket.reader.next(VIEW_BYTES)? {
            match Response::decode(&frame)? {
                Response::View(view) => on_view(view),
                Response::Pong => {}
                _ => return Err(LinkError::Invalid("message order")),
            }
        }
    }
    Err(LinkError::Timeout)
}

/// A meter that allows buffers up to this size, and has no shared budget.
#[derive(Debug)]
pub struct SizeLimit(pub usize);

impl BufferMeter for SizeLimit {
    fn raise(&mut self, bytes: usize) -> bool {
        bytes <= self.0
    }

    fn release(&mut self) {}
}
