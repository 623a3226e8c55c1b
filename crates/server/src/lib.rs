//! Wires the layers of a server together: the node, the frontend, monitoring and scheduled backups.
//!
//! The binary adds the command line. Tests call [`serve()`] to run a server in their own process.

mod forming;
mod node;
mod serve;
mod version;

pub use forming::NO_CLUSTER_ADVICE;
pub use node::{DATA_DIRECTORY, node_config};
pub use serve::serve;
pub use version::VERSION;
