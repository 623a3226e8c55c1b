//! Adds the properties of this binary to a node's configuration.

use crate::version::COMMIT;
use kvorum_config::Config;
use kvorum_frontend::process_heap;
use kvorum_node::{Build, HAS_SEEDED_BUGS, NodeConfig};

/// With pieces of this size, which only a test build offers, nearly every request across shards is long.
const TINY_PIECE_BYTES: usize = 64;

/// The configuration of a node that runs in this process.
pub fn node_config(config: &Config) -> NodeConfig {
    let mut node = NodeConfig { heap: process_heap(), ..config.node(Build::own(COMMIT)) };
    if HAS_SEEDED_BUGS && std::env::var_os("TEST_TINY_PIECES").is_some() {
        node.chunk_bytes = TINY_PIECE_BYTES;
    }
    node
}
