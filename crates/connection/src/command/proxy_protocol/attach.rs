//! KVORUM ATTACH: moves a connection from a data port to the server's endpoint. A proxy uses it for the
//! commands that links do not carry.

use crate::command::session::Transfer;
use crate::command::{Answer, Call, Next, in_order, serve};
use kvorum_keyspace::{Command, Error};

pub(in crate::command) const ATTACH: Command = serve("kvorum|attach", 2, &in_order(attach))
    .flags("noscript loading stale no_multi no_auth skip_monitor")
    .about("connection", "7.4.0", "Moves the connection to this server's endpoint");

/// The reply depends on the endpoint's connection limits, so it is written during the transfer.
fn attach(Call { session, context, .. }: Call<'_>) -> Answer {
    // The flag `no_auth` only exempts the command from ACL rules.
    if session.lacks_password(context.port) {
        return Err(crate::command::session::NO_AUTH);
    }
    session.role.check_attach()?;
    let client = &session.client;
    let listens = client.is_subscriber() || client.monitors.is_on() || client.tracked.wishes().is_some();
    if listens || !session.watches.is_empty() {
        return Err(Error::new(
            "ERR KVORUM ATTACH must precede SUBSCRIBE, MONITOR, WATCH and CLIENT TRACKING",
        ));
    }
    session.transfer = Some(Transfer::Endpoint);
    Ok(Next::Close)
}
