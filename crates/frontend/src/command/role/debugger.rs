//! Finds and copies the replica on which a script is debugged.

use crate::backend::vacancy::OnServer;
use futures::future::BoxFuture;
use kvorum_cluster::Mode;
use kvorum_connection::command::scripting::script_debug::{DataCopy, DebugRequest, DebugTarget};
use kvorum_connection::command::session::Session;
use kvorum_connection::port::PortContext;
use kvorum_connection::port::outcome::BatchOutcome;
use kvorum_connection::route::{CLUSTER_DOWN, CROSS_SLOT, NOT_SERVED};
use kvorum_endpoint::round::crosses_slots;
use kvorum_keyspace::{ArgVec, Args, Command, DebugConsole, Error, Outcome, home_slot, slot_of};
use kvorum_node::{DebugCopy, DebugError};
use std::rc::Rc;

/// This server's replica of the shard that has the script's keys.
pub(super) fn target(
    session: &Session,
    context: PortContext<'_>,
    request: &DebugRequest,
) -> Result<BoxFuture<'static, Result<DebugTarget, Error>>, Error> {
    let node = context.node().ok_or(Error::new(NOT_SERVED))?;
    let view = node.view().ok_or(Error::new(NOT_SERVED))?;
    let is_sharded = view.topology.mode == Mode::Cluster;
    let args: ArgVec<'_> = request.args.iter().map(Vec::as_slice).collect();
    let db = session.client.db();
    if is_sharded && crosses_slots(request.command, db, &args, true) {
        return Err(Error::new(CROSS_SLOT));
    }
    let own = context.shard().map(|shard| shard.id());
    let mut owner = view.topology.shards.iter().find(|shard| own.is_none_or(|own| own == shard.id));
    request.command.for_each_key(&args, &mut |key| owner = view.topology.shard_of_slot(slot_of(key)));
    if let Some(home) = home_slot(db).filter(|_| is_sharded) {
        owner = view.topology.shard_of_slot(home);
    }
    let owner = owner.ok_or(Error::new(NOT_SERVED))?;
    if let Some(shard) = node.shard(owner.id)
        && let Some(port) = context.port.server.all_ports.of(shard.replica())
    {
        return Ok(Box::pin(async move {
            let copy = shard.copy_for_debugging().await.map_err(rejected)?;
            Ok(DebugTarget { copy: Box::new(ReplicaCopy(copy)), port })
        }));
    }
    let address = view.leader(owner).and_then(|leader| session.addressing.replica(&view.topology, leader.id));
    let (host, port) = address.ok_or(Error::new(CLUSTER_DOWN))?;
    Err(Error::owned(format!(
        "ERR Debugging needs a server with a replica of the script's shard: connect to {host}:{port}"
    )))
}

struct ReplicaCopy(DebugCopy);

impl DataCopy for ReplicaCopy {
    fn run(
        self: Box<Self>,
        call: (&'static Command, u16, Args<'_>),
        console: Rc<dyn DebugConsole>,
        is_attended: Box<dyn Fn() -> bool>,
        out: &mut BatchOutcome,
    ) -> Outcome {
        self.0.run(call, console, is_attended, out).map_err(rejected)
    }
}

fn rejected(error: DebugError) -> Error {
    Error::owned(format!("ERR {error}"))
}
