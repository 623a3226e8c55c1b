//! CLIENT LIST, KILL and UNBLOCK: about the clients of a data port, or those of all endpoints and proxies.

use kvorum_connection::client::auth::Users;
use kvorum_connection::client::query::{ClientAction, ClientFilter, ClientLines, ClientQuery, ClientType};
use kvorum_connection::client::{Client, Unblock};
use kvorum_connection::command::{Answer, Call, DONE, DeferredReply, Next, integer, reply};
use kvorum_connection::port::presence::query_clients;
use kvorum_connection::stats::clock;
use kvorum_keyspace::{Args, Error, Sink};
use kvorum_resp::RespSink;
use std::sync::Arc;
use std::sync::atomic::Ordering;

const NO_SUCH_CLIENT: Error = Error::new("ERR No such client");

/// Whether the command covers the cluster.
fn spans_servers(call: &Call<'_>) -> bool {
    call.session.reach.sees_all_clients()
}

fn in_cluster(
    call: &Call<'_>,
    query: ClientQuery,
    write: impl FnOnce(ClientLines, &mut RespSink) + Send + 'static,
) -> Answer {
    let server = Arc::clone(&call.context.port.server);
    let querying = async move {
        let lines = query_clients(&server, query).await;
        reply(move |out| write(lines, out))
    };
    DeferredReply::remote(querying).answer()
}

pub(in crate::command) fn list(call: Call<'_>) -> Answer {
    // The connection notes its last command only at the end of a turn, but this one must be shown.
    call.session.client.record_command(call.command.name);
    let port = call.context.port;
    let mut filter = ClientFilter::default();
    let mut order = None;
    let mut sentinel = None;
    let mut covers_cluster = spans_servers(&call);
    match &call.args[2..] {
        [] => {}
        [option, kind] if option.eq_ignore_ascii_case(b"type") => {
            match kind.to_ascii_lowercase().as_slice() {
                b"sentinel" => sentinel = Some(port.server.all_ports.sentinel()),
                word @ (b"endpoint" | b"upstream") if !port.role.is_sentinel() => {
                    filter.kind =
                        Some(if word == b"endpoint" { ClientType::Endpoint } else { ClientType::Proxy });
                    covers_cluster = true;
                }
                _ => filter.kind = Some(parse_type(kind)?),
            }
        }
        [option, ids @ ..] if option.eq_ignore_ascii_case(b"id") && !ids.is_empty() => {
            let ids: Result<Vec<u64>, _> = ids.iter().map(|id| integer(id).map(i64::cast_unsigned)).collect();
            let ids = ids.map_err(|_| Error::new("ERR Invalid client ID"))?;
            filter.ids = Some(ids.iter().copied().collect());
            order = Some(ids);
        }
        _ => return Err(Error::SYNTAX),
    }
    let write = move |lines: ClientLines, out: &mut RespSink| {
        // In the order of the arguments, repeated ones included.
        let order = order.unwrap_or_else(|| lines.keys().copied().collect());
        let text: String =
            order.iter().filter_map(|id| lines.get(id)).flat_map(|line| [line, "\n"]).collect();
        out.verbatim("txt", text.as_bytes());
    };
    let clients = match sentinel {
        Some(other) => {
            other.filter(|_| !port.role.is_sentinel()).map(|it| it.clients.all()).unwrap_or_default()
        }
        None if covers_cluster => {
            return in_cluster(&call, ClientQuery::new(ClientAction::List, filter), write);
        }
        None => port.clients.all(),
    };
    let now = clock::now();
    let shown = clients.iter().filter(|client| filter.matches(client));
    write(shown.map(|client| (client.id, client.describe(now))).collect(), call.out);
    DONE
}

