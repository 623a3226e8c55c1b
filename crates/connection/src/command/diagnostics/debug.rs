//! DEBUG: subcommands for test suites. COMMAND does not show them. `enable-debug-command` decides which clients may use them.

use crate::command::{IN_ORDER, Service, by_server, help, in_order};
use kvorum_keyspace::command::debug;
use kvorum_keyspace::{Command, DatabaseUse, Error, Run};

pub(in crate::command) static COMMANDS: &[Command] = &[Command::new("debug", -2, Run::Container)
    .using_databases(DatabaseUse::All)
    .flags("admin noscript loading stale protected callable")
    .about("server", "1.0.0", "Provides tools for test suites")
    .internal()
    .opaque()
    .subcommands(&[
        debug::DIGEST,
        debug::DIGEST_VALUE,
        debug::OBJECT,
        debug::POPULATE,
        subcommand("debug|sleep", 3, &by_server(IN_ORDER).across_servers()).usage("seconds").about(
            "server",
            "1.0.0",
            "Pauses this port",
        ),
        subcommand("debug|set-active-expire", 3, &by_server(IN_ORDER).across_servers())
            .usage("<0 | 1>")
            .about("server", "1.0.0", "Turns background expiration on or off"),
        subcommand("debug|reload", -2, &by_server(IN_ORDER).across_servers())
            .usage("[MERGE] [NOFLUSH] [NOSAVE]")
            .about("server", "1.0.0", "Writes a snapshot without reloading the data"),
        subcommand("debug|loadaof", -2, &by_server(IN_ORDER).across_servers()).about(
            "server",
            "1.0.0",
            "Writes a snapshot",
        ),
        subcommand("debug|config-rewrite-force-all", 2, &by_server(IN_ORDER).across_servers()).about(
            "server",
            "1.0.0",
            "Writes all settings to the configuration file",
        ),
        subcommand("debug|error", 3, &by_server(IN_ORDER).on_server()).usage("text").about(
            "server",
            "1.0.0",
            "Replies with the given error",
        ),
        subcommand("debug|log", 3, &by_server(IN_ORDER).across_servers()).usage("message").about(
            "server",
            "1.0.0",
            "Writes a message to the server log",
        ),
        subcommand("debug|protocol", 3, &by_server(IN_ORDER).on_server()).usage("type").about(
            "server",
            "1.0.0",
            "Replies with a sample of a RESP type, such as map or push",
        ),
        subcommand("debug|quicklist-packed-threshold", 3, &by_server(IN_ORDER).on_server())
            .usage("size")
            .about("server", "1.0.0", "Has no effect"),
        subcommand("debug|help", 2, &in_order(help)).about("server", "1.0.0", "Describes the subcommands"),
    ])];

const fn subcommand(name: &'static str, arity: i8, service: &'static Service) -> Command {
    debug::subcommand(name, arity, Run::Server(service))
}

pub const NOT_ALLOWED: Error = Error::new(
    "ERR DEBUG command not allowed. If the enable-debug-command option is set to \"local\", you can run it from a local \
     connection, otherwise you need to set this option in the configuration file, and then restart the server.",
);
