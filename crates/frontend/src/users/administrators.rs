//! Tells the peer port who may administer a cluster that has no secret.
//!
//! A user that may run ACL SETUSER can give itself every permission, so the peer port gives it nothing new.

use super::{Users, login};
use crate::acl::{DEFAULT, Hash, User};
use kvorum_node::{Administrators, Login};
use std::net::SocketAddr;
use std::time::Duration;

fn is_administrator(user: &User) -> bool {
    user.catalog().find(b"acl|setuser").is_some_and(|command| user.check(command, &[]).is_ok())
}

impl Administrators for Users {
    fn need_password(&self) -> Option<bool> {
        if self.are_unknown() {
            return None;
        }
        if self.needs_login() {
            return Some(true);
        }
        // A restricted `default` user is no way around the passwords of the others.
        let state = self.state.read();
        let users = state.current();
        let is_restricted = users.get(DEFAULT).is_some_and(|user| !is_administrator(user));
        Some(is_restricted && users.values().any(|user| !user.takes_any_password()))
    }

    fn check(&self, Login { user, password }: &Login, from: SocketAddr) -> Result<(), Duration> {
        let name = user.as_deref().unwrap_or(DEFAULT);
        match self.get(name) {
            Some(user) if user.admits(Some(&Hash::of(password))) && is_administrator(&user) => Ok(()),
            _ => Err(login::fail(self, (name, b"PEER"), from.ip(), format!("addr={from}"))),
        }
    }
}
