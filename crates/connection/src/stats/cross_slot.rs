//! Counts `CROSSSLOT` errors by command. Frameworks often hide them, so they are also logged.

use super::PortStats;
use kvorum_keyspace::Command;
use tracing::warn;

impl PortStats {
    /// Counts a rejection, and logs the 1st, 10th, 100th and so on of each command. `databases` is asked for
    /// the number of databases only then.
    pub(crate) fn record_cross_slot(&self, command: &'static Command, databases: impl FnOnce() -> u16) {
        let count = *self.cross_slot.lock().entry(command.name).and_modify(|count| *count += 1).or_insert(1);
        if 10_u64.pow(count.ilog10()) == count {
            let condition = if databases() > 1 { "" } else { " after `kvorum cluster upgrade --finish`" };
            warn!(
                command = command.name,
                count,
                "rejected a command with CROSSSLOT; add a database number, such as /1, to the URL of the endpoint \
                 or proxy{condition}, give the keys the same hash tag, such as {{app}}, or let endpoints and \
                 proxies run it with `CONFIG SET cross-slot yes`"
            );
        }
    }

    /// The rejections by command name.
    pub fn cross_slot_errors(&self) -> Vec<(&'static str, u64)> {
        self.cross_slot.lock().iter().map(|(name, count)| (*name, *count)).collect()
    }
}
