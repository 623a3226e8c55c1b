//! Closes a connection that knows its replica as a follower, when that replica begins to lead.
//!
//! Some clients note the role of each node when they connect, and send no write to a node that they know as a follower. They look again when
//! the connection closes, or after a minute. A connection that writes here needs no such sign, and is spared.

use super::*;

/// What a client has reason to believe about the replica behind its connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Belief {
    /// It leads, or the client writes to it all the same.
    Leads,
    /// The client has connected to a follower.
    Follows,
    /// It has also been told so.
    WasTold,
}

/// The state of one connection.
#[derive(Debug)]
pub(super) struct Promotion {
    belief: Belief,
    /// The port's count of promotions when the belief arose.
    since: u64,
}

impl Promotion {
    /// The state of a new connection.
    pub(super) fn new(context: PortContext<'_>) -> Promotion {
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
    pub(super) fn serves(&mut self, command: &Command, context: PortContext<'_>) {
        if command.flags.has(Flags::SHOWS_ROLE) {
            self.since = context.port.promotions.load(Ordering::Acquire);
            self.belief = if context.is_master() { Belief::Leads } else { Belief::WasTold };
        }
    }

    /// A command on data is run or held. Clients that remember roles send scripts to followers, too, so these prove nothing.
    #[inline]
    pub(super) fn takes(&mut self, command: &Command) {
        if self.belief != Belief::Leads
            && command.is_write()
            && (self.belief == Belief::Follows || !command.is_scripting())
        {
            self.belief = Belief::Leads;
        }
    }
}

impl<R: Backend, S: Socket> Connection<R, S> {
    /// Whether the connection has to close now, because its replica has begun to lead.
    pub(super) fn is_dismissed(&mut self) -> bool {
        let port = &self.shared.port;
        if self.promotion.belief == Belief::Leads
            || port.promotions.load(Ordering::Acquire) == self.promotion.since
        {
            return false;
        }
        let listens = self.client.monitors.is_on()
            || self.client.is_subscriber() && self.client.protocol() == Protocol::Resp2;
        let is_harmed = context(&self.shared, &self.replica).mode() == Mode::Cluster
            && !may_cache_roles(&self.client.profile().lib_name);
        if listens || is_harmed || !port.settings.close_on_promotion.get() {
            self.promotion.since = port.promotions.load(Ordering::Acquire);
            return false;
        }
        !self.finishing && self.is_at_rest() && self.session.multi.is_none() && self.unsent() == 0
    }
}

/// Whether a cluster client may refuse to write to a node that it knows as a follower. StackExchange.Redis
/// does, and its older versions send no library name. Other libraries follow `MOVED` whatever the role was,
/// and some of them fail a command when they find their connection closed.
fn may_cache_roles(library: &[u8]) -> bool {
    library.is_empty() || library.starts_with(b"SE.Redis") || library.starts_with(b"NRedisStack")
}
