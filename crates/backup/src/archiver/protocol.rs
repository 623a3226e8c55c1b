//! The requests of the coordinator to the uploaders, in JSON. All of them may be repeated.

use super::cursor::LogPosition;
use anyhow::Result;
use kvorum_cluster::ServerId;
use kvorum_node::Node;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// An upload that takes longer is reported as [`UploadReply::Running`].
pub(super) const UPLOAD_WAIT: Duration = Duration::from_secs(1);

const CALL_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Request {
    /// Gets an [`UploadReply`].
    Upload(Upload),
    /// Gets `null`.
    Notice(Notice),
}

/// Asks for the entries that a replica has applied.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Upload {
    pub(super) cluster_id: String,
    pub(super) history_ms: u64,
    pub(super) group: u64,
    /// The last entry in the archive; `None` for a new shard.
    pub(super) after: Option<LogPosition>,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum UploadReply {
    Stored(Stored),
    /// The same request gets the outcome later.
    Running,
    /// The server has no replica with further entries.
    NothingNew,
    /// The replica no longer has the next entry.
    Purged,
    /// The archive has entries that the replica's log contradicts.
    Diverged,
    /// The store or the disk has failed.
    Failed(String),
}

/// Entries that are durable in the archive.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Stored {
    /// The last entry of each leader among them.
    pub(super) ends: Vec<LogPosition>,
    pub(super) bytes: u64,
}

/// The progress of the archive.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Notice {
    /// The first entry that the archive lacks, by group.
    pub(super) keep_from: BTreeMap<u64, u64>,
    pub(super) recoverable_ms: Option<u64>,
    pub(super) gap_ms: Option<u64>,
    /// What the receiver reports as a problem.
    pub(super) failure: Option<String>,
}

pub(super) async fn call<R: DeserializeOwned>(node: &Node, to: ServerId, request: Request) -> Result<R> {
    let reply = node.archive_transport().call(to, encode(&request), CALL_TIMEOUT).await?;
    Ok(serde_json::from_slice(&reply)?)
}

pub(super) fn encode(message: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(message).expect("numbers and texts have a JSON form")
}
