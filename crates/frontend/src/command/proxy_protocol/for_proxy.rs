//! The commands with which a proxy follows a server and forwards server commands, and their encoding.
//!
//! - `KVORUM STATUS [digest [answer [clients]]]` replies with a digest, a [`Status`] in JSON, and a question about
//!   the proxy's clients. Given the current digest it is a long poll, and an unchanged status is null. A
//!   connection that passes an answer, which may be empty, receives questions. Where one side has
//!   version 0.4, `clients` replaces KVORUM CLIENTS.
//! - `KVORUM RUN context protocol db client-id command...` replies with the encoded reply as a bulk string.
//! - `KVORUM CHECK context command...` only checks the permissions, so that ACL LOG has the denial.
//! - `KVORUM PUBLISHER token sequence` numbers the connection's next messages, starting at `sequence`.
//!
//! They need no ACL permission themselves, and grant none.

use super::clients::show_to_monitors;
use super::feed::FeedConnection;
use super::forwarded::ForwardedCall;
use crate::acl::{Context, Hash};
use crate::client::counts::{ClientCounts, ClientReport};
use crate::client::proxies::ProxyHandle;
use crate::client::{Client, ids};
use crate::command::session::{NO_AUTH, Session};
use crate::command::{
    Answer, Call, DONE, DeferredReply, Next, ProxyStep, in_order, integer, lookup, proxy_step, reply, role,
    serve, service, transaction,
};
use crate::port::upstream::RunContext;
use crate::port::{Port, ServerContext};
use crate::route::addressing::Addressing;
use crate::stats::clock;
use crate::stats::notices::Notice;
use kvorum_cluster::{Lineage, Mode, StoredUser};
use kvorum_config::ClientLimitValues;
use kvorum_endpoint::ClusterView;
use kvorum_keyspace::{Args, Command, Error, Flags, Sink};
use kvorum_node::MessageId;
use kvorum_node::Node;
use kvorum_resp::{Protocol, RespSink};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A long poll ends after this time, so that its reply is also a heartbeat.
pub(crate) const POLL_TIME: Duration = Duration::from_millis(500);
/// A proxy puts this before the digest of its polls. One that does not is too old.
pub(crate) const POLL_MARK: &[u8] = b"+";

pub(super) const FLAGS: &str = "noscript loading stale no_multi no_auth skip_monitor skip_slowlog";

pub(in crate::command) const STATUS: Command = serve("kvorum|status", -2, &in_order(status).uncounted())
    .flags(FLAGS)
    .usage("[digest [answer [clients]]]")
    .about("connection", "7.4.0", "Reports the cluster's state to a proxy");
pub(in crate::command) const RUN: Command = serve("kvorum|run", -7, &in_order(run).uncounted())
    .secret(|_, n| n > 6)
    .flags(FLAGS)
    .usage("context protocol db client command [arg [arg ...]]")
    .about("connection", "7.4.0", "Runs a server command for a proxy's client");
pub(in crate::command) const PUBLISHER: Command = serve("kvorum|publisher", 4, &in_order(publisher))
    .flags(FLAGS)
    .usage("token sequence")
    .about("connection", "7.4.0", "Numbers the next messages of a proxy");
pub(in crate::command) const CHECK: Command = serve("kvorum|check", -4, &in_order(check))
    .secret(|_, n| n > 3)
    .flags(FLAGS)
    .usage("context command [arg [arg ...]]")
    .about("connection", "7.4.0", "Checks the permissions of a proxy's client");
pub(in crate::command) const REJECTED_SELECT: Command =
    serve("kvorum|rejected-select", 3, &in_order(rejected_select)).flags(FLAGS).usage("client").about(
        "connection",
        "7.4.0",
        "Reports a proxy's client whose SELECT was rejected",
    );
pub(in crate::command) const REFUSED_ACROSS_SLOTS: Command =
    serve("kvorum|refused-across-slots", 3, &in_order(refused_across_slots))
        .flags(FLAGS)
        .usage("client")
        .about("connection", "7.4.0", "Reports a proxy's client whose request was refused across slots");

const NEEDS_SERVER: Error =
    Error::new("ERR this command is not available through a proxy: connect to a server");
const OLD_PROXY: Error = Error::new("ERR proxies of Kvorum 0.3 are not supported; upgrade this proxy");
pub(super) const NO_CLUSTER: Error =
    Error::new("CLUSTERDOWN This server is starting or belongs to no cluster");

