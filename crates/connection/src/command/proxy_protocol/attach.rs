//! KVORUM ATTACH: moves a connection from a data port to the server's endpoint. A proxy uses it for the
//! commands that links do not carry.

use crate::command::role::reach::Reach;
use crate::command::session::Transfer;
use crate::command::{Answer, Call, Next, in_order, serve};
use kvorum_keyspace::{Command, Error};

pub(in crate::command) const ATTACH: Command = serve("kvorum|attach", 2, &in_order(attach))
    .flags("noscript loading stale no_multi no_auth skip_monitor")
    .about("connection", "7.4.0", "Moves the connection to this server's endpoint");

const ONLY_ON_DATA_PORTS: Error = Error::new("ERR KVORUM ATTACH is only available on data ports");

/// The reply depends on the endpoint's connection limits, so it is written during the transfer.
fn attach(Call { session, context, .. }: Call<'_>) -> Answer {
    // The flag `no_auth` only exempts the command from ACL rules.
    if session.lacks_password(context.port) {
        return Err(crate::command::session::NO_AUTH);
    }
    if matches!(session.reach, Reach::Cluster { via_base_port: false, .. }) {
        return Err(ONLY_ON_DATA_PORTS);
    }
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
