//! The user of a connection: logging in, the pause after wrong passwords, and the effect of changed users on
//! open connections.
//!
//! Contract: as in Redis, a client stays logged in when its password is changed. That holds only for a login
//! from before the change. A server that learns of a change late disconnects the clients that it has admitted
//! since then by the old password.

use super::Users;
use crate::acl::{Context, DEFAULT, Denied, Hash, Login, Reason, User};
use crate::client::Client;
use crate::client::pubsub::Kind;
use crate::stats::clock::{self, wall_time};
use kvorum_keyspace::{Command, Flags};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tracing::warn;

/// Failed logins of an address that cost no time. Each further one takes [`PAUSE_STEP`] longer, up to
/// [`LONGEST_PAUSE`].
const FREE_FAILURES: u32 = 5;
const PAUSE_STEP: Duration = Duration::from_millis(50);
pub(crate) const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// The failures of an address are forgotten after this long without one.
const FAILURE_WINDOW: Duration = Duration::from_secs(60);
/// Most addresses that are remembered. All others share one count.
const ADDRESSES: usize = 4096;

/// The recent failed logins of each address.
#[derive(Debug, Default)]
pub struct Failures(Mutex<HashMap<Option<IpAddr>, RecentFailures>>);

#[derive(Debug)]
struct RecentFailures {
    count: u32,
    last: Instant,
}

impl Failures {
    /// Counts a failure, and returns the number of recent ones.
    fn count(&self, address: IpAddr) -> u32 {
        let mut known = self.0.lock();
        let now = clock::now();
        let is_recent = |entry: &RecentFailures| now.saturating_duration_since(entry.last) < FAILURE_WINDOW;
        if known.len() >= ADDRESSES {
            known.retain(|_, entry| is_recent(entry));
        }
        let key =
            Some(address).filter(|address| known.len() < ADDRESSES || known.contains_key(&Some(*address)));
        let entry = known.entry(key).or_insert(RecentFailures { count: 0, last: now });
        if !is_recent(entry) {
            entry.count = 0;
        }
        entry.count = entry.count.saturating_add(1);
        entry.last = now;
        entry.count
    }
}

/// Records a failed login in ACL LOG and in the server's log. `client` describes the connection. Returns how
/// long its answer has to wait.
pub fn fail(users: &Users, (name, command): (&[u8], &[u8]), address: IpAddr, client: String) -> Duration {
    let denied = Denied::new(Reason::Auth, Context::Request, command, name);
    users.denials.record(denied, client, users.settings.acllog_max_len.get());
    let failures = users.failures.count(address);
    if failures.is_power_of_two() {
        // An unknown name may be a misplaced password. It may also be valid: a proxy knows only its active users.
        let user = users.get(name).map(|_| String::from_utf8_lossy(name));
        warn!(%address, user = ?user.as_deref().unwrap_or("(redacted)"), failures, "authentication failed");
    }
    (PAUSE_STEP * failures.saturating_sub(FREE_FAILURES)).min(LONGEST_PAUSE)
}

/// Logs a client in. Returns false, and changes nothing, when the user does not admit it.
pub(crate) fn log_in(users: &Users, client: &Client, name: &[u8], password: Option<&[u8]>) -> bool {
    // Held until the client has its user, so that no change of the users passes in between.
    let state = users.state.read();
    let (user, hash) = (state.current().get(name), password.map(Hash::of));
    let is_admitted = match user {
        _ if users.are_unknown() => false,
        Some(user) => user.admits(hash.as_ref()),
        None => name == DEFAULT && users.settings.requirepass.admits(password.unwrap_or_default()),
    };
    if is_admitted {
        client.set_login(Login { user: user.cloned(), proof: Some((wall_time().as_millis() as u64, hash)) });
    }
    is_admitted
}

/// In a proxy: logs in a client whose password a server has accepted. Returns false if the user is gone.
pub fn log_in_verified(users: &Users, client: &Client, name: &[u8]) -> bool {
    let state = users.state.read();
    let Some(user) = state.current().get(name) else { return false };
    // A proxy has no hashes with which to review the login, so it counts as older than any password change.
    client.set_login(Login { user: Some(Arc::clone(user)), proof: Some((0, None)) });
    true
}

/// Makes a client one of `default`, as a new connection is. Returns whether it needs no password.
pub(crate) fn begin(users: &Users, client: &Client) -> bool {
    log_in(users, client, DEFAULT, None) || {
        let state = users.state.read();
        client.set_login(Login { user: state.current().get(DEFAULT).cloned(), proof: None });
        false
    }
}

/// Whether a client without a password tries to administer a server that has a secret and no cluster. Such a
/// server may have lost its disk, and with it the users that protected it. `top` is the command's container.
#[inline]
pub(crate) fn is_anonymous_admin(users: &Users, client: &Client, top: &Command, command: &Command) -> bool {
    let is_admin = top.flags.has(Flags::ADMIN) || command.flags.has(Flags::ADMIN);
    if !is_admin || !users.admin_needs_password.load(Ordering::Acquire) {
        return false;
    }
    // Applications ask each Sentinel for the master.
    let is_discovery = top.name == "sentinel" && !command.flags.has(Flags::AUDITED);
    !is_discovery && users.get(client.login().name()).is_none_or(|user| user.takes_any_password())
}

/// Gives a client the current rights of its user. Disconnects it when the user is gone, or may not have its
/// subscriptions.
pub fn review(users: &Users, client: &Client) {
    client.change_login(|login| {
        let known = users.state.read().current().get(login.name()).cloned();
        if known.as_ref().map(Arc::as_ptr) == login.user.as_ref().map(Arc::as_ptr) {
            return;
        }
        let user = known.or_else(|| (login.name() == DEFAULT).then(|| users.own_default()));
        let stays = |user: &Arc<User>| {
            let is_late = login
                .proof
                .is_some_and(|(at_ms, hash)| at_ms > user.credentials_ms && !user.admits(hash.as_ref()));
            !is_late && keeps_subscriptions(client, login.user.as_deref(), user)
        };
        login.user = Some(user.filter(stays).unwrap_or_else(|| {
            client.dismiss();
            Arc::new(User::new(users.catalog, login.name()))
        }));
    });
}

fn keeps_subscriptions(client: &Client, old: Option<&User>, new: &User) -> bool {
    if !client.is_subscriber() || !new.is_restricted() {
        return true;
    }
    let gets_all_events = |user: &User| {
        client.uses_sentinel_port.is_on() && (user.may_discover_masters() || user.allows_channel(b"*", true))
    };
    if gets_all_events(new) || old.is_some_and(|old| !gets_all_events(old) && new.has_channels_of(old)) {
        return true;
    }
    [Kind::Channel, Kind::Pattern, Kind::Sharded].into_iter().all(|kind| {
        let names = client.subscription_names(kind);
        // The Sentinel port keeps the names to itself.
        names.len() == client.subscriptions(kind)
            && names.iter().all(|name| new.allows_channel(name, kind == Kind::Pattern))
    })
}
