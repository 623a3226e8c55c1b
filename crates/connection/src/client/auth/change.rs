//! Changes the users of the cluster. This server works out the new users, and the meta group stores them if the old ones are still there.

use super::{Author, Users};
use crate::acl::{DEFAULT, User, UserMap, to_text};
use crate::route::{CLUSTER_DOWN, UNKNOWN};
use crate::stats::clock::{self, wall_time};
use futures::future::BoxFuture;
use kvorum_cluster::{UserChange, UserChanges};
use kvorum_keyspace::Error;
use kvorum_replica::UsersError;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Passes changes to the cluster.
pub type UserStore = Box<dyn Fn(UserChanges) -> BoxFuture<'static, Result<(), UsersError>> + Send + Sync>;

/// The users that an edit reads or changes.
#[derive(Clone, Copy)]
pub enum Scope<'a> {
    All,
    /// These, and `default`.
    Named(&'a [Vec<u8>]),
}

impl Scope<'_> {
    fn select(self, all: &UserMap, author: Option<Vec<u8>>) -> UserMap {
        let Scope::Named(names) = self else { return all.clone() };
        let names = names.iter().chain(&author).map(Vec::as_slice).chain([DEFAULT]);
        names.filter_map(|name| Some((name.to_vec(), Arc::clone(all.get(name)?)))).collect()
    }
}

/// Lets `edit` change the users of `scope`, at the given time in milliseconds since the Unix epoch. It runs again when another change came first.
/// The change is stored only while the user of `author` may make it. The server's own configuration has no author.
pub async fn change<T>(
    users: &Users,
    store: &UserStore,
    author: Option<&Author>,
    scope: Scope<'_>,
    edit: impl Fn(&mut UserMap, u64) -> Result<T, Error>,
) -> Result<T, Error> {
    let (_alone, began) = (users.changing.lock().await, clock::now());
    loop {
        let (before, stored, is_of_file) = {
            let author = author.map(Author::name);
            let state = users.state.read();
            // The first change also stores the users of the file.
            let is_of_file = state.of_cluster.is_empty() && !state.of_file.is_empty();
            let scope = if is_of_file { Scope::All } else { scope };
            (users.with_default(scope.select(state.current(), author)), state.stored.clone(), is_of_file)
        };
        let mut changes = UserChanges::new();
        if let Some(author) = author {
            let name = author.name();
            author.check_login()?;
            author.check_user(before.get(&name))?;
            // Changes nothing, but makes the meta group reject the entry if it has another version of the author.
            let seen = stored.get(&to_text(&name)).cloned();
            changes.insert(to_text(&name), UserChange { from: seen.clone(), to: seen });
        }
        let mut after = before.clone();
        let outcome = edit(&mut after, wall_time().as_millis() as u64)?;
        let names: BTreeSet<&Vec<u8>> = before.keys().chain(after.keys()).collect();
        let is_edited = |name: &&Vec<u8>| {
            is_of_file || before.get(*name).map(Arc::as_ptr) != after.get(*name).map(Arc::as_ptr)
        };
        changes.extend(names.into_iter().filter(is_edited).map(|name| {
            let (text, to) = (to_text(name), after.get(name).map(|user| user.stored()));
            let from = stored.get(&text).cloned();
            (text, UserChange { from, to })
        }));
        // Also a change that seems to have no effect goes to the meta group, because this server may have old users.
        return match store(changes).await {
            Ok(()) => Ok(outcome),
            Err(UsersError::Outdated)
                if clock::since(began) < Duration::from_millis(users.settings.start.write_timeout_ms) =>
            {
                continue;
            }
            Err(UsersError::Outdated) => {
                Err(Error::new("TRYAGAIN The user is being modified concurrently on another server"))
            }
            Err(UsersError::NoLeader) => Err(Error::new(CLUSTER_DOWN)),
            Err(UsersError::Refused(error)) => Err(Error::one_line(error)),
            Err(UsersError::Unknown) => Err(Error::new(UNKNOWN)),
        };
    }
}

/// Gives `default` this password, as `requirepass` does.
pub fn set_password(users: &mut UserMap, password: &[u8], now_ms: u64) {
    if let Some(user) = users.get_mut(DEFAULT) {
        *user = Arc::new(user.with_password(password, now_ms));
    }
}

/// Replaces all users by those of a file. A file without `default` leaves that user as it is, so that it opens no server.
pub fn replace(users: &mut UserMap, of_file: &UserMap, now_ms: u64) {
    users.retain(|name, _| name == DEFAULT || of_file.contains_key(name));
    for (name, user) in of_file {
        let old = users.remove(name).unwrap_or_else(|| Arc::new(User::new(user.catalog(), name)));
        users.insert(name.clone(), Arc::new(User::clone(user).after(&old, now_ms)));
    }
}
