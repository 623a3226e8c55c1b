//! Measures how full a port is, for the client lists that mix several ports.

use super::Port;
use crate::client::port_load::PortLoad;
use crate::client::query::{ClientQuery, ClientType};
use kvorum_config::Quota;
use std::hash::{DefaultHasher, Hash, Hasher};

impl Port {
    /// `None` unless the query asks for one of the two types, so that the lists that Redis has keep their fields.
    pub(crate) fn load_for(&self, query: &ClientQuery) -> Option<PortLoad> {
        query.filter.kind.filter(|kind| matches!(kind, ClientType::Endpoint | ClientType::Proxy))?;
        let settings = &self.settings;
        let narrow = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
        let quota =
            |quota: Quota| if quota == Quota::None { 0 } else { narrow(quota.of(settings.maxclients.get())) };
        let mut hasher = DefaultHasher::new();
        self.run_id.hash(&mut hasher);
        Some(PortLoad {
            id: hasher.finish() as u32,
            connections: narrow(self.clients.len() as u64),
            maxclients: narrow(self.most_connections()),
            per_name: quota(settings.maxclients_per_name.get()),
            per_address: quota(settings.maxclients_per_address.get()),
        })
    }
}
