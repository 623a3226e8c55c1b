//! KVORUM DATABASES: shows a data port's pinned databases to one connection. Import and export need it, because they
//! work on each shard by itself.

use crate::command::session::NO_AUTH;
use crate::command::{Answer, Call, DONE, in_order, serve};
use kvorum_cluster::Mode;
use kvorum_keyspace::{Command, Error, Sink};

pub(in crate::command) const DATABASES: Command = serve("kvorum|databases", 2, &in_order(databases))
    .flags("noscript loading stale no_multi no_auth skip_monitor")
    .about("connection", "7.4.0", "Lets the connection select pinned databases on a data port");

fn databases(Call { session, context, out, .. }: Call<'_>) -> Answer {
    // The flag `no_auth` only exempts the command from ACL rules, which still apply to SELECT and INFO.
    if session.lacks_password(context.port) {
        return Err(NO_AUTH);
    }
    if context.mode() != Mode::Cluster {
        return Err(Error::new("ERR KVORUM DATABASES needs cluster mode"));
    }
    session.sees_pinned_databases = true;
    out.ok();
    DONE
}
