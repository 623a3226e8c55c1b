//! The users of a cluster, as the meta group stores them. Their rules are text that only the server crate understands, so that applying an
//! entry never depends on the commands that a version knows.

use serde::{Deserialize, Serialize, Serializer};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Most bytes of the names and rules of all users together.
pub const USERS_BYTES: usize = 1 << 20;

/// Users by name. Each character of a name or a rule stands for the byte with its number.
///
/// Versions of the topology share the users that have not changed, so these are neither copied nor compared by content.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(from = "BTreeMap<String, StoredUser>")]
pub struct StoredUsers {
    /// Ascending by name.
    entries: Arc<Vec<Arc<(String, StoredUser)>>>,
    /// Their size for [`USERS_BYTES`].
    bytes: usize,
}

impl StoredUsers {
    /// No users.
    pub fn new() -> StoredUsers {
        StoredUsers::default()
    }

    /// Whether there are no users.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The user with this name.
    pub fn get(&self, name: &str) -> Option<&StoredUser> {
        Some(&self.entries[self.position(name).ok()?].1)
    }

    /// The users that differ from those of `old`, with `None` for a deleted one.
    pub fn changes_since<'a>(&'a self, old: &'a StoredUsers) -> Vec<(&'a str, Option<&'a StoredUser>)> {
        let mut changes = Vec::new();
        let mut old = old.entries.iter().peekable();
        for entry in self.entries.iter() {
            while let Some(deleted) = old.next_if(|old| !Arc::ptr_eq(old, entry) && old.0 < entry.0) {
                changes.push((deleted.0.as_str(), None));
            }
            if old.next_if_eq(&entry).is_none() {
                old.next_if(|old| old.0 == entry.0);
                changes.push((entry.0.as_str(), Some(&entry.1)));
            }
        }
        changes.extend(old.map(|deleted| (deleted.0.as_str(), None)));
        changes
    }

    fn position(&self, name: &str) -> Result<usize, usize> {
        self.entries.binary_search_by(|entry| entry.0.as_str().cmp(name))
    }
}

impl From<BTreeMap<String, StoredUser>> for StoredUsers {
    fn from(users: BTreeMap<String, StoredUser>) -> StoredUsers {
        let bytes = users.iter().map(|(name, user)| user.bytes(name)).sum();
        StoredUsers { entries: Arc::new(users.into_iter().map(Arc::new).collect()), bytes }
    }
}

impl<const N: usize> From<[(String, StoredUser); N]> for StoredUsers {
    fn from(users: [(String, StoredUser); N]) -> StoredUsers {
        BTreeMap::from(users).into()
    }
}

impl Serialize for StoredUsers {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.entries.iter().map(|entry| (&entry.0, &entry.1)))
    }
}

/// A user.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoredUser {
    /// The rules of ACL SETUSER that make this user of a new one. Passwords are hashed.
    pub rules: Vec<String>,
    /// When its passwords last changed, or it was turned on or off, in milliseconds since the Unix epoch.
    pub credentials_ms: u64,
}

impl StoredUser {
    /// Whether a rule, also one within a selector's parentheses, confines it to some databases.
    pub fn names_databases(&self) -> bool {
        let mut words = self.rules.iter().flat_map(|rule| rule.split(' '));
        words.any(|word| word.starts_with("db=") || word == "resetdbs")
    }

    fn bytes(&self, name: &str) -> usize {
        self.rules.iter().map(String::as_str).chain([name]).map(|text| text.chars().count() + 1).sum()
    }
}

/// The change of one user. `None` stands for no such user.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UserChange {
    /// The user that the proposer has seen. The change is refused when the cluster has another one.
    pub from: Option<StoredUser>,
    /// The user after the change.
    pub to: Option<StoredUser>,
}

/// Changes of users by name: all of them happen, or none.
pub type UserChanges = BTreeMap<String, UserChange>;

