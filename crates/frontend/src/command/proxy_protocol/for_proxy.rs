//! KVORUM STATUS: the state of the cluster, which a proxy polls.

use crate::backend::vacancy::OnServer;
use crate::command::handlers::{Handlers, handle};
use kvorum_connection::acl::Hash;
use kvorum_connection::client::Client;
use kvorum_connection::client::counts::{ClientCounts, ClientReport};
use kvorum_connection::client::proxies::ProxyHandle;
use kvorum_connection::command::proxy_protocol::for_proxy::{
    Access, NO_CLUSTER, POLL_MARK, POLL_TIME, Status, admits_status, check_attached, reject_old_proxy,
    to_json,
};
use kvorum_connection::command::session::Session;
use kvorum_connection::command::{Answer, Call, DONE, DeferredReply, Next, integer, reply};
use kvorum_connection::port::{Port, ServerContext};
use kvorum_connection::route::addressing::Addressing;
use kvorum_endpoint::ClusterView;
use kvorum_keyspace::{Error, Sink};
use kvorum_node::Node;
use kvorum_resp::RespSink;
use std::sync::Arc;

pub(in crate::command) static HANDLERS: &[Handlers] = &[handle("kvorum|status", status)];

fn status(mut call: Call<'_>) -> Answer {
    if !admits_status(&mut call)? {
        return Ok(Next::Close);
    }
    let Call { session, args, context, out, .. } = call;
    let node = context.node().ok_or(NO_CLUSTER)?.clone();
    let known = args
        .get(2)
        .map(|digest| digest.strip_prefix(POLL_MARK).ok_or_else(|| reject_old_proxy(session, context.port)));
    let known = known.transpose()?;
    let server = Arc::clone(&context.port.server);
    let client = Arc::clone(&session.client);
    let questions = args.get(3).map(|answer| take_answer(session, context.port, answer)).transpose()?;
    if let Some(count) = args.get(4) {
        let connected = u32::try_from(integer(count)?).map_err(|_| Error::SYNTAX)?;
        let counts = ClientCounts { connected, ..ClientCounts::default() };
        client.record_report(ClientReport { reporter: client.id, counts });
    }
    // A proxy also verifies passwords on connections that it never attaches. At an endpoint, the mark would let any
    // client pass `check_attached`.
    if session.reach.is_replica() {
        client.is_internal.set(true);
    }
    let addressing = Addressing::of(&context.port.settings, client.peer);
    let mut views = node.views();
    let (digest, json) = encode(&status_of(&node, &server, &client, addressing).ok_or(NO_CLUSTER)?);
    if known != Some(digest.as_slice()) {
        write_status(&digest, Some(&json), b"", out);
        return DONE;
    }
    let poll = async move {
        let question = tokio::select! {
            Some(question) = async { Some(questions.as_ref()?.next_question().await) } => to_json(&question),
            _ = tokio::time::timeout(POLL_TIME, views.changed()) => Vec::new(),
        };
        let changed = status_of(&node, &server, &client, addressing)
            .map(|status| encode(&status))
            .filter(|new| new.0 != digest);
        reply(move |out| match changed {
            Some((digest, json)) => write_status(&digest, Some(&json), &question, out),
            None => write_status(&digest, None, &question, out),
        })
    };
    DeferredReply { ends_with_client: true, is_idle: true, ..DeferredReply::new(poll).before_next() }.answer()
}

fn write_status(digest: &[u8], json: Option<&[u8]>, question: &[u8], out: &mut RespSink) {
    out.array(3);
    out.bulk(digest);
    out.bulk_or_null(json);
    out.bulk(question);
}

/// Registers the connection for questions, and passes on its answer to the last one.
fn take_answer(session: &mut Session, port: &Port, answer: &[u8]) -> Result<Arc<ProxyHandle>, Error> {
    check_attached(session, port)?;
    let handle = session
        .proxy
        .questions
        .get_or_insert_with(|| Arc::new(port.server.proxies.register(&session.client)));
    if !answer.is_empty() {
        handle.answer(serde_json::from_slice(answer).map_err(|_| Error::new("ERR malformed answer"))?);
    }
    Ok(Arc::clone(handle))
}

fn status_of(node: &Node, server: &ServerContext, client: &Client, addressing: Addressing) -> Option<Status> {
    let users = &server.users;
    // Users change before the view does, so the rules below are at least as new as its version.
    let view = addressing.view(node.view().filter(|_| !users.are_unknown())?);
    let topology = &view.topology;
    let identity = node.server();
    let is_member = !node.is_removed() && identity.server_id.is_some_and(|id| topology.server(id).is_some());
    let needs_login = users.needs_login();
    let login = client.login();
    let user = users.get(login.name()).filter(|_| login.proof.is_some() || !needs_login);
    let mut serving = topology.shards.iter().filter(|shard| !shard.slots.is_empty());
    let shown = ClusterView::of(&view);
    Some(Status {
        cluster_id: topology.cluster_id.clone(),
        lineage: topology.lineage.clone(),
        server_id: identity.server_hex,
        level: topology.level,
        version: topology.version,
        mode: topology.mode,
        databases: shown.databases,
        has_pinned_databases: shown.has_pinned_databases,
        is_converted: topology.is_converted(),
        is_demoted: topology.demotion().is_active(),
        is_replaced: node.is_replaced(),
        endpoint_topology: Some(server.settings.endpoint_topology.get().to_string()),
        master_name: Some(node.config().master_name.clone()),
        needs_login,
        is_partitioned: !is_member || !view.hears_majority(),
        lacks_leader: serving
            .any(|shard| view.is_leaderless(shard.id) || view.leaders.last(shard.id).is_none()),
        access: user.map(|user| Access {
            view: shown,
            user: user.without_hashes(),
            client_limits: Some(server.settings.limits_for_proxies()),
        }),
    })
}

/// The digest and the JSON.
fn encode(status: &Status) -> (Vec<u8>, Vec<u8>) {
    let json = to_json(status);
    (Hash::of(&json).text().into_bytes(), json)
}