pub(in crate::command) fn kill(call: Call<'_>) -> Answer {
    let me = Arc::clone(&call.session.client);
    let by_address = call.args.len() == 3;
    let mut filter = match &call.args[2..] {
        [address] => ClientFilter { addr: Some(address.to_vec()), ..ClientFilter::default() },
        options => parse_filter(options, &me, &call.context.port.server.users)?,
    };
    // The client gets its reply before the connection closes.
    let closes = filter.matches(&me) && !me.is_internal.is_on();
    filter.except.push(me.id);
    let write = move |others: usize, out: &mut RespSink| match (by_address, others + usize::from(closes)) {
        (true, 0) => out.error(NO_SUCH_CLIENT.text()),
        (true, _) => out.ok(),
        (false, killed) => out.count(killed),
    };
    if spans_servers(&call) {
        return in_cluster(&call, ClientQuery::new(ClientAction::Kill, filter), move |killed, out| {
            write(killed.len(), out);
            if closes {
                me.kill();
            }
        });
    }
    let mut others = call.context.port.clients.all();
    others.retain(|client| filter.matches(client));
    for client in &others {
        client.kill();
    }
    write(others.len(), call.out);
    Ok(if closes { Next::Close } else { Next::Continue })
}

/// Parses the options of CLIENT KILL.
fn parse_filter(options: Args<'_>, me: &Client, users: &Users) -> Result<ClientFilter, Error> {
    let mut filter = ClientFilter::default();
    let mut skips_me = true;
    for option in options.chunks(2) {
        let &[name, value] = option else { return Err(Error::SYNTAX) };
        match name.to_ascii_lowercase().as_slice() {
            b"id" => {
                let id = integer(value).ok().and_then(|id| u64::try_from(id).ok()).filter(|&id| id > 0);
                filter.ids = Some([id.ok_or(Error::new("ERR client-id should be greater than 0"))?].into());
            }
            b"maxage" => {
                let age =
                    integer(value).map_err(|_| Error::new("ERR maxage is not an integer or out of range"))?;
                let age = u64::try_from(age).ok().filter(|age| *age > 0);
                filter.min_age_s = age.ok_or(Error::new("ERR maxage should be greater than 0"))?;
            }
            b"addr" => filter.addr = Some(value.to_vec()),
            b"laddr" => filter.laddr = Some(value.to_vec()),
            b"type" => filter.kind = Some(parse_type(value)?),
            b"user" if users.get(value).is_some() => filter.user = Some(value.to_vec()),
            b"user" => return Err(Error::quoting("ERR No such user '", value, "'")),
            b"skipme" if value.eq_ignore_ascii_case(b"yes") => skips_me = true,
            b"skipme" if value.eq_ignore_ascii_case(b"no") => skips_me = false,
            _ => return Err(Error::SYNTAX),
        }
    }
    if me.is_internal.is_on() && filter.user.as_deref() == Some(me.login().name()) {
        filter.own_proxy = Some(me.peer.ip());
    }
    if skips_me {
        filter.except = vec![me.id, me.acts_for.load(Ordering::Relaxed)];
    }
    Ok(filter)
}

fn parse_type(name: &[u8]) -> Result<ClientType, Error> {
    match name.to_ascii_lowercase().as_slice() {
        b"normal" => Ok(ClientType::Normal),
        b"pubsub" => Ok(ClientType::Subscriber),
        b"master" | b"replica" | b"slave" => Ok(ClientType::Replica),
        b"proxy" => Ok(ClientType::Proxy),
        _ => Err(Error::quoting("ERR Unknown client type '", name, "'")),
    }
}

pub(in crate::command) fn unblock(call: Call<'_>) -> Answer {
    let how = match &call.args[3..] {
        [] => Unblock::Timeout,
        [how] if how.eq_ignore_ascii_case(b"timeout") => Unblock::Timeout,
        [how] if how.eq_ignore_ascii_case(b"error") => Unblock::Error,
        [_] => return Err(Error::new("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")),
        _ => return Err(Error::unknown_subcommand_or_arity("client", call.args[1])),
    };
    let id = integer(call.args[2])?.cast_unsigned();
    let client = call.context.port.clients.get(id);
    if client.is_none() && spans_servers(&call) {
        let query = ClientQuery::new(ClientAction::Unblock(how), ClientFilter::by_id(id));
        return in_cluster(&call, query, |unblocked, out| out.count(unblocked.len()));
    }
    call.out.int(i64::from(client.is_some_and(|client| client.unblock(how))));
    DONE
}
