//! How the clients of a process reach the shard leaders.

use crate::client::Client;
use kvorum_cluster::Mode;
use kvorum_endpoint::Router;
use parking_lot::RwLock;
use tokio::runtime::{Handle, Id};

/// Supplies the routers of the endpoint.
pub trait Routers: Send + Sync {
    /// The router for a client; `None` if it has to authenticate first. Never waits.
    fn router(&self, client: &Client) -> Option<Router>;

    /// The cluster's mode and number of databases, for a process without a node.
    fn layout(&self) -> Option<(Mode, u16)> {
        None
    }

    /// Whether the cluster was converted from standalone mode, for a process without a node.
    fn is_converted(&self) -> bool {
        false
    }
}

/// The routers of a server: one for each thread, so that no command changes threads on its way to a link.
pub struct ThreadRouters<F> {
    create: F,
    routers: RwLock<Vec<(Id, Router)>>,
}

impl<F> ThreadRouters<F> {
    pub fn new(create: F) -> ThreadRouters<F> {
        ThreadRouters { create, routers: RwLock::default() }
    }
}

impl<F: Fn() -> Router + Send + Sync> Routers for ThreadRouters<F> {
    fn router(&self, _: &Client) -> Option<Router> {
        let thread = Handle::try_current().ok()?.id();
        if let Some((_, router)) = self.routers.read().iter().find(|(id, _)| *id == thread) {
            return Some(router.clone());
        }
        let router = (self.create)();
        self.routers.write().push((thread, router.clone()));
        Some(router)
    }
}
