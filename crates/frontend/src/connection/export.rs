//! Sends the reply to SYNC, which is the last one of its connection and may be larger than the memory.

use super::*;

/// A client that takes no piece for this long is disconnected, because the copy costs memory.
const TIMEOUT: Duration = Duration::from_secs(60);

impl<R: Backend, S: Socket> Connection<R, S> {
    pub(super) async fn export(&mut self) -> io::Result<()> {
        let Some(shard) = context(&self.shared, &self.replica).shard() else { return Ok(()) };
        let mut pieces = match self.session.export.reply(&shard).await {
            Ok(pieces) => pieces,
            Err(error) => {
                self.out.error(format!("ERR {error}").as_bytes());
                return Ok(());
            }
        };
        while let Some(piece) = pieces.next_piece().await? {
            self.out.append_raw(&piece);
            if self.out.is_cut() || self.client.is_killed() || self.shared.draining.load(Ordering::Acquire) {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            if !self.wire.flush(&mut self.out, &self.shared.port.stats, TIMEOUT).await? {
                break;
            }
        }
        Ok(())
    }
}
