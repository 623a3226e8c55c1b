//! Users and their rights, as in Redis's ACL. `docs/security.md` has the operator's view.
//!
//! The topology holds the users. While it has no user `default`, that one follows from this server's `requirepass`.
//!
//! Contract: every request passes [`Session::admit`](crate::client::session::Session::admit), which checks it. EXEC checks its commands again.
//! The commands of a script are checked where the script runs, before any entry has its writes. So no replica looks at a user when it applies.

mod author;
mod catalog;
pub(crate) mod change;
mod denial;
pub(crate) mod file;
pub(crate) mod login;
pub(crate) mod offer;
mod selector;
#[cfg(test)]
mod tests;
mod user;

pub(crate) use author::Author;
pub(crate) use catalog::named;
pub(crate) use denial::{Context, Denied, Reason};
pub use offer::offer_password_in;
pub(crate) use selector::Denial;
pub(crate) use user::{DEFAULT, Hash, User, to_text};

use crate::settings::Settings;
use kvorum_cluster::StoredUsers;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Users by name.
pub(crate) type UserMap = BTreeMap<Vec<u8>, Arc<User>>;

/// The users that a server knows, shared by its ports.
#[derive(Debug, Default)]
pub(crate) struct Users {
    state: RwLock<State>,
    /// The server belongs to a cluster whose users it does not know yet, so no client gets in.
    are_unknown: AtomicBool,
    /// The server has a cluster secret, and is not a member of a cluster yet.
    admin_needs_password: AtomicBool,
    pub(crate) denials: denial::DenialLog,
    pub(crate) failures: login::Failures,
    /// Held while this server changes users.
    changing: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    /// The users of the topology, and the same with their rules worked out.
    stored: StoredUsers,
    of_cluster: UserMap,
    /// The users of `aclfile` until the cluster has them. They count while it has none.
    of_file: UserMap,
}

impl State {
    fn current(&self) -> &UserMap {
        if self.of_cluster.is_empty() { &self.of_file } else { &self.of_cluster }
    }
}

impl Users {
    /// Admits no client until the next [`follow`](Self::follow).
    pub(crate) fn await_cluster(&self) {
        self.are_unknown.store(true, Ordering::Release);
    }

    /// Sets whether clients without a password are denied administrative commands, whatever their user may do.
    pub(crate) fn set_admin_needs_password(&self, is_needed: bool) {
        self.admin_needs_password.store(is_needed, Ordering::Release);
    }

    pub(crate) fn are_unknown(&self) -> bool {
        self.are_unknown.load(Ordering::Acquire)
    }

    /// Takes over the users of a topology. Returns whether they have changed, so that the caller has to [review](login::review) all clients.
    pub(crate) fn follow(&self, stored: &StoredUsers) -> bool {
        let changed = {
            let State { stored: old, of_cluster, .. } = &*self.state.read();
            let users = stored.iter().map(|(name, user)| {
                let same = of_cluster.get(&user::to_bytes(name)).filter(|_| old.get(name) == Some(user));
                let user = same.cloned().unwrap_or_else(|| Arc::new(User::from_stored(name, user)));
                (user.name.clone(), user)
            });
            (old != stored).then(|| users.collect())
        };
        let has_changed = changed.is_some();
        if let Some(users) = changed {
            let mut state = self.state.write();
            (state.stored, state.of_cluster) = (stored.clone(), users);
        }
        self.are_unknown.store(false, Ordering::Release);
        has_changed
    }
}

impl Settings {
    /// Whether a new connection has to log in before any other command.
    pub(crate) fn needs_login(&self) -> bool {
        let default = self.users.state.read().current().get(DEFAULT).map(|user| !user.admits(None));
        self.users.are_unknown() || default.unwrap_or_else(|| self.requirepass.is_set())
    }

    /// The user with this name.
    pub(crate) fn user(&self, name: &[u8]) -> Option<Arc<User>> {
        let known = self.users.state.read().current().get(name).cloned();
        known.or_else(|| (name == DEFAULT).then(|| self.own_default()))
    }

    /// All users.
    pub(crate) fn all_users(&self) -> UserMap {
        let users = self.users.state.read().current().clone();
        self.with_default(users)
    }

    fn with_default(&self, mut users: UserMap) -> UserMap {
        users.entry(DEFAULT.to_vec()).or_insert_with(|| self.own_default());
        users
    }

    fn own_default(&self) -> Arc<User> {
        Arc::new(User::default_with(self.requirepass.get().reveal()))
    }

    /// `requirepass` for CONFIG GET and REWRITE. The cluster has only hashes, so a password that another server has set is not known here.
    pub(crate) fn shown_password(&self) -> crate::Password {
        let own = self.requirepass.get();
        if self.user(DEFAULT).is_some_and(|user| user.has_password(own.reveal())) {
            own
        } else {
            crate::Password::default()
        }
    }
}
