//! Encodes the keys of a group of migrating slots.

use crate::memory::copies::{CopyLease, CopyStream};
use kvorum_keyspace::{Export, Piece};
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

/// The pieces of an export.
pub(super) enum ExportPieces {
    Encoded(VecDeque<Piece>),
    Streamed(CopyStream),
}

impl ExportPieces {
    /// A streamed export has a lease, and is encoded on another thread. Any other is encoded at once.
    pub(super) fn start(export: Export, lease: Option<Arc<CopyLease>>) -> io::Result<ExportPieces> {
        if let Some(lease) = lease {
            let stream = CopyStream::spawn(lease, None, |sink| {
                export.write(&mut |piece| sink.send(piece.into_frame().into()))
            });
            return Ok(ExportPieces::Streamed(stream));
        }
        let mut pieces = VecDeque::new();
        export.write(&mut |piece| {
            pieces.push_back(piece);
            Ok(())
        })?;
        Ok(ExportPieces::Encoded(pieces))
    }

    pub(super) async fn next(&mut self) -> io::Result<Option<Piece>> {
        match self {
            ExportPieces::Encoded(pieces) => Ok(pieces.pop_front()),
            ExportPieces::Streamed(stream) => {
                let Some(frame) = stream.next_piece().await? else { return Ok(None) };
                Ok(Some(Piece::from_frame(&frame).ok_or(io::ErrorKind::InvalidData)?))
            }
        }
    }
}
