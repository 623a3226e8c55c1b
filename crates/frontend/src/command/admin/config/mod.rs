//! CONFIG: the settings of the server.

pub(crate) mod parameters;

use self::parameters::ClusterChanges;
use crate::backend::vacancy::OnServer;
use crate::command::endpoint::servers::{self, Broadcast, Ports};
use crate::command::handlers::{Handlers, handle};
use kvorum_cluster::NOTIFY_EVENTS;
use kvorum_config::{EventClasses, RewriteScope, usable_memory_bytes};
use kvorum_connection::acl::UserMap;
use kvorum_connection::client::auth::Author;
use kvorum_connection::client::auth::change::{Scope, change, set_password};
use kvorum_connection::command::endpoint::error_of;
use kvorum_connection::command::{Answer, Call, DONE, DeferredReply, Next, reply};
use kvorum_connection::stats::keyspace::KeyspaceCounts;
use kvorum_keyspace::{Error, Sink};
use kvorum_resp::RespSink;
use std::sync::Arc;

pub(in crate::command) static HANDLERS: &[Handlers] = &[
    handle("config|get", get),
    handle("config|set", set).in_parts(Ports::Endpoint, set_per_server, set_everywhere),
    handle("config|resetstat", resetstat).on_servers(Ports::All, servers::change_all),
    handle("config|rewrite", rewrite).on_servers(Ports::Endpoint, servers::change_all),
];

fn get(Call { session, args, context, out, .. }: Call<'_>) -> Answer {
    parameters::get(context, session.databases(context), &args[2..], !session.replies_are_logged, out);
    DONE
}

fn set(Call { session, command, args, context, out, .. }: Call<'_>) -> Answer {
    let ClusterChanges { values, password } = parameters::set(context, &args[2..])?;
    if let Some(node) = context.node() {
        node.set_data_memory(context.port.settings.server_memory.get().budget().data);
    }
    // The next request may come before the allowance is measured again.
    if let Some(bytes) = context.port.settings.maxmemory_clients.get().bytes(usable_memory_bytes) {
        context.port.server.allowance.cap_client_bytes(bytes);
    }
    if values.is_empty() && password.is_none() {
        out.ok();
        return DONE;
    }
    let replica = context.replica.ok_or(Error::new("CLUSTERDOWN The cluster is down"))?;
    let events = values.get(NOTIFY_EVENTS).map(|classes| EventClasses::of(classes.number()));
    let changing = (!values.is_empty()).then(|| replica.admin().change_settings(values));
    let server = Arc::clone(&context.port.server);
    let store = replica.admin().user_store();
    let author = Author::new(&session.client, command, args);
    let changed = async move {
        if let Some(changing) = changing {
            changing.await.map_err(|why| Error::owned(format!("ERR CONFIG SET failed: {why}")))?;
            // The next command may come before the ports have followed the topology.
            events.into_iter().for_each(|events| server.settings.notify_keyspace_events.set(events));
        }
        if let Some(password) = password {
            let edit = |users: &mut UserMap, now_ms| {
                set_password(users, password.reveal(), now_ms);
                Ok(())
            };
            change(&server.users, &store, Some(&author), Scope::Named(&[]), edit).await?;
            server.settings.requirepass.set(password);
        }
        Ok(())
    };
    DeferredReply::of_change(async move {
        let changed: Result<(), Error> = changed.await;
        reply(move |out| match changed {
            Ok(()) => out.ok(),
            Err(error) => out.error(error.text()),
        })
    })
    .answer()
}

/// CONFIG SET at an endpoint: first on this server and in the cluster, and then on the other servers.
fn set_everywhere(call: Call<'_>) -> Answer {
    let mut broadcast = Broadcast::new(&call);
    // The other servers ignore these values, and one may be a password.
    for pair in broadcast.args[2..]
        .as_chunks_mut::<2>()
        .0
        .iter_mut()
        .filter(|pair| !parameters::is_per_server(&pair[0]))
    {
        pair[1].clear();
    }
    let mut own = RespSink::new(call.out.protocol());
    let Next::Later(change) = set(Call { out: &mut own, ..call })? else {
        return DeferredReply::remote(async { servers::status(broadcast.change_peers().await) }).answer();
    };
    let changing = async move {
        change.reply.await(&mut own);
        servers::status(match error_of(own.bytes()) {
            Some(error) => Err(Error::owned(error)),
            None => broadcast.change_peers().await,
        })
    };
    DeferredReply::of_change(changing).answer()
}

fn set_per_server(call: Call<'_>) -> Answer {
    let pairs = call.args[2..].chunks(2).filter(|pair| parameters::is_per_server(pair[0]));
    let args: Vec<&[u8]> = call.args[..2].iter().chain(pairs.flatten()).copied().collect();
    set(Call { args: &args, ..call })
}

fn resetstat(Call { context, out, .. }: Call<'_>) -> Answer {
    let counts =
        context.replica.map_or(KeyspaceCounts::default(), |replica| replica.admin().keyspace().counts);
    context.port.stats.reset(counts);
    context.port.limits.reset_counts();
    context.port.costs.reset_slots();
    out.ok();
    DONE
}

fn rewrite(Call { context, out, .. }: Call<'_>) -> Answer {
    parameters::rewrite(context, RewriteScope::Changed)?;
    out.ok();
    DONE
}
