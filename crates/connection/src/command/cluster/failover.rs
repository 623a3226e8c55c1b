//! The row of FAILOVER.

use crate::command::{IN_ORDER, by_server, serve};
use kvorum_keyspace::Command;

pub(in crate::command) static COMMANDS: &[Command] =
    &[serve("failover", -1, &by_server(IN_ORDER).across_servers())
        .flags("admin noscript stale callable")
        .usage("[TO host port [FORCE]] [ABORT] [TIMEOUT milliseconds]")
        .about("server", "6.2.0", "Promotes a replica to master")];
