//! The rows of SLOWLOG.

use crate::command::{IN_ORDER, by_server, help, in_order, serve};
use kvorum_keyspace::{Command, DatabaseUse, Run};

pub(in crate::command) static COMMANDS: &[Command] = &[Command::new("slowlog", -2, Run::Container)
    .flags("callable")
    .about("server", "2.2.12", "Inspects the slow log")
    .subcommands(&[
        serve("slowlog|get", -2, &by_server(IN_ORDER).across_servers())
            .using_databases(DatabaseUse::All)
            .flags("admin loading stale inspects")
            .tips("request_policy:all_nodes nondeterministic_output")
            .usage("[count]")
            .about("server", "2.2.12", "Lists recent slow commands"),
        serve("slowlog|len", 2, &by_server(IN_ORDER).across_servers())
            .flags("admin loading stale inspects")
            .tips("request_policy:all_nodes response_policy:agg_sum nondeterministic_output")
            .about("server", "2.2.12", "Counts slow log entries"),
        serve("slowlog|reset", 2, &by_server(IN_ORDER).across_servers())
            .flags("admin loading stale")
            .tips("request_policy:all_nodes response_policy:all_succeeded")
            .about("server", "2.2.12", "Clears the slow log"),
        serve("slowlog|help", 2, &in_order(help)).flags("loading stale").about(
            "server",
            "6.2.0",
            "Describes the subcommands",
        ),
    ])];
