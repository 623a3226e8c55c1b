//! Ends the blocked commands that their users may no longer run.
//!
//! Replicas serve a blocked command without knowing its user, so the leader checks it whenever the users change.
//! Contract: no write that is submitted after [`Users::review_blocked`] serves a command that it has denied.

use super::Users;
use crate::acl::{Context, DEFAULT, Denial, Denied};
use kvorum_keyspace::command::routed;
use kvorum_keyspace::{Command, Error, Flags, argv};
use kvorum_replica::{Revoker, Waiter};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::oneshot;

/// The blocked commands on the shards that this server leads.
#[derive(Debug, Default)]
pub(super) struct BlockedCommands {
    last_id: u64,
    by_id: BTreeMap<u64, BlockedCommand>,
}

#[derive(Debug)]
struct BlockedCommand {
    user: Vec<u8>,
    command: &'static Command,
    db: u16,
    packed: Vec<u8>,
    revoker: Revoker,
    revocation: Option<oneshot::Sender<Revocation>>,
}

/// Why a blocked command may not continue.
#[derive(Debug)]
pub struct Revocation {
    pub error: Error,
    /// The entry for ACL LOG.
    pub denied: Option<Denied>,
    /// The command is a read, so the error replaces even a reply that it got meanwhile.
    pub is_read: bool,
}

impl BlockedCommand {
    fn review(&mut self, users: &Users) {
        let args = argv::unpack(&mut &self.packed[..]).expect("a batch has packed them");
        let (command, args) = routed::unwrapped(self.command, &args);
        let verdict = match users.stored(&self.user) {
            Some(user) => user.check(command, self.db, args),
            None if self.user == DEFAULT => Ok(()),
            None => Err(Denial::Command),
        };
        let Err(denial) = verdict else { return };
        let Some(sender) = self.revocation.take() else { return };
        let object = denial.object(command, args);
        // Sent first, because revoking TS.READ makes it reply.
        let _ = sender.send(Revocation {
            error: denial.error(command, Context::Request, &self.user),
            denied: object.map(|(reason, object)| Denied::new(reason, Context::Request, object, &self.user)),
            is_read: !self.command.flags.has(Flags::WRITE),
        });
        self.revoker.revoke();
    }
}

impl Users {
    /// Checks all blocked commands against the current users.
    pub fn review_blocked(&self) {
        for blocked in self.blocked.lock().by_id.values_mut() {
            blocked.review(self);
        }
    }
}

/// Keeps a blocked command under review until it is dropped.
pub struct PermissionWatch {
    blocked: Arc<Mutex<BlockedCommands>>,
    id: u64,
    pub revoked: oneshot::Receiver<Revocation>,
}

impl PermissionWatch {
    pub fn new(users: &Users, user: &[u8], waiter: &Waiter) -> PermissionWatch {
        let (sender, revoked) = oneshot::channel();
        let mut command = BlockedCommand {
            user: user.to_vec(),
            command: waiter.command,
            db: waiter.db,
            packed: waiter.packed.clone(),
            revoker: waiter.revoker.clone(),
            revocation: Some(sender),
        };
        let mut blocked = users.blocked.lock();
        // The users may have changed while the command was being replicated.
        command.review(users);
        blocked.last_id += 1;
        let id = blocked.last_id;
        blocked.by_id.insert(id, command);
        PermissionWatch { blocked: Arc::clone(&users.blocked), id, revoked }
    }
}

impl Drop for PermissionWatch {
    fn drop(&mut self) {
        self.blocked.lock().by_id.remove(&self.id);
    }
}
