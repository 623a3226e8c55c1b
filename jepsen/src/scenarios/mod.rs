//! The scenarios, grouped by the kind of fault.

mod answers;
mod clients;
mod disks;
mod forgotten;
mod loads;
mod members;
mod networks;
mod pauses;
mod silent_host;
mod time;

use crate::Scenario;

/// All scenarios, in the order in which they are listed and run.
pub(crate) const ALL: &[&[Scenario]] = &[
    forgotten::ALL,
    time::ALL,
    disks::ALL,
    networks::ALL,
    members::ALL,
    clients::ALL,
    silent_host::ALL,
    pauses::ALL,
    loads::ALL,
    answers::ALL,
];
