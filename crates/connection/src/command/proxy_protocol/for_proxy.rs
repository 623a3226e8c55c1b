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
use crate::acl::Context;
use crate::client::proxies::ProxyHandle;
use crate::client::{Client, ids};
use crate::command::role::relay::{RunContext, is_forwarded};
use crate::command::session::{NO_AUTH, Session};
use crate::command::{
    Answer, Call, DONE, DeferredReply, IN_ORDER, NEEDS_SERVER, Next, ProxyStep, by_server, in_order, integer,
    lookup, proxy_step, reply, serve, service, transaction,
};
use crate::port::Port;
use crate::stats::clock;
use crate::stats::notices::Notice;
use kvorum_cluster::{Lineage, Mode, StoredUser};
use kvorum_config::ClientLimitValues;
use kvorum_endpoint::ClusterView;
use kvorum_keyspace::{Args, Command, DatabaseUse, Error, Flags, Sink};
use kvorum_replica::MessageId;
use kvorum_resp::{Protocol, RespSink};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A long poll ends after this time, so that its reply is also a heartbeat.
pub const POLL_TIME: Duration = Duration::from_millis(500);
/// A proxy puts this before the digest of its polls. One that does not is too old.
pub const POLL_MARK: &[u8] = b"+";

pub const FLAGS: &str = "noscript loading stale no_multi no_auth skip_monitor skip_slowlog";

pub(in crate::command) const STATUS: Command =
    serve("kvorum|status", -2, &by_server(IN_ORDER).or_else(status_without_cluster).uncounted())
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

pub(crate) const NOT_ATTACHED: Error = Error::new("ERR this command requires KVORUM ATTACH");
const OLD_PROXY: Error = Error::new("ERR proxies of Kvorum 0.3 are not supported; upgrade this proxy");
pub const NO_CLUSTER: Error = Error::new("CLUSTERDOWN This server is starting or belongs to no cluster");

/// What a server remembers about a connection from a proxy.
#[derive(Debug, Default)]
pub struct ProxyConnection {
    /// The questions for the proxy.
    pub questions: Option<Arc<ProxyHandle>>,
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
pub struct Status {
    pub cluster_id: String,
    /// The clusters from which this one was restored or recovered.
    #[serde(default, skip_serializing_if = "Lineage::is_empty")]
    pub lineage: Lineage,
    pub server_id: String,
    pub level: u16,
    /// The version of the topology, which contains the users.
    pub version: u64,
    pub mode: Mode,
    /// See [`ClusterView::databases`].
    pub databases: u16,
    #[serde(default)]
    pub has_pinned_databases: bool,
    #[serde(default)]
    pub is_converted: bool,
    #[serde(default)]
    pub is_demoted: bool,
    /// The server knows that the cluster's standby was promoted.
    #[serde(default)]
    pub is_replaced: bool,
    /// The server's `endpoint-topology` and `sentinel-master-name`. Servers of version 0.4 omit them.
    #[serde(default)]
    pub endpoint_topology: Option<String>,
    #[serde(default)]
    pub master_name: Option<String>,
    pub needs_login: bool,
    /// The server reaches no majority, or has left the cluster.
    pub is_partitioned: bool,
    /// A shard has had no leader for longer than an election takes.
    pub lacks_leader: bool,
    pub access: Option<Access>,
}

/// The part of a [`Status`] for authenticated connections.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Access {
    pub view: ClusterView,
    /// The connection's user, without password hashes.
    pub user: StoredUser,
    /// The limits that a proxy applies to its clients. Servers of version 0.4 omit them.
    #[serde(default)]
    pub client_limits: Option<ClientLimitValues>,
}

impl Status {
    /// Whether the server knows KVORUM CLIENTS, which is as old as `client_limits`.
    pub fn takes_client_reports(&self) -> bool {
        self.access.as_ref().is_some_and(|access| access.client_limits.is_some())
    }
}

/// Whether CLIENT PAUSE must not hold a request, because the server would appear to hang.
pub(crate) fn ignores_pause(args: Args<'_>) -> bool {
    matches!(args, [b"KVORUM", b"STATUS" | b"REPORT" | b"CLIENTS", ..])
}

pub fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("these types have no maps")
}

/// Such a proxy logs the error only for debugging, so this server tells the operator.
pub fn reject_old_proxy(session: &Session, port: &Port) -> Error {
    session.report(Notice::OldProxy, port);
    OLD_PROXY
}

/// In a proxy: answers a server's question about the clients of one user. Empty if there is no question.
pub fn answer(port: &Port, user: &[u8], question: &[u8]) -> Vec<u8> {
    let Ok(question) = serde_json::from_slice(question) else { return Vec::new() };
    to_json(
        &port
            .server
            .proxies
            .answer(&port.clients, user, &question)
            .with_load(&question, |query| port.load_for(query)),
    )
}

