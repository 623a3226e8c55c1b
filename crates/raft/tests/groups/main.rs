//! Groups, tested through the crate's public interface: hosts on in-memory disks, connected in process or over TCP.
//!
//! Tests on a paused clock are simulated. Those on a multi-threaded runtime use real time and threads.

#![allow(clippy::unwrap_used, reason = "helpers beside the test functions unwrap as well")]

mod apply_ahead;
mod cluster;
mod election;
mod history;
mod membership;
mod quorum_reads;
mod replication;
mod restart;
mod shrinking;
mod slow_disks;
mod slow_network;
mod snapshot_gaps;
mod snapshots;
mod stall;
mod tcp;
mod throughput;
mod transfer;
