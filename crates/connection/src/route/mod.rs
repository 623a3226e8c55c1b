//! Decides where a command runs, and gives the error reply of a command that does not run.

pub mod addressing;

use crate::route::addressing::Addressing;
use kvorum_cluster::{ExpectedRole, Intent, Mode, ReplicaId, Route, View, route};
use kvorum_keyspace::{Args, Command, Keyspace, Run, Settings, Sink, Slot, home_slot, slot_of};
use smallvec::SmallVec;
use std::sync::LazyLock;

pub use kvorum_endpoint::round::CLUSTER_DOWN;
pub use kvorum_endpoint::round::NOT_SERVED;
pub use kvorum_endpoint::round::UNKNOWN;

pub const LOADING: &str = "LOADING Redis is loading the dataset in memory";
/// The cluster is below the oldest served feature level.
pub(crate) const AWAITS_LEVEL: &str =
    "LOADING The cluster is upgrading the data of an earlier version; see `kvorum cluster status`";

/// The keys are in different slots.
pub const CROSS_SLOT: &str = "CROSSSLOT Keys in request don't hash to the same slot";
/// A write on a follower, in standalone mode.
pub const READ_ONLY: &str = "READONLY You can't write against a read only replica.";
/// A former leader cannot pass a command on: it is too large, or the leader rejects the request.
pub const NOT_FORWARDED: &str =
    "ERR this server is no longer the leader and could not forward the command; reconnect and retry";

/// How to handle a keyspace command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Decision {
    /// Run it.
    Run(Destination),
    /// Hold the client until there is a leader.
    Hold,
    /// Answer with this error.
    Refused(String),
}

/// Which replica runs a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Destination {
    /// This replica, which leads.
    Leader,
    /// This replica, a follower, from its own state.
    Follower,
    /// The leader, to which this server forwards the command.
    Forward,
}

/// Routes a keyspace command that arrived at replica `me`.
pub fn decide(
    view: &View,
    me: ReplicaId,
    command: &Command,
    args: Args<'_>,
    expected_role: ExpectedRole,
    addressing: Addressing,
) -> Decision {
    let mut slots: SmallVec<Slot, 8> = SmallVec::new();
    if view.topology.mode == Mode::Cluster {
        command.for_each_key(args, &mut |key| slots.push(slot_of(key)));
    }
    let intent = if command.is_write() { Intent::Write } else { Intent::Read };
    let route_for = |intent| route(view, me, slots.iter().copied(), intent, expected_role);
    let is_read_here = || command.may_only_read(args) && route_for(Intent::Read) == Route::Stale;
    match route_for(intent) {
        // A follower runs a script until it writes.
        Route::Moved { .. } | Route::ReadOnly if is_read_here() => Decision::Run(Destination::Follower),
        Route::Local => match refused_in_cluster(view, command, args) {
            Some(error) => Decision::Refused(error),
            None => Decision::Run(Destination::Leader),
        },
        Route::Stale => Decision::Run(Destination::Follower),
        Route::Hold => Decision::Hold,
        Route::Forward => Decision::Run(Destination::Forward),
        Route::Moved { slot, .. } => Decision::Refused(to_leader(view, slot, addressing)),
        Route::CrossSlot => Decision::Refused(CROSS_SLOT.to_owned()),
        Route::NotServed => Decision::Refused(NOT_SERVED.to_owned()),
        // Clients of a cluster send such commands to each node, and a replica of Redis accepts them.
        Route::ReadOnly if is_for_all_nodes(command) => Decision::Run(Destination::Forward),
        Route::ReadOnly => Decision::Refused(READ_ONLY.to_owned()),
    }
}

/// Like [`decide`], for a database above 0. A data port has pinned databases only after KVORUM DATABASES.
#[inline(never)]
pub(crate) fn decide_in_database(
    view: &View,
    (me, db): (ReplicaId, u16),
    command: &Command,
    args: Args<'_>,
    expected_role: ExpectedRole,
    addressing: Addressing,
) -> Decision {
    let Some(home) = home_slot(db).filter(|_| view.topology.mode == Mode::Cluster) else {
        return decide(view, me, command, args, expected_role, addressing);
    };
    match route(view, me, std::iter::once(home), Intent::Write, ExpectedRole::Any) {
        Route::Local => match command.refusal_in_cluster(args, db, view.topology.databases) {
            Some(error) => Decision::Refused(String::from_utf8_lossy(error.text()).into_owned()),
            None => Decision::Run(Destination::Leader),
        },
        Route::Hold => Decision::Hold,
        _ => Decision::Refused(to_leader(view, home, addressing)),
    }
}

/// Whether clients expect the command to take effect on the replica that answers it: SCRIPT LOAD and FLUSH.
pub fn is_for_all_nodes(command: &Command) -> bool {
    command.tips.contains("request_policy:all_nodes")
}

/// The error for a command that would leave the only database that a cluster-mode client may use.
fn refused_in_cluster(view: &View, command: &Command, args: Args<'_>) -> Option<String> {
    if view.topology.mode != Mode::Cluster {
        return None;
    }
    let error = command.refusal_in_cluster(args, 0, 1)?;
    // These errors never quote the client's input, so they are valid UTF-8.
    Some(String::from_utf8_lossy(error.text()).into_owned())
}

/// The error reply when the shard turned out not to own the slot at the time the command was to run.
pub(crate) fn redirection(view: &View, me: ReplicaId, slot: Slot, addressing: Addressing) -> String {
    let Some(shard) = view.topology.shard_of_slot(slot) else { return NOT_SERVED.to_owned() };
    match view.leader(shard).filter(|leader| leader.id != me) {
        Some(leader) => match addressing.replica(&view.topology, leader.id) {
            Some((host, port)) => moved(slot, host, port),
            None => NOT_SERVED.to_owned(),
        },
        // The topology does not know the new owner of the slot yet.
        None => CLUSTER_DOWN.to_owned(),
    }
}

/// Sends a client to the leader of the shard that has the slot, which may be this server.
pub(crate) fn to_leader(view: &View, slot: Slot, addressing: Addressing) -> String {
    let leader = view.topology.shard_of_slot(slot).and_then(|shard| view.leader(shard));
    let address = leader.and_then(|leader| addressing.replica(&view.topology, leader.id));
    address.map_or_else(|| CLUSTER_DOWN.to_owned(), |(host, port)| moved(slot, host, port))
}

fn moved(slot: Slot, host: &str, port: u16) -> String {
    format!("MOVED {slot} {host}:{port}")
}

/// Answers a keyspace command on a server without a cluster, as an empty node of a Redis Cluster does.
pub(crate) fn without_cluster(command: &Command, args: Args<'_>, out: &mut dyn Sink) {
    static EMPTY: LazyLock<Keyspace> =
        LazyLock::new(|| Keyspace::new(Settings { databases: 1, hash_seed: [0; 16] }));
    let mut keys = 0;
    command.for_each_key(args, &mut |_| keys += 1);
    match command.run {
        Run::Read(run) if keys == 0 => {
            if let Err(error) = run(&EMPTY.reader(0, 0, 0), args, out) {
                out.error(error.text());
            }
        }
        _ => out.error(NOT_SERVED.as_bytes()),
    }
}
