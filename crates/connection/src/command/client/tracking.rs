//! Turns CLIENT TRACKING on. At an endpoint, that involves the shards' leaders, and the server of a REDIRECT target.

use crate::client::tracking::{Receiver, Wishes, invalidate_all};
use crate::client::{Client, ids};
use crate::command::{Answer, DONE, DeferredReply, reply};
use crate::port::{Port, PortContext, presence};
use futures::future::{BoxFuture, OptionFuture};
use kvorum_cluster::{Mode, ServerId, View};
use kvorum_endpoint::Router;
use kvorum_keyspace::{Error, Outcome, Sink};
use kvorum_resp::RespSink;
use std::sync::Arc;

const NO_RECEIVER: Error = Error::new("ERR The client ID you want redirect to does not exist");

/// The target of REDIRECT. If it may be on another server, [`start`] checks that it exists.
pub(in crate::command) fn receiver(context: PortContext<'_>, id: u64) -> Result<Receiver, Error> {
    if let Some(client) = context.port.clients.get(id) {
        return Ok(Receiver::local(&client));
    }
    let peer = context.view_of_peers().and_then(|view| server_of(id, &view)).ok_or(NO_RECEIVER)?;
    let server = Arc::clone(&context.port.server);
    let deliver = move |keys| presence::invalidate(Arc::clone(&server), peer, id, keys);
    Ok(Receiver::remote(id, &context.port.server.allowance, deliver))
}

/// The server that has a client. Of the data ports, only that of a standalone leader counts.
fn server_of(id: u64, view: &View) -> Option<ServerId> {
    let topology = &view.topology;
    if ids::is_of_data_port(id) && topology.mode == Mode::Standalone {
        return Some(view.master(topology.shards.first()?).server);
    }
    topology.servers.keys().copied().find(|server| ids::is_of_server(id, *server))
}

/// Applies the options, and replies once later changes will be reported.
pub(in crate::command) fn start(
    context: PortContext<'_>,
    client: &Arc<Client>,
    wishes: Wishes,
    out: &mut RespSink,
) -> Answer {
    let endpoint = context.port.server.all_ports.endpoint();
    let router = context.invalidation_source(client);
    let remote = wishes.redirect.as_ref().filter(|receiver| receiver.is_remote()).map(|receiver| receiver.id);
    let Some((endpoint, id)) = endpoint.zip(remote) else {
        let Some(subscribed) = enable(context.port, client, wishes, router.as_ref())? else {
            out.ok();
            return DONE;
        };
        return confirm(async {
            subscribed.await;
            Ok(())
        });
    };

    // New tracking starts before the check, to cover the rest of a transaction. Running tracking keeps its
    // options until the check has passed.
    let is_new = !client.tracked.is_on();
    let mut subscribed = None;
    if is_new {
        subscribed = enable(context.port, client, wishes.clone(), router.as_ref())?;
    }
    let client = Arc::clone(client);
    confirm(async move {
        let port = endpoint.port();
        if !presence::client_exists(Arc::clone(&port.server), id).await {
            if is_new {
                port.tracking.stop(&client);
            }
            return Err(NO_RECEIVER);
        }
        if !is_new {
            subscribed = enable(port, &client, wishes, router.as_ref())?;
        }
        OptionFuture::from(subscribed).await;
        Ok(())
    })
}

/// Goes back to the options from before an aborted transaction. The client may have missed changes of any key.
pub(crate) async fn restore_tracking(
    context: PortContext<'_>,
    client: &Arc<Client>,
    wishes: Option<Wishes>,
) -> Outcome {
    context.port.tracking.stop(client);
    let Some(wishes) = wishes else { return Ok(()) };
    let router = context.invalidation_source(client);
    OptionFuture::from(enable(context.port, client, wishes, router.as_ref())?).await;
    invalidate_all(client);
    Ok(())
}

/// Returns the subscription that the reply has to wait for, if there is one.
fn enable(
    port: &Port,
    client: &Arc<Client>,
    wishes: Wishes,
    router: Option<&Router>,
) -> Result<Option<BoxFuture<'static, ()>>, Error> {
    port.tracking.start(client, wishes)?;
    Ok(router.and_then(|router| port.tracking.follow(client, router)))
}

fn confirm(work: impl Future<Output = Outcome> + Send + 'static) -> Answer {
    let confirmation = async {
        match work.await {
            Ok(()) => reply(|out| out.ok()),
            Err(error) => reply(move |out| out.error(error.text())),
        }
    };
    DeferredReply::remote(confirmation).answer()
}
