//! One module for each suite. `crates/xtask/src/suites.rs` says which of them may run together.

mod addresses;
mod browser;
mod burst;
mod catch_up;
#[path = "../compat/client_failover.rs"]
mod client_failover;
#[path = "../compat/clients.rs"]
mod clients;
mod collections;
mod compose;
mod console;
mod crash_loop;
mod dev_command;
#[path = "../compat/differential.rs"]
mod differential;
mod first_slice;
mod full_disk;
#[path = "../compat/handover.rs"]
mod handover;
#[path = "../compat/handshakes.rs"]
mod handshakes;
mod interfaces;
mod jepsen;
mod large_values;
mod leader_kill;
mod leader_port;
mod leak;
mod lua;
mod membership;
mod metrics;
mod namespaces;
mod partition;
mod power_loss;
#[path = "../compat/programs.rs"]
mod programs;
mod queues;
mod readme_tour;
mod recover;
mod released;
#[path = "../compat/scripts.rs"]
mod scripts;
mod sentinel;
mod shutdown;
mod standalone;
mod survive;
mod torn_and_flipped;
mod upgrade;
