//! The fields of INFO that describe cross-slot requests.

use crate::backend::vacancy::OnServer;
use kvorum_cluster::CrossSlot;
use kvorum_connection::port::PortContext;
use std::collections::BTreeSet;
use std::fmt::Write;

/// The lines of a data port's section `stats`, while `cross-slot` is on.
pub(super) fn info_fields(context: PortContext<'_>) -> String {
    let is_on = context.replica.is_some_and(|replica| replica.view().topology.cross_slot() != CrossSlot::No);
    let Some(shard) =
        (is_on && context.port.role.reports_replica_counters()).then(|| context.shard()).flatten()
    else {
        return String::new();
    };
    let stats = shard.cross_slot_stats();
    let mut text = String::new();
    for (name, value) in [
        ("requests", u128::from(stats.requests.values().sum::<u64>())),
        ("epochs", stats.epochs.into()),
        ("aborted_epochs", stats.aborted_epochs.into()),
        ("long_epochs", stats.long_epochs.into()),
        ("rounds", stats.rounds.into()),
        ("busy_usec", stats.busy.as_micros()),
        ("lock_waits", stats.lock_waits.values().map(|waits| u128::from(waits.count)).sum()),
        ("lock_wait_usec", stats.lock_waits.values().map(|waits| waits.time.as_micros()).sum()),
    ] {
        write!(text, "cross_slot_{name}:{value}\r\n").expect("a String takes everything");
    }
    for command in stats.requests.keys().chain(stats.lock_waits.keys()).collect::<BTreeSet<_>>() {
        let requests = stats.requests.get(command).copied().unwrap_or(0);
        let waits = stats.lock_waits.get(command).copied().unwrap_or_default();
        let line = write!(
            text,
            "cross_slot_cmdstat_{command}:requests={requests},lock_waits={},lock_wait_usec={}\r\n",
            waits.count,
            waits.time.as_micros()
        );
        line.expect("a String takes everything");
    }
    text
}
