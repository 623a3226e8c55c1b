//! The rows of LATENCY.

use crate::command::{IN_ORDER, by_server, help, in_order, serve};
use kvorum_keyspace::{Command, Run};

pub(in crate::command) static COMMANDS: &[Command] = &[Command::new("latency", -2, Run::Container)
    .flags("callable")
    .about("server", "2.8.13", "Inspects latency spikes")
    .subcommands(&[
        serve("latency|doctor", 2, &by_server(IN_ORDER).across_servers())
            .flags("admin noscript loading stale inspects")
            .tips("nondeterministic_output request_policy:all_nodes response_policy:special")
            .about("server", "2.8.13", "Diagnoses latency spikes"),
        serve("latency|graph", 3, &by_server(IN_ORDER).across_servers())
            .flags("admin noscript loading stale inspects")
            .tips("nondeterministic_output request_policy:all_nodes response_policy:special")
            .usage("event")
            .about("server", "2.8.13", "Plots an event's latency spikes"),
        serve("latency|histogram", -2, &by_server(IN_ORDER).using_counters().across_servers())
            .flags("admin noscript loading stale inspects")
            .tips("nondeterministic_output request_policy:all_nodes response_policy:special")
            .usage("[command [command ...]]")
            .about("server", "7.0.0", "Returns command latency histograms"),
        serve("latency|history", 3, &by_server(IN_ORDER).across_servers())
            .flags("admin noscript loading stale inspects")
            .tips("nondeterministic_output request_policy:all_nodes response_policy:special")
            .usage("event")
            .about("server", "2.8.13", "Lists an event's latency spikes"),
        serve("latency|latest", 2, &by_server(IN_ORDER).across_servers())
            .flags("admin noscript loading stale inspects")
            .tips("nondeterministic_output request_policy:all_nodes response_policy:special")
            .about("server", "2.8.13", "Returns each event's latest latency spike"),
        serve("latency|reset", -2, &by_server(IN_ORDER).across_servers())
            .flags("admin noscript loading stale")
            .tips("request_policy:all_nodes response_policy:agg_sum")
            .usage("[event [event ...]]")
            .about("server", "2.8.13", "Clears recorded latency spikes"),
        serve("latency|help", 2, &in_order(help)).flags("loading stale").about(
            "server",
            "2.8.13",
            "Describes the subcommands",
        ),
    ])];
