//! Sends the data of a shard to the server of its first new replica.

use std::io::{self, BufWriter, Write};

use kvorum_backup::ShardData;
use kvorum_cluster::RecoveryDecision;
use kvorum_node::{AdminClient, UploadChunk};
use tokio::runtime::Handle;

const CHUNK_BYTES: usize = 1 << 20;

/// Blocks until the server has all data on its disk.
pub(super) fn send(
    runtime: &Handle,
    client: AdminClient,
    decision: &RecoveryDecision,
    data: &ShardData,
) -> io::Result<()> {
    let next = UploadChunk {
        server: decision.server,
        old_group: decision.old_group,
        checksum: data.checksum,
        offset: 0,
    };
    let mut out = BufWriter::with_capacity(CHUNK_BYTES, Upload { runtime, client, next });
    data.machine.snapshot().write(&mut out)?;
    out.flush()
}

struct Upload<'a> {
    runtime: &'a Handle,
    client: AdminClient,
    next: UploadChunk,
}

impl Write for Upload<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let chunk = &data[..data.len().min(CHUNK_BYTES)];
        self.runtime.block_on(self.client.upload(self.next, chunk)).map_err(io::Error::other)?;
        self.next.offset += chunk.len() as u64;
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
