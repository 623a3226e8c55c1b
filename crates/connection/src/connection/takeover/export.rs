//! Sends the reply to SYNC, which is the last one of its connection and may be larger than the memory.

use crate::command::admin::sync::{PIECE_TIMEOUT, Pieces};
use crate::connection::*;
use futures::StreamExt;

impl<R: Backend, S: Socket> Connection<R, S> {
    pub(in crate::connection) async fn export(&mut self, mut pieces: Pieces) -> io::Result<()> {
        while let Some(piece) = pieces.next().await {
            self.out.append_raw(&piece?);
            let is_aborted =
                self.out.is_cut() || self.client.is_killed() || self.shared.draining.load(Ordering::Acquire);
            if is_aborted || !self.wire.flush(&mut self.out, &self.shared.port.stats, PIECE_TIMEOUT).await? {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
        }
        Ok(())
    }
}
