//! The users of a cluster, as the meta group stores them. Their rules are text that only the server crate understands, so that applying an
//! entry never depends on the commands that a version knows.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Most bytes of the names and rules of all users together.
pub const USERS_BYTES: usize = 1 << 20;

/// Users by name. Each character of a name or a rule stands for the byte with its number.
pub type StoredUsers = BTreeMap<String, StoredUser>;

/// A user.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoredUser {
    /// The rules of ACL SETUSER that make this user of a new one. Passwords are hashed.
    pub rules: Vec<String>,
    /// When its passwords last changed, or it was turned on or off, in milliseconds since the Unix epoch.
    pub credentials_ms: u64,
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
    for (name, UserChange { from, to }) in changes {
        let old = match to {
            Some(user) => users.insert(name.clone(), user.clone()),
            None => users.remove(name),
        };
        if old != *from && old != *to {
            return Err(UsersRefusal::Outdated);
        }
    }
    let texts = users.iter().flat_map(|(name, user)| user.rules.iter().chain([name]));
    let bytes: usize = texts.map(|text| text.chars().count() + 1).sum();
    if bytes > USERS_BYTES { Err(UsersRefusal::TooLarge) } else { Ok(()) }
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
        assert_eq!((change(&mut users, &one(user("on"), None)), users.len()), (Ok(()), 0));
    }
}
