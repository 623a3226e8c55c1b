//! The rows of HOTKEYS.

use crate::command::{IN_ORDER, by_server, help, in_order, serve};
use kvorum_keyspace::{Command, DatabaseUse, Run};

pub(in crate::command) static COMMANDS: &[Command] = &[Command::new("hotkeys", -2, Run::Container)
    .flags("callable")
    .about("server", "8.6.0", "Finds the keys that use the most CPU time or traffic")
    .subcommands(&[
        serve("hotkeys|start", -2, &by_server(IN_ORDER).across_servers())
            .flags("admin noscript")
            .tips("request_policy:special")
            .usage("METRICS count [CPU] [NET] [COUNT k:integer] [DURATION seconds] [SAMPLE ratio:integer] [SLOTS count slot [slot ...]]")
            .about("server", "8.6.0", "Starts profiling keys"),
        serve("hotkeys|stop", 2, &by_server(IN_ORDER).across_servers())
            .flags("admin noscript")
            .tips("request_policy:special")
            .about("server", "8.6.0", "Stops profiling keys, and keeps the profile"),
        serve("hotkeys|get", 2, &by_server(IN_ORDER).across_servers())
            .using_databases(DatabaseUse::All)
            .flags("admin noscript inspects")
            .tips("nondeterministic_output request_policy:special response_policy:special")
            .about("server", "8.6.0", "Returns the key profile"),
        serve("hotkeys|reset", 2, &by_server(IN_ORDER).across_servers())
            .flags("admin noscript")
            .tips("request_policy:special")
            .about("server", "8.6.0", "Discards a stopped key profile"),
        serve("hotkeys|help", 2, &in_order(help)).flags("loading stale").about("server", "8.6.1", "Describes the subcommands"),
    ])];