pub fn check_attached(session: &Session, port: &Port) -> Result<(), Error> {
    if session.lacks_password(port) {
        return Err(NO_AUTH);
    }
    if session.reach.is_replica() || !session.client.is_internal.is_on() {
        return Err(NOT_ATTACHED);
    }
    Ok(())
}

/// The words that follow `KVORUM`, or a [claim](crate::command::proxy_protocol::clients::claim_prefix).
fn request(header: &str, args: Args<'_>) -> Vec<Vec<u8>> {
    header.split(' ').map(str::as_bytes).chain(args.iter().copied()).map(<[u8]>::to_vec).collect()
}

/// `db` must be `None` unless the user's rules name databases, because a server of 0.4 does not understand it.
pub fn check_request(context: RunContext, db: Option<u16>, args: Args<'_>) -> Vec<Vec<u8>> {
    let place = db.map_or_else(String::new, |db| format!(":{db}"));
    request(&format!("CHECK {}{place}", context as u8), args)
}

pub fn run_request(client: &Client, context: RunContext, args: Args<'_>) -> Vec<Vec<u8>> {
    let protocol = client.protocol().number();
    request(&format!("RUN {} {protocol} {} {}", context as u8, client.db(), client.id), args)
}

fn parse_context(number: &[u8]) -> Result<RunContext, Error> {
    let number = integer(number)?;
    let all = [RunContext::Request, RunContext::Transaction, RunContext::BesideData];
    all.into_iter().find(|context| *context as i64 == number).ok_or(Error::SYNTAX)
}

pub fn check(Call { session, args, context, out, .. }: Call<'_>) -> Answer {
    check_attached(session, context.port)?;
    let mut parts = args[2].splitn(2, |byte| *byte == b':');
    let run_context = parts.next().unwrap_or_default();
    let db = u16::try_from(parts.next().map_or(Ok(0), integer)?).map_err(|_| Error::SYNTAX)?;
    let place =
        if parse_context(run_context)? == RunContext::Request { Context::Request } else { Context::Queue };
    let args = &args[3..];
    let top = lookup(args[0]).ok_or(Error::SYNTAX)?;
    top.resolve(args)?.check_arity(args)?;
    session.permit_in(db, top, args, place, context.port)?;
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

pub fn run(Call { session, args, context, out, .. }: Call<'_>) -> Answer {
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
    let own = (client.db(), client.protocol());
    client.select(db);
    let admitted = admit_forwarded(session, forwarded, context.port);
    client.select(own.0);
    let command = admitted?;
    let used_db =
        if uses_database(command) || command.database_use() == DatabaseUse::Described { db } else { 0 };
    if used_db != 0 && uses_database(command) {
        let select = lookup(b"select").ok_or(Error::SYNTAX)?;
        session.permit(select, &[b"select", args[4]], Context::Request, context.port)?;
    }
    show_to_monitors(context.port, &client, db, command, forwarded);

    let mut inner = out.draft(None);
    inner.set_protocol(protocol);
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
pub fn hashed(token: &[u8]) -> u64 {
    let digest = ring::digest::digest(&ring::digest::SHA256, token);
    u64::from_be_bytes(std::array::from_fn(|index| digest.as_ref()[index]))
}

fn admit_forwarded(session: &Session, args: Args<'_>, port: &Port) -> Result<&'static Command, Error> {
    match session.admit(crate::command::table(), args, port) {
        Ok(command) if proxy_step(command) == Some(ProxyStep::Rejected) => Err(NEEDS_SERVER),
        Ok(command) if is_forwarded(command) => Ok(command),
        Err(crate::command::session::Action::Refuse { error, .. }) => Err(error),
        _ => Err(Error::new("ERR KVORUM RUN does not accept this command")),
    }
}

/// Whether a forwarded command reads or changes keys. The others need no SELECT permission.
fn uses_database(command: &Command) -> bool {
    let is_debug = lookup(command.container().as_bytes()).is_some_and(|top| top.flags.has(Flags::PROTECTED));
    is_debug || service(command).is_none() || command.database_use() == DatabaseUse::Selected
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

/// Checks a request for STATUS. Returns false if the client has got an error, and is to be disconnected.
pub fn admits_status(Call { session, args, context, out, .. }: &mut Call<'_>) -> Result<bool, Error> {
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
        return Ok(false);
    }
    Ok(true)
}

fn status_without_cluster(mut call: Call<'_>) -> Answer {
    if admits_status(&mut call)? { Err(NO_CLUSTER) } else { Ok(Next::Close) }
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
