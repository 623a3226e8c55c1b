//! What a server and a proxy both do as a process: load settings and certificates, listen, and notice stalls.

pub mod certificates;
pub mod listeners;
pub mod reload;
pub mod watchdog;

use crate::acl::Catalog;
use crate::port::CommandSet;
use crate::stats::CommandIndex;
use crate::{command, sentinel};
use std::sync::LazyLock;

/// The command tables of the data ports and the Sentinel port, in the form that the lower layers receive.
pub(crate) static COMMAND_SET: LazyLock<CommandSet> = LazyLock::new(|| CommandSet {
    acl: Catalog::new(command::table(), sentinel::table()),
    stats: CommandIndex::new(command::table()),
});
