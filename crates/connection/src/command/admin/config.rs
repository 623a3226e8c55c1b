//! The rows of CONFIG.

use crate::command::{IN_ORDER, OBSERVING, by_server, help, in_order, serve};
use kvorum_keyspace::{Command, Run};

pub(in crate::command) static COMMANDS: &[Command] = &[Command::new("config", -2, Run::Container)
    .about("server", "2.0.0", "Reads and changes the configuration")
    .subcommands(&[
        serve("config|get", -3, &by_server(OBSERVING).listing_settings().on_server())
            .flags("admin noscript loading stale inspects")
            .usage("pattern:string [pattern:string ...]")
            .about("server", "2.0.0", "Lists settings that match patterns"),
        serve("config|set", -4, &by_server(IN_ORDER).changing_settings().across_servers())
            .secret(crate::command::secrets::of_config_set)
            .flags("admin noscript loading stale")
            .tips("request_policy:all_nodes response_policy:all_succeeded")
            .usage("parameter value [parameter value ...]")
            .about("server", "2.0.0", "Changes settings"),
        serve("config|resetstat", 2, &by_server(IN_ORDER).using_counters().across_servers())
            .flags("admin noscript loading stale")
            .tips("request_policy:all_nodes response_policy:all_succeeded")
            .about("server", "2.0.0", "Resets the INFO statistics"),
        serve("config|rewrite", 2, &by_server(IN_ORDER).across_servers())
            .flags("admin noscript loading stale")
            .tips("request_policy:all_nodes response_policy:all_succeeded")
            .about("server", "2.8.0", "Writes the settings to the configuration file"),
        serve("config|help", 2, &in_order(help)).flags("loading stale").about(
            "server",
            "5.0.0",
            "Describes the subcommands",
        ),
    ])];
