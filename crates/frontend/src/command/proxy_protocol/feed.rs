//! KVORUM PROPAGATION: how far the other servers have this server's messages.

use crate::backend::vacancy::OnServer;
use crate::command::handlers::{Handlers, handle};
use kvorum_connection::command::proxy_protocol::for_proxy::{NO_CLUSTER, check_attached};
use kvorum_connection::command::{Answer, Call, DONE};
use kvorum_keyspace::Sink;
use kvorum_node::Propagation;

pub(in crate::command) static HANDLERS: &[Handlers] = &[handle("kvorum|propagation", propagation)];

fn propagation(Call { session, context, out, .. }: Call<'_>) -> Answer {
    check_attached(session, context.port)?;
    let Propagation { queued, acknowledged, .. } = context.node().ok_or(NO_CLUSTER)?.propagation();
    out.array(2);
    out.int(queued.cast_signed());
    out.int(acknowledged.cast_signed());
    DONE
}
