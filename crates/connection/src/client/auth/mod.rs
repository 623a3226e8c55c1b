//! Authentication: the users that a server knows, logins, and changes to the cluster's users.
//!
//! The topology stores the users. While it has no `default` user, that one is derived from this server's
//! `requirepass`.

mod author;
pub mod blocked;
pub mod change;
pub mod login;
#[cfg(test)]
mod tests;

pub use author::Author;

use crate::acl::{Catalog, DEFAULT, DenialLog, User, UserMap, to_bytes};
use kvorum_cluster::StoredUsers;
use kvorum_config::{Password, Settings};
use parking_lot::{RecursiveRwLock, RecursiveRwLockUpgradableReadGuard};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The users that a server knows, shared by its ports.
#[derive(Debug)]
pub struct Users {
    pub settings: Arc<Settings>,
    pub catalog: &'static Catalog,
    pub state: RecursiveRwLock<State>,
    /// The server belongs to a cluster whose users it does not know yet, so no client gets in.
    are_unknown: AtomicBool,
    /// The server has a cluster secret, and is not a member of a cluster yet.
    admin_needs_password: AtomicBool,
    pub denials: DenialLog,
    pub failures: login::Failures,
    blocked: Arc<parking_lot::Mutex<blocked::BlockedCommands>>,
    /// Held while this server changes users.
    changing: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
pub struct State {
    /// The users of the topology, and the same with their rules worked out.
    stored: StoredUsers,
    pub of_cluster: UserMap,
    /// The users of `aclfile` until the cluster has them. They count while it has none.
    pub of_file: UserMap,
}

impl State {
    pub fn current(&self) -> &UserMap {
        if self.of_cluster.is_empty() { &self.of_file } else { &self.of_cluster }
    }
}

impl Users {
    pub fn new(settings: Arc<Settings>, catalog: &'static Catalog) -> Users {
        Users {
            settings,
            catalog,
            state: RecursiveRwLock::default(),
            are_unknown: AtomicBool::new(false),
            admin_needs_password: AtomicBool::new(false),
            denials: DenialLog::default(),
            failures: login::Failures::default(),
            blocked: Arc::default(),
            changing: tokio::sync::Mutex::default(),
        }
    }

    /// Admits no client until the next [`follow`](Self::follow).
    pub fn await_cluster(&self) {
        self.are_unknown.store(true, Ordering::Release);
    }

    /// Sets whether clients without a password are denied administrative commands, whatever their user may
    /// do.
    pub fn set_admin_needs_password(&self, is_needed: bool) {
        self.admin_needs_password.store(is_needed, Ordering::Release);
    }

    pub fn are_unknown(&self) -> bool {
        self.are_unknown.load(Ordering::Acquire)
    }

    /// Takes over the users of a topology. Returns whether they have changed, so that the caller has to
    /// [review](login::review) all clients.
    pub fn follow(&self, stored: &StoredUsers) -> bool {
        let state = self.state.upgradable_read();
        let mut changes = Vec::new();
        for (name, user) in stored.changes_since(&state.stored) {
            changes.push((to_bytes(name), user.map(|user| User::from_stored(self.catalog, name, user))));
        }
        let has_changed = !changes.is_empty();
        if has_changed {
            let mut state = RecursiveRwLockUpgradableReadGuard::upgrade(state);
            state.stored = stored.clone();
            for (name, user) in changes {
                match user {
                    Some(user) => state.of_cluster.insert(name, Arc::new(user)),
                    None => state.of_cluster.remove(&name),
                };
            }
        }
        self.are_unknown.store(false, Ordering::Release);
        has_changed
    }

    /// Whether a new connection has to log in before any other command.
    pub fn needs_login(&self) -> bool {
        let default = self.state.read().current().get(DEFAULT).map(|user| !user.admits(None));
        self.are_unknown() || default.unwrap_or_else(|| self.settings.requirepass.is_set())
    }

    /// The user with this name.
    pub fn get(&self, name: &[u8]) -> Option<Arc<User>> {
        self.stored(name).or_else(|| (name == DEFAULT).then(|| self.own_default()))
    }

    /// The same, without a `default` user that is derived from `requirepass`.
    pub fn stored(&self, name: &[u8]) -> Option<Arc<User>> {
        self.state.read().current().get(name).cloned()
    }

    /// All users.
    pub fn all(&self) -> UserMap {
        let users = self.state.read().current().clone();
        self.with_default(users)
    }

    fn with_default(&self, mut users: UserMap) -> UserMap {
        users.entry(DEFAULT.to_vec()).or_insert_with(|| self.own_default());
        users
    }

    fn own_default(&self) -> Arc<User> {
        Arc::new(User::default_with(self.catalog, self.settings.requirepass.get().reveal()))
    }

    /// `requirepass` for CONFIG GET and REWRITE. The cluster has only hashes, so a password that another
    /// server has set is not known here.
    pub fn shown_password(&self) -> Password {
        let own = self.settings.requirepass.get();
        if self.get(DEFAULT).is_some_and(|user| user.has_password(own.reveal())) {
            own
        } else {
            Password::default()
        }
    }

    /// A sentence if clients on other machines get in without a password. None does while the cluster's users
    /// are unknown.
    pub fn client_exposure(&self) -> Option<String> {
        let bind = self.settings.start.bind;
        let is_open = !self.needs_login()
            && !self.settings.protected_mode.get()
            && !self.settings.needs_client_certificates();
        (is_open && !bind.to_canonical().is_loopback())
            .then(|| format!("clients on {bind} need no password; set requirepass or protected-mode"))
    }
}
