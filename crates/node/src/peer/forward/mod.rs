//! Forwards commands of clients whose server does not lead any more to the new leader.
//!
//! A client of a single Redis does not follow redirects, so after a leader transfer it cannot find the new leader by
//! itself. The former leader therefore sends the client's commands to the new leader, batch by batch, until the
//! connection is idle and can be closed. A batch is never forwarded twice: a server that receives one and does not lead
//! refuses it, and the former leader looks up the leader again.

mod driver;

use crate::peer::publish::Publication;
use crate::shard::Shard;
use crate::shard::batch::Batch;
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_keyspace::Watched;
use kvorum_proto::admin::{self as rpc};

/// Runs batches that other servers forward.
pub trait RunsForwarded: Send + Sync {
    /// Runs a batch on a shard of this server and returns its replies in this version of RESP. Returns a definite error
    /// only when no command ran.
    fn run(
        &self,
        shard: Shard,
        batch: Batch,
        protocol: u32,
    ) -> BoxFuture<'static, Result<ForwardedReplies, ForwardError>>;
}

/// All replies of a batch.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct ForwardedReplies {
    /// The replies, encoded in RESP.
    pub encoded: Bytes,
    /// The number of replies.
    pub count: usize,
    /// For each error among the replies: its number, and the position in `encoded` where it begins.
    pub errors: Vec<(usize, usize)>,
    /// Messages that the commands publish.
    pub publications: Vec<Publication>,
    /// The keys that WATCH has noted.
    pub watched: Vec<Watched>,
}

impl From<ForwardedReplies> for rpc::ForwardedReplies {
    fn from(replies: ForwardedReplies) -> rpc::ForwardedReplies {
        let (errors, error_starts) =
            replies.errors.into_iter().map(|(reply, start)| (reply as u32, start as u64)).unzip();
        let mut watched = Vec::new();
        replies.watched.iter().for_each(|key| key.pack(&mut watched));
        let watched = watched.into();
        let ForwardedReplies { encoded, count, publications, .. } = replies;
        let publications = publications.into_iter().map(Into::into).collect();
        rpc::ForwardedReplies { encoded, count: count as u32, errors, error_starts, publications, watched }
    }
}

impl From<rpc::ForwardedReplies> for ForwardedReplies {
    fn from(replies: rpc::ForwardedReplies) -> ForwardedReplies {
        let starts =
            replies.error_starts.into_iter().map(|start| usize::try_from(start).unwrap_or(usize::MAX));
        let errors = replies.errors.into_iter().map(|reply| reply as usize).zip(starts).collect();
        let publications = replies.publications.into_iter().map(Into::into).collect();
        let mut packed = &replies.watched[..];
        let watched = std::iter::from_fn(|| Watched::unpack(&mut packed).ok()).collect();
        ForwardedReplies {
            encoded: replies.encoded,
            count: replies.count as usize,
            errors,
            publications,
            watched,
        }
    }
}

/// Why a forwarded batch has no replies.
#[derive(Debug)]
pub enum ForwardError {
    /// Definite: no command ran. The error returns the batch; look up the leader again.
    NotLeader(Batch),
    /// Definite: no command ran. The batch is too large to be forwarded, or the other server runs a version that accepts none.
    NotTaken(Batch),
    /// Definite: no command ran. Each command gets this error.
    Refused(String),
    /// Indefinite: the commands may have run.
    Unknown,
}
