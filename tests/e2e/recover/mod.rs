//! Recovery from lost data, servers and sites, and from exhausted resources.

mod connection_leaks;
pub(crate) mod disaster_recovery;
mod full_disk;
pub(crate) mod point_in_time;
mod recover_shard;
mod resource_limits;
pub(crate) mod restore;
mod runbooks;
mod sites;
