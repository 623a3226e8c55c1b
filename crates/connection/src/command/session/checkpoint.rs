//! Undoes what a transaction has changed in its session, if the shard aborts or rejects it.
//!
//! Commands such as SELECT, AUTH and SUBSCRIBE have to run before the shard decides, because the commands on data
//! depend on them. What could not be undone waits for the decision instead: ending a subscription, and a save.

use super::{Replies, Session};
use crate::acl::Login;
use crate::client::auth::login;
use crate::client::pubsub::Kind;
use crate::client::tracking::Wishes;
use crate::client::{Client, Flag, Profile};
use crate::port::Port;
use crate::stats::{Tally, count_error};
use kvorum_keyspace::{Command, Outcome};
use kvorum_resp::Protocol;
use std::collections::BTreeSet;

/// Channels or patterns, by [`Kind`].
type Names = [BTreeSet<Vec<u8>>; 3];

/// A session as it was before EXEC, and what depends on the outcome.
#[derive(Debug)]
pub struct Checkpoint {
    db: u16,
    has_rejected_select: bool,
    protocol: Protocol,
    login: Login,
    authenticated: bool,
    profile: Profile,
    /// The values of [`flags`].
    flags: [bool; 4],
    replies: Replies,
    /// Whether the client wanted no reply to EXEC.
    pub(crate) muted: bool,
    pub tracking: Option<Wishes>,
    /// The tracking options or the protocol have changed, so the client may have missed invalidations.
    pub(crate) is_tracking_interrupted: bool,
    /// The subscriptions that a rollback ends.
    added: Names,
    /// The subscriptions that a commit ends.
    ending: Names,
    /// The command that starts a save after a commit.
    pub(crate) save: Option<&'static Command>,
    /// The calls and the error replies that a commit counts.
    pub(in crate::command) tally: Tally,
    pub(in crate::command) errors: Vec<Vec<u8>>,
    /// Whether a shard has to run the transaction.
    may_abort: bool,
    pub(crate) has_run: bool,
    /// A watched key has changed, which aborts the transaction without an error.
    has_conflict: bool,
}

impl Session {
    /// Must precede an EXEC that [needs it](Self::needs_checkpoint).
    pub(crate) fn set_checkpoint(&mut self) {
        let client = &self.client;
        self.checkpoint = Some(Box::new(Checkpoint {
            db: client.db(),
            has_rejected_select: self.has_rejected_select,
            protocol: client.protocol(),
            login: client.login(),
            authenticated: self.authenticated,
            profile: client.profile(),
            flags: flags(client).map(Flag::is_on),
            replies: self.replies,
            muted: self.muted,
            tracking: client.tracked.wishes(),
            is_tracking_interrupted: false,
            added: Names::default(),
            ending: Names::default(),
            save: None,
            tally: Tally::default(),
            errors: Vec::new(),
            may_abort: !self.watches.is_empty() || self.multi.as_ref().is_some_and(super::Multi::uses_data),
            has_run: false,
            has_conflict: false,
        }));
    }

    /// Whether the changes of the current request may be rolled back.
    pub fn is_tentative(&self) -> bool {
        self.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.may_abort)
    }

    /// Must see each reply of a shard. Returns true for that of a checkpoint's transaction if CLIENT REPLY suppresses it.
    #[inline]
    pub(crate) fn record_outcome(&mut self, reply: &[u8]) -> bool {
        let Some(checkpoint) = &mut self.checkpoint else { return false };
        checkpoint.has_run = matches!(reply, [b'*', b'0'..=b'9', ..]);
        checkpoint.has_conflict = !checkpoint.has_run && !reply.starts_with(b"-");
        if checkpoint.has_run { self.muted } else { checkpoint.muted }
    }

    pub(in crate::command) fn interrupt_tracking(&mut self) {
        if let Some(checkpoint) = &mut self.checkpoint {
            checkpoint.is_tracking_interrupted = true;
        }
    }

    pub(in crate::command) fn subscribe(&mut self, kind: Kind, name: &[u8], port: &Port) {
        if let Some(checkpoint) = &mut self.checkpoint {
            checkpoint.ending[kind as usize].remove(name);
            if !self.client.is_subscribed(kind, name) {
                checkpoint.added[kind as usize].insert(name.to_vec());
            }
        }
        port.server.channels.subscribe(kind, name, &self.client);
    }

    pub(in crate::command) fn unsubscribe(&mut self, kind: Kind, name: &[u8], port: &Port) {
        if let Some(checkpoint) = &mut self.checkpoint
            && checkpoint.may_abort
            && !checkpoint.added[kind as usize].remove(name)
            && self.client.is_subscribed(kind, name)
        {
            checkpoint.ending[kind as usize].insert(name.to_vec());
        } else {
            port.server.channels.unsubscribe(kind, name, &self.client);
        }
    }

    /// The subscriptions, without those that the transaction ends.
    pub(in crate::command) fn subscription_names(&self, kind: Kind) -> BTreeSet<Vec<u8>> {
        self.client.subscribed(kind, |names| match &self.checkpoint {
            Some(checkpoint) if checkpoint.ending[kind as usize].len() >= names.len() => BTreeSet::new(),
            Some(checkpoint) => &*names - &checkpoint.ending[kind as usize],
            None => names.clone(),
        })
    }

    /// Their number.
    pub(in crate::command) fn subscriptions(&self, kind: Kind) -> usize {
        let ending = self.checkpoint.as_ref().map_or(0, |checkpoint| checkpoint.ending[kind as usize].len());
        self.client.subscriptions(kind).saturating_sub(ending)
    }

    /// Ends the subscriptions that a transaction has given up, and counts its commands.
    pub fn commit(&self, checkpoint: &mut Checkpoint, port: &Port) {
        checkpoint.tally.flush(&port.stats);
        for error in &checkpoint.errors {
            count_error(&port.stats, error);
        }
        self.end_subscriptions(&checkpoint.ending, port);
    }

    /// Restores everything but tracking. Fails if the quota of the former name is used up by now.
    pub(crate) fn roll_back(&mut self, checkpoint: &Checkpoint, port: &Port) -> Outcome {
        self.end_subscriptions(&checkpoint.added, port);
        self.authenticated = checkpoint.authenticated;
        self.replies = checkpoint.replies;
        if self.client.db() != checkpoint.db && !checkpoint.has_conflict {
            self.guard_database(port);
        }
        let client = &self.client;
        client.select(checkpoint.db);
        self.has_rejected_select |= checkpoint.has_rejected_select;
        client.set_protocol(checkpoint.protocol);
        client.set_login(checkpoint.login.clone());
        // The user may have been changed or deleted meanwhile.
        login::review(&port.server.users, client);
        let was_monitor = client.monitors.is_on();
        for (flag, value) in flags(client).into_iter().zip(checkpoint.flags) {
            flag.set(value);
        }
        if was_monitor && !client.monitors.is_on() {
            port.remove_monitor(client);
        }
        client.update(|profile| {
            profile.lib_name.clone_from(&checkpoint.profile.lib_name);
            profile.lib_ver.clone_from(&checkpoint.profile.lib_ver);
        });
        self.set_name(&checkpoint.profile.name, port)
    }

    fn end_subscriptions(&self, names: &Names, port: &Port) {
        for kind in Kind::ALL {
            for name in &names[kind as usize] {
                port.server.channels.unsubscribe(kind, name, &self.client);
            }
        }
    }
}

/// The flags that a client's own commands set.
pub(super) fn flags(client: &Client) -> [&Flag; 4] {
    [&client.readonly, &client.no_evict, &client.no_touch, &client.monitors]
}
