//! Users and their permissions, as in Redis's ACL. `docs/deploy/users.md` describes them for operators.
//!
//! Contract: `Session::admit` checks every request, and EXEC checks its commands again. The commands of a
//! script are checked where the script runs, before its writes enter the log. Applying an entry therefore
//! never depends on a user.

pub(crate) mod absent;
mod catalog;
mod databases;
mod denial;
pub mod file;
mod selector;
#[cfg(test)]
pub(crate) mod tests;
mod user;

pub use catalog::Catalog;
pub use catalog::named;
pub use denial::Context;
pub(crate) use denial::DenialLog;
pub use denial::Denied;
pub use denial::Reason;
pub(crate) use selector::Denial;
pub use user::DEFAULT;
pub use user::Hash;
pub use user::User;
pub(crate) use user::to_bytes;
pub use user::to_text;

use std::collections::BTreeMap;
use std::sync::Arc;

/// Users by name.
pub type UserMap = BTreeMap<Vec<u8>, Arc<User>>;

/// The user of a connection.
#[derive(Clone, Debug, Default)]
pub struct Login {
    /// `None` for `default` while the cluster has no such user.
    pub user: Option<Arc<User>>,
    /// When the client got in, and with which password; `None` until it has.
    pub proof: Option<(u64, Option<Hash>)>,
}

impl Login {
    pub fn name(&self) -> &[u8] {
        self.user.as_ref().map_or(DEFAULT, |user| &user.name)
    }
}
