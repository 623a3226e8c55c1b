//! The commands of the Sentinel port. Commands that every port has come from the data port's command table.

use kvorum_keyspace::command::Table;
use kvorum_keyspace::{Command, Run};
use std::sync::LazyLock;

/// Commands that work as on a data port.
const SHARED: [&str; 10] =
    ["ping", "info", "role", "hello", "auth", "client", "command", "shutdown", "quit", "reset"];

static TABLE: LazyLock<Table> = LazyLock::new(|| {
    let shared = SHARED.iter().filter_map(|name| crate::command::lookup(name.as_bytes()));
    Table::new(shared.chain(OWN))
});

/// The table of all commands of this port.
pub fn table() -> &'static Table {
    &TABLE
}

/// A row for a command that only this port has. The session finds its function by the name.
const fn row(name: &'static str, arity: i8) -> Command {
    Command::new(name, arity, Run::Server(&()))
}

const fn pubsub(name: &'static str, arity: i8, usage: &'static str, summary: &'static str) -> Command {
    row(name, arity)
        .flags("pubsub noscript loading stale for_subscribers")
        .usage(usage)
        .about("pubsub", "2.0.0", summary)
}

const fn of_sentinel(name: &'static str, arity: i8, since: &'static str, summary: &'static str) -> Command {
    row(name, arity).flags("admin inspects").about("sentinel", since, summary)
}

static OWN: &[Command] = &[
    pubsub("subscribe", -2, "channel [channel ...]", "Subscribes to channels").flags("subscribes"),
    pubsub("psubscribe", -2, "pattern [pattern ...]", "Subscribes to channels that match patterns")
        .flags("subscribes patterns"),
    pubsub("unsubscribe", -1, "[channel [channel ...]]", "Unsubscribes from channels"),
    pubsub("punsubscribe", -1, "[pattern [pattern ...]]", "Unsubscribes from patterns"),
    row("publish", 3).flags("pubsub loading stale fast publishes").usage("channel message").about(
        "pubsub",
        "2.0.0",
        "Sends a message to a channel",
    ),
    Command::new("acl", -2, Run::Container).about("server", "6.0.0", "Inspects users").subcommands(&[
        row("acl|whoami", 2).flags("noscript loading stale").about(
            "server",
            "6.0.0",
            "Returns the connection's user name",
        ),
        row("acl|users", 2).flags("admin noscript loading stale inspects").about(
            "server",
            "6.0.0",
            "Lists the users",
        ),
    ]),
    Command::new("sentinel", -2, Run::Container)
        .flags("admin")
        .about("sentinel", "2.8.4", "Discovers masters and replicas, and requests failovers")
        .subcommands(&[
            of_sentinel(
                "sentinel|ckquorum",
                3,
                "2.8.4",
                "Checks whether enough Sentinels are up for a failover",
            )
            .usage("name"),
            of_sentinel("sentinel|config", -4, "6.2.0", "Reads or changes Sentinel settings")
                .usage("<GET pattern [pattern ...] | SET parameter value [parameter value ...]>"),
            of_sentinel("sentinel|debug", -2, "7.0.0", "Reads or changes Sentinel timing parameters")
                .usage("[parameter value [parameter value ...]]"),
            of_sentinel("sentinel|failover", 3, "2.8.4", "Makes a replica the master")
                .flags("audited")
                .usage("name"),
            of_sentinel(
                "sentinel|flushconfig",
                2,
                "2.8.4",
                "Has no effect: there is no separate Sentinel configuration",
            ),
            of_sentinel("sentinel|get-master-addr-by-name", 3, "2.8.4", "Returns a master's address")
                .usage("name"),
            row("sentinel|help", 2).flags("loading stale").about(
                "sentinel",
                "6.2.0",
                "Describes the subcommands",
            ),
            of_sentinel("sentinel|info-cache", -3, "3.2.0", "Returns INFO for masters and replicas")
                .usage("name [name ...]"),
            of_sentinel("sentinel|is-master-down-by-addr", 6, "2.8.4", "Checks whether a master is down")
                .usage("ip port epoch runid"),
            of_sentinel("sentinel|master", 3, "2.8.4", "Describes a master").usage("name"),
            of_sentinel("sentinel|masters", 2, "2.8.4", "Lists the masters"),
            of_sentinel("sentinel|monitor", 6, "2.8.4", "Unsupported: all shards are always monitored")
                .usage("name ip port quorum"),
            of_sentinel("sentinel|myid", 2, "6.2.0", "Returns this Sentinel's ID"),
            of_sentinel("sentinel|pending-scripts", 2, "2.8.4", "Lists queued Sentinel scripts"),
            of_sentinel("sentinel|remove", 3, "2.8.4", "Unsupported: all shards are always monitored")
                .usage("name"),
            of_sentinel("sentinel|replicas", 3, "5.0.0", "Lists the replicas of a master").usage("name"),
            of_sentinel(
                "sentinel|reset",
                3,
                "2.8.4",
                "Counts the masters that match a pattern; resets nothing",
            )
            .usage("pattern"),
            of_sentinel("sentinel|sentinels", 3, "2.8.4", "Lists the other Sentinels of a master")
                .usage("name"),
            of_sentinel("sentinel|set", -5, "2.8.4", "Changes a master's settings")
                .flags("audited")
                .secret(crate::command::of_sentinel_set)
                .usage("name option value [option value ...]"),
            of_sentinel(
                "sentinel|simulate-failure",
                -3,
                "3.2.0",
                "Unsupported: kill the process to test a failure",
            ),
            of_sentinel("sentinel|slaves", 3, "2.8.0", "Lists the replicas of a master").usage("name"),
        ]),
];