/// Why users are not changed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum UsersRefusal {
    /// Another change came first.
    #[error("the user was modified concurrently")]
    Outdated,
    /// See [`USERS_BYTES`].
    #[error("the rules of all users together must not be longer than {USERS_BYTES} bytes")]
    TooLarge,
}

/// Makes the changes. Those that have happened already are no obstacle, so a proposer may repeat them.
pub(crate) fn change(users: &mut StoredUsers, changes: &UserChanges) -> Result<(), UsersRefusal> {
    let mut entries = Vec::new();
    let mut bytes = users.bytes;
    // The old entries before this position are in `entries`, or were replaced.
    let mut done = None;
    for (name, UserChange { from, to }) in changes {
        let old = users.get(name);
        if old == to.as_ref() {
            continue;
        }
        if old != from.as_ref() {
            return Err(UsersRefusal::Outdated);
        }
        let (Ok(position) | Err(position)) = users.position(name);
        entries.extend_from_slice(&users.entries[done.unwrap_or(0)..position]);
        entries.extend(to.clone().map(|user| Arc::new((name.clone(), user))));
        done = Some(position + usize::from(old.is_some()));
        bytes += to.as_ref().map_or(0, |user| user.bytes(name));
        bytes -= old.map_or(0, |user| user.bytes(name));
    }
    if bytes > USERS_BYTES {
        return Err(UsersRefusal::TooLarge);
    }
    if let Some(done) = done {
        entries.extend_from_slice(&users.entries[done..]);
        *users = StoredUsers { entries: Arc::new(entries), bytes };
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_counts_only_on_the_user_that_it_has_seen_and_can_be_repeated() {
        let user = |rule: &str| Some(StoredUser { rules: vec![rule.to_owned()], credentials_ms: 0 });
        let one = |from, to| UserChanges::from([("ann".to_owned(), UserChange { from, to })]);
        let mut users = StoredUsers::new();
        for _ in 0..2 {
            assert_eq!(change(&mut users, &one(None, user("on"))), Ok(()));
        }
        assert_eq!(change(&mut users.clone(), &one(None, user("off"))), Err(UsersRefusal::Outdated));
        assert_eq!(
            change(&mut users.clone(), &one(user("on"), user(&"~".repeat(USERS_BYTES)))),
            Err(UsersRefusal::TooLarge)
        );
        assert_eq!((change(&mut users, &one(user("on"), None)), users.is_empty()), (Ok(()), true));
    }

    #[test]
    fn versions_share_unchanged_users_and_list_the_others() {
        let mut random = crate::SplitMix64::new(1);
        let mut model = BTreeMap::new();
        let mut users = StoredUsers::new();
        for credentials_ms in 0..300 {
            let mut changes = UserChanges::new();
            for _ in 0..3 {
                let name = (random.draw() % 12).to_string();
                let user =
                    StoredUser { rules: vec!["on".to_owned(); random.draw() as usize % 3], credentials_ms };
                let to = (!user.rules.is_empty()).then_some(user);
                match to.clone() {
                    Some(user) => model.insert(name.clone(), user),
                    None => model.remove(&name),
                };
                changes.insert(name.clone(), UserChange { from: users.get(&name).cloned(), to });
            }
            let old = users.clone();
            change(&mut users, &changes).unwrap();
            assert_eq!(users, StoredUsers::from(model.clone()));
            assert_eq!(serde_json::to_string(&users).unwrap(), serde_json::to_string(&model).unwrap());
            changes.retain(|_, change| change.from != change.to);
            let expected = changes.iter().map(|(name, change)| (name.as_str(), change.to.as_ref()));
            assert_eq!(users.changes_since(&old), Vec::from_iter(expected));
            for name in model.keys().filter(|name| !changes.contains_key(*name)) {
                assert!(std::ptr::eq(users.get(name).unwrap(), old.get(name).unwrap()));
            }
        }
    }
}
