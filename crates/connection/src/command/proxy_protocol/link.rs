//! The KVORUM container, for commands that only `kvorum proxy`, import and export send, and its subcommand LINK.

use super::{attach, clients, databases, feed, for_proxy};
use crate::command::session::{NO_AUTH, Transfer};
use crate::command::{Answer, Call, Next, at_once, help, in_order, integer, serve};
use kvorum_endpoint::LINK_VERSION;
use kvorum_keyspace::{Command, Error, Run};

pub(in crate::command) static COMMANDS: &[Command] = &[Command::new("kvorum", -2, Run::Container)
    .subcommands(SUBCOMMANDS)
    .about("connection", "7.4.0", "Commands that kvorum proxy sends")];

static SUBCOMMANDS: &[Command] = &[
    attach::ATTACH,
    clients::CLIENTS,
    clients::FOR,
    clients::REPORT,
    databases::DATABASES,
    feed::FEED,
    feed::PROPAGATION,
    for_proxy::CHECK,
    for_proxy::REJECTED_SELECT,
    for_proxy::PUBLISHER,
    for_proxy::RUN,
    for_proxy::REFUSED_ACROSS_SLOTS,
    for_proxy::STATUS,
    serve("kvorum|help", 2, &at_once(help)).flags("loading stale").about(
        "connection",
        "7.4.0",
        "Lists the subcommands",
    ),
    serve("kvorum|link", 3, &in_order(link))
        .flags("noscript loading stale no_multi no_auth skip_monitor")
        .usage("version")
        .about("connection", "7.4.0", "Switches the connection to the link protocol"),
];

/// The reply depends on the connection limits, so it is written during the transfer.
fn link(Call { session, context, args, .. }: Call<'_>) -> Answer {
    // The flag `no_auth` only exempts the command from ACL rules.
    if session.lacks_password(context.port) {
        return Err(NO_AUTH);
    }
    if integer(args[2])? != i64::from(LINK_VERSION) {
        return Err(Error::owned(format!(
            "NOPROTO unsupported link version; this server supports {LINK_VERSION}"
        )));
    }
    if !context.replica.is_some_and(|replica| replica.has_data()) {
        return Err(Error::new("ERR KVORUM LINK needs a data port with a replica"));
    }
    let client = &session.client;
    if client.is_subscriber() || client.monitors.is_on() || client.tracked.wishes().is_some() {
        return Err(Error::new("ERR KVORUM LINK must precede SUBSCRIBE, MONITOR and CLIENT TRACKING"));
    }
    session.transfer = Some(Transfer::Link);
    Ok(Next::Close)
}
