//! The handles that most parts of a server are built from.

use crate::local::LocalServer;
use crate::local::views::Views;
use crate::peer::liveness::Peers;
use crate::shard::registry::Shards;
use std::sync::Arc;

/// An argument of constructors. A part keeps only the handles that it uses, so that its fields show what it depends on.
#[derive(Clone)]
pub(crate) struct ServerHandles {
    pub(crate) local: Arc<LocalServer>,
    pub(crate) views: Arc<Views>,
    pub(crate) shards: Arc<Shards>,
    pub(crate) peers: Arc<Peers>,
}
