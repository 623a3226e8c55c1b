//! One folder for each chapter of the manual, and `faults`. Each module in such a folder is a suite.
//! `tools/xtask/src/suites/table.rs` says when they run.

mod deploy;
mod develop;
mod faults;
mod migrate;
mod operate;
mod recover;
mod reference;
mod start;
mod upgrade;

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
