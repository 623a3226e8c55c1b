//! One module for each suite. `tools/xtask/src/suites/table.rs` says when they run.

mod acl;
mod addresses;
mod backup;
mod browser;
mod burst;
mod cache;
mod capacity;
mod catch_up;
mod chaos;
mod chart;
#[path = "../compat/client_failover.rs"]
mod client_failover;
#[path = "../compat/clients.rs"]
mod clients;
mod collections;
mod command_line;
mod compose;
mod configuration;
mod console;
mod console_keys;
mod crash_loop;
mod defaults;
mod defrag;
mod dev_command;
#[path = "../compat/differential.rs"]
mod differential;
mod endpoint;
mod exactly_once;
mod export;
mod first_slice;
mod full_disk;
#[path = "../compat/handover.rs"]
mod handover;
#[path = "../compat/handshakes.rs"]
mod handshakes;
mod health;
mod interfaces;
mod jepsen;
mod large_values;
mod leader_kill;
mod leak;
mod log_archive;
mod lua;
mod membership;
mod metrics;
mod operate;
mod package;
mod partition;
mod pgo;
mod point_in_time;
mod power_loss;
#[path = "../compat/programs.rs"]
mod programs;
mod queues;
mod readme_tour;
mod recover;
mod recover_shard;
mod released;
mod reshard;
mod restore;
mod runbooks;
#[path = "../compat/scripts.rs"]
mod scripts;
mod secure;
mod sentinel;
mod series;
mod shutdown;
mod sites;
mod stalls;
mod standalone;
mod standby;
mod survive;
mod tls;
mod torn_and_flipped;
mod transfer;
mod upgrade;
mod value_types;

use kvorum_testkit::{Cluster, Shape};

/// For tests whose leader must stay, even when the machine stalls for a second.
const LONG_LEASE: &str = "election-timeout-max-ms = 2000";

async fn with_steady_endpoints() -> anyhow::Result<Cluster> {
    Cluster::start(steady_endpoints()).await
}

/// One server in cluster mode with three shards and an endpoint.
async fn with_steady_shards() -> anyhow::Result<Cluster> {
    Cluster::start(Shape { mode: "cluster", servers: 1, shards: 3, ..steady_endpoints() }).await
}

/// Three servers in standalone mode with endpoints and unix sockets, whose leader stays.
fn steady_endpoints() -> Shape {
    // A proxy's clients are never local.
    let debug = "enable-debug-command = \"yes\"";
    let settings =
        ["leader-balance = false", "election-timeout-max-ms = 3000", debug].map(str::to_owned).into();
    let shape = Shape { settings, ..Shape::standalone(3, "quorum-memory") };
    shape.with_leader_endpoints()
}
