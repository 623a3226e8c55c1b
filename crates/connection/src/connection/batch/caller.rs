//! A connection's client, as the executor sees it.

use super::BatchOptions;
use crate::client::Client;
use crate::executor::{BatchCaller, Entrance};
use crate::port::Port;
use crate::port::backend::Backend;
use crate::port::state::PortState;
use crate::route;
use crate::route::addressing::Addressing;
use kvorum_keyspace::Slot;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The client of a batch that was collected on this port.
pub(in crate::connection) struct DataPortCaller<'a, R> {
    shared: &'a PortState<R>,
    client: &'a Arc<Client>,
    addressing: Addressing,
    is_audited: bool,
}

impl<'a, R> DataPortCaller<'a, R> {
    pub(in crate::connection) fn new(
        shared: &'a PortState<R>,
        client: &'a Arc<Client>,
        addressing: Addressing,
        options: BatchOptions,
    ) -> Self {
        DataPortCaller { shared, client, addressing, is_audited: options.is_audited }
    }
}

impl<R: Backend> BatchCaller for DataPortCaller<'_, R> {
    fn entrance(&self) -> Entrance {
        Entrance::DataPort
    }

    fn port(&self) -> &Port {
        &self.shared.port
    }

    fn client(&self) -> Arc<Client> {
        Arc::clone(self.client)
    }

    fn is_audited(&self) -> bool {
        self.is_audited
    }

    fn is_outdated(&self) -> bool {
        self.shared.port.has_outlasted(self.client)
    }

    /// Takes a new view, because the one that routed the command does not know the slot's new owner.
    fn redirection(&self, slot: Slot) -> String {
        let Some(replica) = self.shared.replica() else { return route::NOT_SERVED.to_owned() };
        route::redirection(&replica.view(), replica.id(), slot, self.addressing)
    }

    fn count_commands(&self, commands: u64) {
        self.client.meters.commands.fetch_add(commands, Ordering::Relaxed);
    }
}
