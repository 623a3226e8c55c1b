//! Replaces replicas: opens the replicas that the topology places on this server, adapts the members of Raft groups to
//! the topology, and requests a new replica for one whose log or data cannot be trusted.
//!
//! The meta group decides that a new replica id takes the place of an old one. Three background tasks, called drivers,
//! then do their parts. Each repeats its steps until they are done, and can be interrupted at any point:
//!
//! - *On the server of the new replica*: stops the old replica, deletes its log and snapshots, enters the new id in
//!   `running.json`, and opens the new replica, which is empty ([`replicas`]). The old log is never opened
//!   again under any id.
//! - *On the leader of the shard*: adds new replicas as learners. Once they have the log, one joint change makes them
//!   voters and removes the replaced ones ([`groups`]). Then it tells the meta group that the new replica
//!   has joined.
//! - *On a server with a replica that cannot be trusted*: asks the leader of the meta group for a new replica until the
//!   topology has one ([`replacements`](crate::meta::replacements)). That leader agrees only while another replica leads the shard, so the
//!   last copies of data are never given up. The topology allows no more than a minority of a shard's replicas to join
//!   at a time.
//!
//! Contract: a new replica never founds a group, and votes only after a membership entry in its group's log has made it
//! a voter. A replaced id never becomes a member again.
//!
//! Replicas also come and go with servers ([`servers`]). The topology then lists the new replicas beside the old ones,
//! and the same drivers do the rest. An old replica votes until the new one has all data. Its data are deleted when its
//! group has agreed that it has left. A server whose whole data directory cannot be trusted is taken in again as
//! a new server ([`rejoin`]). Every change of the topology goes through [`changes`](crate::meta::changes).
//!
//! The drivers rely on what servers [`announce`] to each other. [`divergence`] finds the replicas whose data is wrong,
//! and [`log_watcher`] stops a server whose log has failed.

pub(crate) mod announce;
pub(crate) mod creation;
pub(crate) mod divergence;
mod error;
pub(crate) mod groups;
pub(crate) mod log_watcher;
pub(crate) mod rejoin;
pub(crate) mod replicas;
pub(crate) mod servers;
