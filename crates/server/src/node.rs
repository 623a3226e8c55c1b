//! Adds the properties of this binary to a node's configuration.

use crate::version::COMMIT;
use kvorum_config::Config;
use kvorum_frontend::process_heap;
use kvorum_node::{Build, NodeConfig};

/// The configuration of a node that runs in this process.
pub fn node_config(config: &Config) -> NodeConfig {
    NodeConfig { heap: process_heap(), ..config.node(Build::own(COMMIT)) }
}
