//! KVORUM FOR: runs a request in the name of a proxy's client.

use crate::backend::vacancy::OnServer;
use crate::command::handlers::{Handlers, handle};
use kvorum_connection::client::Client;
use kvorum_connection::client::claim::Claim;
use kvorum_connection::command::proxy_protocol::clients::{show_to_monitors, write_uncounted};
use kvorum_connection::command::proxy_protocol::for_proxy::NO_CLUSTER;
use kvorum_connection::command::{Answer, Call, DONE, DeferredReply, Next, integer, lookup, reply};
use kvorum_connection::stats::count_error;
use kvorum_keyspace::{Error, Sink};
use kvorum_node::Node;
use std::sync::Arc;

pub(in crate::command) static HANDLERS: &[Handlers] = &[handle("kvorum|for", run_for)];

/// Ends a claim when it is dropped, so that it covers only one request.
struct ClaimGuard(Arc<Client>);

impl Drop for ClaimGuard {
    fn drop(&mut self) {
        self.0.set_claim(None);
    }
}

fn run_for(Call { session, command, args, context, out }: Call<'_>) -> Answer {
    context.node().and_then(Node::view).ok_or(NO_CLUSTER)?;
    let claim = Claim::parse(integer(args[2])?.unsigned_abs(), args[3], args[4])
        .ok_or(Error::new("ERR invalid client address: expected ip:port"))?;
    session.client.set_claim(Some(claim));
    let guard = ClaimGuard(Arc::clone(&session.client));
    // From here on, the arguments have the positions that they have in KVORUM RUN.
    let args = &args[4..];
    let call = Call { session, command, args, context, out: &mut *out };
    let next = match args {
        [_, b"RUN", _, _, _, _, _, ..] => kvorum_connection::command::proxy_protocol::for_proxy::run(call)?,
        [_, b"AUTH", user, password] => auth(call, user, password)?,
        // The proxy rejects the request itself, and reports that error.
        [_, b"CHECK", ..] => kvorum_connection::command::proxy_protocol::for_proxy::check(call)
            .unwrap_or_else(|error| write_uncounted(&error, out)),
        _ => return Err(Error::SYNTAX),
    };
    let Next::Later(later) = next else { return Ok(next) };
    let pending = later.reply;
    let claimed = async move {
        let write = pending.await;
        reply(move |out| {
            write(out);
            drop(guard);
        })
    };
    DeferredReply { reply: Box::pin(claimed), ..*later }.answer()
}

/// A failure counts at the endpoint, because INFO omits this connection's port if that is a follower's.
fn auth(Call { session, context, out, .. }: Call<'_>, user: &[u8], password: &[u8]) -> Answer {
    let endpoint = context.port.server.all_ports.endpoint().ok_or(NO_CLUSTER)?;
    let auth = lookup(b"auth").ok_or(Error::SYNTAX)?;
    session.client.record_command(auth.name);
    show_to_monitors(context.port, &session.client, 0, auth, &[b"AUTH", user, password]);
    if let Err(error) = session.log_in(b"AUTH", user, password, endpoint.port()) {
        count_error(&endpoint.port().stats, error.text());
        return Ok(write_uncounted(&error, out));
    }
    out.ok();
    DONE
}
