//! Tells the peer port who may administer a cluster that has no secret.
//!
//! A user that may run ACL SETUSER can give itself every permission, so the peer port gives it nothing new.

use kvorum_connection::acl::{DEFAULT, Hash, User};
use kvorum_connection::client::auth::{Users, login};
use kvorum_node::{Administrators, Login, NodeConfig};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

fn is_administrator(user: &User) -> bool {
    user.catalog().find(b"acl|setuser").is_some_and(|command| user.check(command, 0, &[]).is_ok())
}

/// The users of a server, as its peer port asks them.
pub(crate) struct PeerLogins(pub(crate) Arc<Users>);

impl Administrators for PeerLogins {
    fn need_password(&self) -> Option<bool> {
        if self.0.are_unknown() {
            return None;
        }
        if self.0.needs_login() {
            return Some(true);
        }
        // A restricted `default` user is no way around the passwords of the others.
        let state = self.0.state.read();
        let users = state.current();
        let is_restricted = users.get(DEFAULT).is_some_and(|user| !is_administrator(user));
        Some(is_restricted && users.values().any(|user| !user.takes_any_password()))
    }

    fn check(&self, Login { user, password }: &Login, from: SocketAddr) -> Result<(), Duration> {
        let name = user.as_deref().unwrap_or(DEFAULT);
        match self.0.get(name) {
            Some(user) if user.admits(Some(&Hash::of(password))) && is_administrator(&user) => Ok(()),
            _ => Err(login::fail(&self.0, (name, b"PEER"), from.ip(), format!("addr={from}"))),
        }
    }
}

/// A sentence for each way in which other machines get in without a password or a secret.
pub(crate) fn exposures(users: &Users, node: &NodeConfig) -> Vec<String> {
    let peer = users.settings.start.peer();
    let remedy = match &node.peer_tls {
        _ if peer.ip().to_canonical().is_loopback() => None,
        _ if node.access.is_guarded() == Some(true) => None,
        Some(tls) if tls.is_required() => None,
        Some(_) => Some("that ends once all servers run with the secret"),
        None => Some("set cluster-secret-file"),
    };
    let peers =
        remedy.map(|remedy| format!("any machine that reaches {peer} controls the cluster; {remedy}"));
    users.client_exposure().into_iter().chain(peers).collect()
}
