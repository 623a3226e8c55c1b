//! How full an endpoint or proxy is, as extra fields in CLIENT LIST with TYPE ENDPOINT or TYPE UPSTREAM.
//!
//! These lists mix the clients of many ports, and each port has its own limits. A proxy's are known only to itself.

use super::query::ClientLines;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct PortLoad {
    /// Tells ports with the same address apart.
    pub id: u32,
    /// Includes those that the list omits, such as the connections of proxies and of clients before their login.
    pub connections: u32,
    /// Given the limit on open files.
    pub maxclients: u32,
    /// The quotas are 0 if they are off.
    pub(crate) per_name: u32,
    pub(crate) per_address: u32,
}

impl PortLoad {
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
