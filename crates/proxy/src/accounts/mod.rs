//! The users that have authenticated at this proxy, and their rules.
//!
//! Contract: the port's [`Users`](kvorum_connection::client::auth::Users) contain exactly the users with an [`Account`], without
//! password hashes. While `default` has no account, it appears as a user that needs a password.

pub(crate) mod account;
pub(crate) mod turns;
pub(crate) mod verify;

use crate::Shared;
use crate::accounts::account::Account;
use crate::servers::follow;
use kvorum_cluster::{StoredUser, StoredUsers};
use kvorum_config::Password;
use kvorum_connection::acl::{DEFAULT, to_text};
use kvorum_connection::client::auth::login;
use kvorum_connection::client::counts::ClientCounts;
use kvorum_connection::port::Port;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tracing::info;

/// An account closes when its user has had no client for this long.
const UNUSED_AFTER: Duration = Duration::from_secs(5);
/// The same in a proxy with a cache, because the user's entries go with its links.
const UNUSED_WITH_CACHE_AFTER: Duration = Duration::from_secs(60);

pub(crate) struct Accounts {
    port: Arc<Port>,
    entries: Mutex<Entries>,
}

type Entries = BTreeMap<Vec<u8>, Entry>;

struct Entry {
    account: Arc<Account>,
    user: StoredUser,
    /// The topology version that `user` is from.
    version: u64,
    last_used: Instant,
}

impl Accounts {
    pub(crate) fn new(port: &Arc<Port>) -> Accounts {
        Accounts { port: Arc::clone(port), entries: Mutex::default() }
    }

    pub(crate) fn get(&self, name: &[u8]) -> Option<Arc<Account>> {
        self.entries.lock().get(name).map(|entry| Arc::clone(&entry.account))
    }

    pub(crate) fn all(&self) -> Vec<Arc<Account>> {
        self.entries.lock().values().map(|entry| Arc::clone(&entry.account)).collect()
    }

    /// The topology version of a user's known rules. A server with a lower one may have outdated passwords.
    pub(crate) fn version_of(&self, name: &[u8]) -> u64 {
        self.entries.lock().get(name).map_or(0, |entry| entry.version)
    }

    /// Opens or renews the account of a user that a server has just admitted.
    pub(crate) fn open(
        &self,
        shared: &Arc<Shared>,
        name: &[u8],
        password: Option<Password>,
        user: &StoredUser,
        version: u64,
    ) -> Arc<Account> {
        let mut entries = self.entries.lock();
        let is_new = !entries.contains_key(name);
        let last_used = Instant::now();
        let entry = entries.entry(name.to_vec()).or_insert_with(|| Entry {
            account: Account::new(shared, name),
            user: user.clone(),
            version,
            last_used,
        });
        entry.last_used = last_used;
        let account = Arc::clone(&entry.account);
        if let Some(password) = password {
            account.add_password(password);
        }
        if is_new {
            follow::start(&account);
            self.apply(&entries);
        }
        account
    }

    /// Applies a user's rules, unless newer ones are known.
    pub(crate) fn record(&self, name: &[u8], user: &StoredUser, version: u64) {
        let mut entries = self.entries.lock();
        let Some(entry) = entries.get_mut(name).filter(|entry| entry.version <= version) else { return };
        entry.version = version;
        if entry.user != *user {
            entry.user = user.clone();
            self.apply(&entries);
        }
    }

    /// Ends the startup phase, in which it is unknown whether clients need a password.
    pub(crate) fn mark_known(&self) {
        if self.port.server.users.are_unknown() {
            self.apply(&self.entries.lock());
        }
    }

    /// Closes an account whose passwords no longer work, and disconnects its clients. It stays open if a client has
    /// logged in since.
    pub(crate) fn revoke(&self, account: &Account) {
        let mut entries = self.entries.lock();
        let is_current =
            entries.get(&account.name).is_some_and(|entry| std::ptr::eq(&*entry.account, account));
        if !is_current || account.has_any_password() {
            return;
        }
        info!(user = %account.name.escape_ascii(), "the user can no longer authenticate; disconnecting its clients");
        entries.remove(&account.name);
        self.apply(&entries);
        for client in self.port.clients.all() {
            let login = client.login();
            if login.name() == account.name && login.proof.is_some() {
                client.dismiss();
            }
        }
        account.close();
    }

    /// Closes all accounts, and forgets their users.
    pub(crate) fn close_all(&self) {
        let mut entries = self.entries.lock();
        for entry in std::mem::take(&mut *entries).into_values() {
            entry.account.close();
        }
        self.apply(&entries);
    }

    /// Counts each account's clients. The first account also gets the tracking table, which all users share.
    pub(crate) fn count_clients(&self) {
        let is_open = !self.port.server.users.needs_login();
        let mut by_user: BTreeMap<Vec<u8>, ClientCounts> = BTreeMap::new();
        for client in self.port.clients.all() {
            let login = client.login();
            if is_open || login.proof.is_some() {
                *by_user.entry(login.name().to_vec()).or_default() += ClientCounts::of(&client);
            }
        }
        let mut tracking_sizes = self.port.tracking.sizes().map(|size| size as u32);
        for account in self.all() {
            let counts = by_user.remove(&account.name).unwrap_or_default();
            account.clients.lock().counts =
                ClientCounts { tracking_sizes: std::mem::take(&mut tracking_sizes), ..counts };
        }
    }

    pub(crate) fn is_first(&self, name: &[u8]) -> bool {
        self.entries.lock().keys().next().is_some_and(|first| first == name)
    }

    /// Closes the accounts without clients. That of a `default` user without a password only loses its links.
    pub(crate) fn close_unused(&self) {
        self.count_clients();
        let is_open = !self.port.server.users.needs_login();
        let mut entries = self.entries.lock();
        let before = entries.len();
        entries.retain(|name, entry| {
            let clients = entry.account.clients.lock().counts.connected;
            if clients > 0 || entry.account.carries_messages() {
                entry.last_used = Instant::now();
            }
            let has_cache = entry.account.shared.cache.is_some();
            if entry.last_used.elapsed() < if has_cache { UNUSED_WITH_CACHE_AFTER } else { UNUSED_AFTER } {
                return true;
            }
            let stays = is_open && name == DEFAULT;
            if stays {
                entry.account.release_connections()
            } else {
                entry.account.close()
            }
            stays
        });
        if entries.len() < before {
            self.apply(&entries);
        }
    }

    /// The account for a client's command. Using it keeps it open, however briefly the client stays.
    pub(crate) fn touch(&self, name: &[u8]) -> Option<Arc<Account>> {
        let mut entries = self.entries.lock();
        let entry = entries.get_mut(name)?;
        entry.last_used = Instant::now();
        Some(Arc::clone(&entry.account))
    }

    fn apply(&self, entries: &Entries) {
        let mut stored: BTreeMap<String, StoredUser> =
            entries.iter().map(|(name, entry)| (to_text(name), entry.user.clone())).collect();
        stored.entry(to_text(DEFAULT)).or_insert(StoredUser { rules: Vec::new(), credentials_ms: 0 });
        let users = &self.port.server.users;
        if users.follow(&StoredUsers::from(stored)) {
            for client in self.port.clients.all() {
                login::review(users, &client);
            }
        }
    }
}
