//! The row of INFO.

use crate::command::{Timing, by_server, serve};
use kvorum_keyspace::{Args, Command, DatabaseUse};

pub(in crate::command) static COMMANDS: &[Command] =
    &[serve("info", -1, &by_server(timing).using_counters().across_servers())
        .using_databases(DatabaseUse::Described)
        .flags("loading stale shows_role callable")
        .categories("dangerous")
        .tips("nondeterministic_output request_policy:all_shards response_policy:special")
        .usage("[section [section ...]]")
        .about("server", "1.0.0", "Reports server state and statistics")];

/// Libraries ask for these sections on the connections of their applications. The other sections count commands or their data.
fn timing(args: Args<'_>) -> Timing {
    let counts_nothing = |asked: &&[u8]| {
        ["server", "replication", "cluster", "raft"]
            .iter()
            .any(|name| asked.eq_ignore_ascii_case(name.as_bytes()))
    };
    if args.len() > 1 && args[1..].iter().all(counts_nothing) { Timing::Observing } else { Timing::InOrder }
}
