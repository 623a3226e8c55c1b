//! COMMAND: information about the commands of this port.

use crate::command::{Answer, Call, DONE, observing, serve, table};
use kvorum_keyspace::Command;
use kvorum_keyspace::command::introspect;

pub(in crate::command) static COMMANDS: &[Command] =
    &[serve("command", -1, &observing(command))
        .flags("loading stale")
        .categories("connection")
        .tips("nondeterministic_output_order")
        .about("server", "2.8.13", "Describes all commands")
        .subcommands(&[
            serve("command|count", 2, &observing(command))
                .flags("loading stale")
                .categories("connection")
                .about("server", "2.8.13", "Counts the supported commands"),
            serve("command|docs", -2, &observing(command))
                .flags("loading stale")
                .categories("connection")
                .tips("nondeterministic_output_order")
                .usage("[command-name [command-name ...]]")
                .about("server", "7.0.0", "Returns command documentation"),
            serve("command|getkeys", -3, &observing(command))
                .flags("loading stale")
                .categories("connection")
                .usage("command [arg [arg ...]]")
                .about("server", "2.8.13", "Finds the keys in a command"),
            serve("command|getkeysandflags", -3, &observing(command))
                .flags("loading stale")
                .categories("connection")
                .usage("command [arg [arg ...]]")
                .about("server", "7.0.0", "Finds the keys in a command, and how it uses them"),
            serve("command|help", 2, &observing(command))
                .flags("loading stale")
                .categories("connection")
                .about("server", "5.0.0", "Describes the subcommands"),
            serve("command|info", -2, &observing(command))
                .flags("loading stale")
                .categories("connection")
                .tips("nondeterministic_output_order")
                .usage("[command-name [command-name ...]]")
                .about("server", "2.8.13", "Returns the arity, flags and keys of commands"),
            serve("command|list", -2, &observing(command))
                .flags("loading stale")
                .categories("connection")
                .tips("nondeterministic_output_order")
                .usage("[FILTERBY <MODULE module-name | ACLCAT category | PATTERN pattern>]")
                .about("server", "7.0.0", "Lists the names of commands"),
        ])];

fn command(Call { args, out, .. }: Call<'_>) -> Answer {
    introspect::command(table(), args, out)?;
    DONE
}