/// What a server remembers about a connection from a proxy.
#[derive(Debug, Default)]
pub(in crate::command) struct ProxyConnection {
    /// The questions for the proxy.
    questions: Option<Arc<ProxyHandle>>,
    /// It was checked against the limits for untrusted addresses.
    has_passed_limits: bool,
    next_message: Option<MessageId>,
    pub(super) feed: FeedConnection,
}

impl ProxyConnection {
    pub(in crate::command) fn take_message_id(&mut self) -> Option<MessageId> {
        let id = self.next_message?;
        self.next_message = Some(MessageId { sequence: id.sequence + 1, ..id });
        Some(id)
    }
}

/// What a server tells a proxy. Everything except `access` is public, like `/readyz`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Status {
    pub(crate) cluster_id: String,
    /// The clusters from which this one was restored or recovered.
    #[serde(default, skip_serializing_if = "Lineage::is_empty")]
    pub(crate) lineage: Lineage,
    pub(crate) server_id: String,
    pub(crate) level: u16,
    /// The version of the topology, which contains the users.
    pub(crate) version: u64,
    pub(crate) mode: Mode,
    /// See [`ClusterView::databases`].
    pub(crate) databases: u16,
    #[serde(default)]
    pub(crate) has_pinned_databases: bool,
    #[serde(default)]
    pub(crate) is_converted: bool,
    #[serde(default)]
    pub(crate) is_demoted: bool,
    /// The server knows that the cluster's standby was promoted.
    #[serde(default)]
    pub(crate) is_replaced: bool,
    /// The server's `endpoint-topology` and `sentinel-master-name`. Servers of version 0.4 omit them.
    #[serde(default)]
    pub(crate) endpoint_topology: Option<String>,
    #[serde(default)]
    pub(crate) master_name: Option<String>,
    pub(crate) needs_login: bool,
    /// The server reaches no majority, or has left the cluster.
    pub(crate) is_partitioned: bool,
    /// A shard has had no leader for longer than an election takes.
    pub(crate) lacks_leader: bool,
    pub(crate) access: Option<Access>,
}

/// The part of a [`Status`] for authenticated connections.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Access {
    pub(crate) view: ClusterView,
    /// The connection's user, without password hashes.
    pub(crate) user: StoredUser,
    /// The limits that a proxy applies to its clients. Servers of version 0.4 omit them.
    #[serde(default)]
    pub(crate) client_limits: Option<ClientLimitValues>,
}

impl Status {
    /// Whether the server knows KVORUM CLIENTS, which is as old as `client_limits`.
    pub(crate) fn takes_client_reports(&self) -> bool {
        self.access.as_ref().is_some_and(|access| access.client_limits.is_some())
    }

