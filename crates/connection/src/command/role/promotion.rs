//! Closes a connection that knows its replica as a follower, when that replica begins to lead.
//!
//! Some clients note the role of each node when they connect, and send no write to a node that they know as a follower. They look again when
//! the connection closes, or after a minute. A connection that writes here needs no such sign, and is spared.

use crate::adaptations::CLOSE_ON_PROMOTION;
use crate::client::Client;
use crate::port::PortContext;
use kvorum_cluster::Mode;
use kvorum_keyspace::{Command, Flags};
use kvorum_resp::Protocol;
use std::sync::atomic::Ordering;

/// What a client has reason to believe about the replica behind its connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Belief {
    /// It leads, or the client writes to it all the same.
    #[default]
    Leads,
    /// The client has connected to a follower.
    Follows,
    /// It has also been told so.
    WasTold,
}

/// The state of one connection.
#[derive(Debug, Default)]
pub(crate) struct Promotion {
    belief: Belief,
    /// The port's count of promotions when the belief arose.
    since: u64,
}

impl Promotion {
    /// The state of a new connection.
    pub(crate) fn new(context: PortContext<'_>) -> Promotion {
        let since = context.port.promotions.load(Ordering::Acquire);
        let is_elected = || {
            context
                .replica
                .is_some_and(|replica| replica.admin().raft_status().leader == Some(replica.id().0))
        };
        Promotion {
            belief: if context.is_master() || is_elected() { Belief::Leads } else { Belief::Follows },
            since,
        }
    }

    /// A command that the session answers is about to run.
    pub(crate) fn serves(&mut self, command: &Command, context: PortContext<'_>) {
        if command.flags.has(Flags::SHOWS_ROLE) {
            self.since = context.port.promotions.load(Ordering::Acquire);
            self.belief = if context.is_master() { Belief::Leads } else { Belief::WasTold };
        }
    }

    /// A command on data is run or held. Clients that remember roles send scripts to followers, too, so these prove nothing.
    #[inline]
    pub(crate) fn takes(&mut self, command: &Command) {
        if self.belief != Belief::Leads
            && command.is_write()
            && (self.belief == Belief::Follows || !command.is_scripting())
        {
            self.belief = Belief::Leads;
        }
    }

    /// Whether the connection has to close between requests, because its replica has begun to lead.
    #[inline]
    pub(crate) fn is_due<'a>(&mut self, client: &Client, context: impl FnOnce() -> PortContext<'a>) -> bool {
        if self.belief == Belief::Leads {
            return false;
        }
        let context = context();
        let promotions = context.port.promotions.load(Ordering::Acquire);
        if promotions == self.since {
            return false;
        }
        let listens =
            client.monitors.is_on() || client.is_subscriber() && client.protocol() == Protocol::Resp2;
        let is_harmed =
            context.mode() == Mode::Cluster && !CLOSE_ON_PROMOTION.applies_to(&client.profile().lib_name);
        let is_spared = listens || is_harmed || !context.port.settings.close_on_promotion.get();
        if is_spared {
            self.since = promotions;
        }
        !is_spared
    }
}
