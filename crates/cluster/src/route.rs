//! Routing: where a command is executed. This follows Redis Cluster, as a function of data.

use crate::{Mode, ReplicaId, Shard, View};
use kvorum_keyspace::Slot;

/// The effect of a command on its keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Intent {
    /// Reads them.
    Read,
    /// May change them.
    Write,
}

/// The role that a client expects of the replica it is connected to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ExpectedRole {
    /// Any role: the client has not sent READONLY, and the former role of this replica does not matter to it.
    Any,
    /// The role of a follower: the client sent READONLY.
    Follower,
    /// The role of the leader, which this replica had while the client was connected. This matters only in a standalone
    /// cluster. Its clients follow no redirection, and must not read from a follower without having asked for one.
    Leader,
}

/// Where a command goes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Route {
    /// Here: this replica leads the shard.
    Local,
    /// Here, from a follower's state, which may be as old as the limit on staleness allows.
    Stale,
    /// To the leader: `MOVED <slot> <host>:<port>`.
    Moved {
        /// The slot of the keys.
        slot: Slot,
        /// Host of the leader.
        host: String,
        /// Client port of the leader.
        port: u16,
    },
    /// Nowhere: its keys are in different slots.
    CrossSlot,
    /// Not known yet, because the shard is electing a leader. The caller holds the client and routes again later.
    Hold,
    /// Nowhere: the slot has no shard, or a write without keys arrived at a port without a replica.
    NotServed,
    /// Nowhere: a write on a follower, in a mode without redirections.
    ReadOnly,
    /// To the leader, through this server. The client cannot be redirected, and was connected to the leader until a
    /// moment ago.
    Forward,
}

/// Routes a command that arrived at replica `me`. `slots` are the slots of its keys, in their order.
///
/// Only announcements decide which replica leads. A server that the meta group considers down may still lead, and a
/// client that is redirected to a dead leader notices that as fast as with Redis.
pub fn route(
    view: &View,
    me: ReplicaId,
    mut slots: impl Iterator<Item = Slot>,
    intent: Intent,
    expected_role: ExpectedRole,
) -> Route {
    let (slot, expected_role) = match view.topology.mode {
        Mode::Cluster if expected_role == ExpectedRole::Leader => (slots.next(), ExpectedRole::Any),
        Mode::Cluster => (slots.next(), expected_role),
        Mode::Standalone => (None, expected_role),
    };
    let Some(slot) = slot else { return route_here(view, me, intent, expected_role) };
    let Some(shard) = view.topology.shard_of_slot(slot) else { return Route::NotServed };
    if slots.any(|other| other != slot) {
        return Route::CrossSlot;
    }
    let leader = view.leader(shard);
    if leader.is_some_and(|leader| leader.id == me) {
        return Route::Local;
    }
    if intent == Intent::Read && expected_role == ExpectedRole::Follower && is_member(shard, me) {
        return Route::Stale;
    }
    match leader
        .filter(|_| !view.leaders.is_overdue(shard.id))
        .and_then(|leader| view.topology.address(leader.id))
    {
        Some((host, port)) => Route::Moved { slot, host: host.to_owned(), port },
        None => Route::Hold,
    }
}

/// A command that cannot be redirected: without keys, or in a standalone cluster.
fn route_here(view: &View, me: ReplicaId, intent: Intent, expected_role: ExpectedRole) -> Route {
    match (view.leader_of(me), intent) {
        (Some(leader), _) if leader.id == me => Route::Local,
        (Some(_), _) if expected_role == ExpectedRole::Leader => Route::Forward,
        (None, _) if expected_role == ExpectedRole::Leader => Route::Hold,
        (_, Intent::Read) => Route::Stale,
        (Some(_), Intent::Write) => Route::ReadOnly,
        (None, Intent::Write) if view.is_empty_node(me) => Route::NotServed,
        (None, Intent::Write) => Route::Hold,
    }
}

fn is_member(shard: &Shard, me: ReplicaId) -> bool {
    shard.replicas.iter().any(|replica| replica.id == me)
}