    fn of(node: &Node, server: &ServerContext, client: &Client, addressing: Addressing) -> Option<Status> {
        let users = &server.users;
        // Users change before the view does, so the rules below are at least as new as its version.
        let view = addressing.view(node.view().filter(|_| !users.are_unknown())?);
        let topology = &view.topology;
        let identity = node.server();
        let is_member =
            !node.is_removed() && identity.server_id.is_some_and(|id| topology.server(id).is_some());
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
    fn encode(&self) -> (Vec<u8>, Vec<u8>) {
        let json = to_json(self);
        (Hash::of(&json).text().into_bytes(), json)
    }
}

/// Whether CLIENT PAUSE must not hold a request, because the server would appear to hang.
pub(crate) fn ignores_pause(args: Args<'_>) -> bool {
    matches!(args, [b"KVORUM", b"STATUS" | b"REPORT" | b"CLIENTS", ..])
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("these types have no maps")
}

fn status(Call { session, args, context, out, .. }: Call<'_>) -> Answer {
    if args.len() > 5 {
        return Err(Error::SYNTAX);
    }
    // Each connection of a proxy starts with this command. Its clients' logins must not fill the reserve.
    if !std::mem::replace(&mut session.proxy.has_passed_limits, true)
        && !session.client.is_internal.is_on()
        && let Err(refusal) = context.port.check_untrusted(session.client.peer.ip(), clock::now())
    {
        context.port.stats.connections_rejected.fetch_add(1, Ordering::Relaxed);
        out.error(refusal.text().as_bytes());
        return Ok(Next::Close);
    }
    let node = context.node.ok_or(NO_CLUSTER)?.clone();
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
    session.role.mark_as_proxy(&client);
    let addressing = Addressing::of(&context.port.settings, client.peer);
    let mut views = node.views();
    let (digest, json) = Status::of(&node, &server, &client, addressing).ok_or(NO_CLUSTER)?.encode();
    if known != Some(digest.as_slice()) {
        write_status(&digest, Some(&json), b"", out);
        return DONE;
    }
    let poll = async move {
        let question = tokio::select! {
            Some(question) = async { Some(questions.as_ref()?.next_question().await) } => to_json(&question),
            _ = tokio::time::timeout(POLL_TIME, views.changed()) => Vec::new(),
        };
        let changed = Status::of(&node, &server, &client, addressing)
            .map(|status| status.encode())
            .filter(|new| new.0 != digest);
        reply(move |out| match changed {
            Some((digest, json)) => write_status(&digest, Some(&json), &question, out),
            None => write_status(&digest, None, &question, out),
        })
    };
    DeferredReply { ends_with_client: true, is_idle: true, ..DeferredReply::new(poll).before_next() }.answer()
}

/// Such a proxy logs the error only for debugging, so this server tells the operator.
fn reject_old_proxy(session: &Session, port: &Port) -> Error {
    session.report(Notice::OldProxy, port);
    OLD_PROXY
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

/// In a proxy: answers a server's question about the clients of one user. Empty if there is no question.
pub(crate) fn answer(port: &Port, user: &[u8], question: &[u8]) -> Vec<u8> {
    let Ok(question) = serde_json::from_slice(question) else { return Vec::new() };
    to_json(
        &port
            .server
            .proxies
            .answer(&port.clients, user, &question)
            .with_load(&question, |query| port.load_for(query)),
    )
}

pub(super) fn check_attached(session: &Session, port: &Port) -> Result<(), Error> {
    if session.lacks_password(port) { Err(NO_AUTH) } else { session.role.check_attached(&session.client) }
}

/// The words that follow `KVORUM`, or a [claim](super::clients::claim_prefix).
fn request(header: &str, args: Args<'_>) -> Vec<Vec<u8>> {
    header.split(' ').map(str::as_bytes).chain(args.iter().copied()).map(<[u8]>::to_vec).collect()
}

pub(crate) fn check_request(context: RunContext, args: Args<'_>) -> Vec<Vec<u8>> {
    request(&format!("CHECK {}", context as u8), args)
}

pub(crate) fn run_request(client: &Client, context: RunContext, args: Args<'_>) -> Vec<Vec<u8>> {
    let protocol = client.protocol().number();
    request(&format!("RUN {} {protocol} {} {}", context as u8, client.db(), client.id), args)
}

fn parse_context(number: &[u8]) -> Result<RunContext, Error> {
    let number = integer(number)?;
    let all = [RunContext::Request, RunContext::Transaction, RunContext::BesideData];
    all.into_iter().find(|context| *context as i64 == number).ok_or(Error::SYNTAX)
}

pub(super) fn check(Call { session, args, context, out, .. }: Call<'_>) -> Answer {
    check_attached(session, context.port)?;
    let place =
        if parse_context(args[2])? == RunContext::Request { Context::Request } else { Context::Queue };
    let args = &args[3..];
    let top = lookup(args[0]).ok_or(Error::SYNTAX)?;
    top.resolve(args)?.check_arity(args)?;
    session.permit(top, args, place, context.port)?;
    out.ok();
    DONE
}

fn rejected_select(call: Call<'_>) -> Answer {
    record_notice(call, Notice::RejectedSelect)
}

fn refused_across_slots(call: Call<'_>) -> Answer {
    record_notice(call, Notice::RefusedAcrossSlots)
}

fn record_notice(Call { session, args, context, out, .. }: Call<'_>, notice: Notice) -> Answer {
    check_attached(session, context.port)?;
    let proxy = format!("proxy={} ", session.client.peer.ip());
    context.port.server.notices.record(notice, &[proxy.as_bytes(), args[2]].concat());
    out.ok();
    DONE
}

pub(super) fn run(Call { session, args, context, out, .. }: Call<'_>) -> Answer {
    check_attached(session, context.port)?;
    if session.client.claim().is_none() {
        return Err(reject_old_proxy(session, context.port));
    }
    let place = parse_context(args[2])?;
    let protocol = match args[3] {
        b"2" => Protocol::Resp2,
        b"3" => Protocol::Resp3,
        _ => return Err(Error::SYNTAX),
    };
    let db =
        u16::try_from(integer(args[4])?).ok().filter(|db| *db < context.databases()).ok_or(Error::SYNTAX)?;
    let client = Arc::clone(&session.client);
    client.acts_for.store(ids::of_proxy(integer(args[5])?.unsigned_abs()), Ordering::Relaxed);
    let forwarded = &args[6..];
    let command = admit_forwarded(session, forwarded, context.port)?;
    let used_db = if uses_database(command) { db } else { 0 };
    if used_db != 0 {
        let select = lookup(b"select").ok_or(Error::SYNTAX)?;
        session.permit(select, &[b"select", args[4]], Context::Request, context.port)?;
    }
    show_to_monitors(context.port, &client, db, command, forwarded);

    let mut inner = out.draft(None);
    inner.set_protocol(protocol);
    let own = (client.db(), client.protocol());
    client.select(used_db);
    client.set_protocol(protocol);
    let started = clock::now();
    let next = crate::command::run(Call { session, command, args: forwarded, context, out: &mut inner });
    client.select(own.0);
    client.set_protocol(own.1);

    let later = match next {
        Ok(Next::Later(later)) if place == RunContext::Request => Some(later),
        next => transaction::settle(next, place == RunContext::BesideData, &mut inner),
    };
    let call = ForwardedCall::new(context.port, &client, (command, forwarded), started, later.as_deref());
    let Some(later) = later else {
        write_wrapped(call, &inner, out);
        return DONE;
    };
    let ends_with_client = later.ends_with_client;
    let wrapped = async move {
        let write = later.reply.await;
        reply(move |out| {
            write(&mut inner);
            write_wrapped(call, &inner, out);
        })
    };
    DeferredReply { ends_with_client, ..DeferredReply::new(wrapped).before_next() }.answer()
}

fn publisher(Call { session, args, context, out, .. }: Call<'_>) -> Answer {
    check_attached(session, context.port)?;
    let sequence = u64::try_from(integer(args[3])?).map_err(|_| Error::SYNTAX)?;
    session.proxy.next_message = Some(MessageId { publisher: hashed(args[2]), sequence, is_ordered: true });
    out.ok();
    DONE
}

/// The ID for a proxy's secret token. Others who see the ID cannot use it in the proxy's place.
pub(super) fn hashed(token: &[u8]) -> u64 {
    let digest = ring::digest::digest(&ring::digest::SHA256, token);
    u64::from_be_bytes(std::array::from_fn(|index| digest.as_ref()[index]))
}

fn admit_forwarded(session: &Session, args: Args<'_>, port: &Port) -> Result<&'static Command, Error> {
    match session.admit(crate::command::table(), args, port) {
        Ok(command) if proxy_step(command) == Some(ProxyStep::Rejected) => Err(NEEDS_SERVER),
        Ok(command) if role::proxy::is_forwarded(command) => Ok(command),
        Err(crate::command::session::Action::Refuse { error, .. }) => Err(error),
        _ => Err(Error::new("ERR KVORUM RUN does not accept this command")),
    }
}

/// Whether a forwarded command reads or changes keys. The others run in database 0, and need no SELECT permission.
fn uses_database(command: &Command) -> bool {
    let is_debug = lookup(command.container().as_bytes()).is_some_and(|top| top.flags.has(Flags::PROTECTED));
    is_debug || service(command).is_none_or(|service| service.uses_keys)
}

fn write_wrapped(call: Option<ForwardedCall>, inner: &RespSink, out: &mut RespSink) {
    if let Some(call) = call {
        call.finish(inner);
    }
    match inner.errors().next() {
        _ if inner.is_cut() => out.error(b"OOM the reply exceeds the output buffer limit"),
        Some((_, text)) if inner.bytes().starts_with(b"-") => out.error(text),
        _ => out.bulk(inner.bytes()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The `interfaces` suite checks the other direction: that no field is gone.
    #[test]
    fn the_status_of_a_released_server_is_understood() {
        let json = std::fs::read("../../tests/released/ffd3d35-link/status.json").unwrap();
        let status: Status = serde_json::from_slice(&json).unwrap();
        assert_eq!(status.level, 4);
        assert!(status.access.unwrap().view.shards[0].leader.is_some());
    }
}
