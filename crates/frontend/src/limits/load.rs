//! How full an endpoint or proxy is, as extra fields in CLIENT LIST with TYPE ENDPOINT or TYPE UPSTREAM.
//!
//! These lists mix the clients of many ports, and each port has its own limits. A proxy's are known only to itself.

use crate::client::query::{ClientLines, ClientQuery, ClientType};
use crate::port::Port;
use kvorum_config::Quota;
use serde::{Deserialize, Serialize};
use std::hash::{DefaultHasher, Hash, Hasher};

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct PortLoad {
    /// Tells ports with the same address apart.
    id: u32,
    /// Includes those that the list omits, such as the connections of proxies and of clients before their login.
    connections: u32,
    /// Given the limit on open files.
    maxclients: u32,
    /// The quotas are 0 if they are off.
    per_name: u32,
    per_address: u32,
}

impl PortLoad {
    /// `None` unless the query asks for one of the two types, so that the lists that Redis has keep their fields.
    pub(crate) fn for_query(port: &Port, query: &ClientQuery) -> Option<PortLoad> {
        query.filter.kind.filter(|kind| matches!(kind, ClientType::Endpoint | ClientType::Proxy))?;
        let settings = &port.settings;
        let narrow = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
        let quota =
            |quota: Quota| if quota == Quota::None { 0 } else { narrow(quota.of(settings.maxclients.get())) };
        let mut hasher = DefaultHasher::new();
        port.run_id.hash(&mut hasher);
        Some(PortLoad {
            id: hasher.finish() as u32,
            connections: narrow(port.clients.len() as u64),
            maxclients: narrow(port.most_connections()),
            per_name: quota(settings.maxclients_per_name.get()),
            per_address: quota(settings.maxclients_per_address.get()),
        })
    }

    pub(crate) fn append_to(self, lines: &mut ClientLines) {
        let PortLoad { id, connections, maxclients, per_name, per_address } = self;
        let fields = format!(
            " port-id={id} port-connections={connections} port-maxclients={maxclients} port-per-name={per_name} \
             port-per-address={per_address}"
        );
        for line in lines.values_mut() {
            line.push_str(&fields);
        }
    }
}
