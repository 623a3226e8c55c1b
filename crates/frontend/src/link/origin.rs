//! The client behind a batch: its user, its sink, and the form of its replies.

use bytes::Bytes;
use kvorum_connection::acl::{DEFAULT, Login, User};
use kvorum_connection::client::claim::Claim;
use kvorum_connection::client::tracking::TrackingFeed;
use kvorum_connection::client::{Client, Clients};
use kvorum_connection::executor::{BatchCaller, BatchTimes, CommandRuns, Entrance, ReadTracker, account};
use kvorum_connection::port::outcome::BatchOutcome;
use kvorum_connection::port::{IMPORTER_NAME, OpenPort, Port};
use kvorum_connection::stats::clock;
use kvorum_endpoint::wire::{BatchRequest, PART_BYTES, metered};
use kvorum_endpoint::{Message, Outcome, Replies};
use kvorum_replica::Publication;
use kvorum_resp::RespSink;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

/// The room that a sink reserves for replies whose size is not known.
pub(super) fn usual_bytes(replies: usize) -> usize {
    (replies * 32).min(PART_BYTES / 16)
}

/// The client that sent a batch.
pub(crate) struct Origin<'a> {
    pub(super) port: &'a Port,
    pub(super) request: &'a BatchRequest<'a>,
    /// The connection of the proxy that the batch came through.
    pub(super) proxy: Option<&'a Client>,
    /// `None` for `default` while the cluster has no such user.
    user: Option<Arc<User>>,
    is_restricted: bool,
    pub(super) entrance: Entrance,
    /// The feed of the link, if the client tracks its reads.
    pub(super) feed: Option<&'a Arc<TrackingFeed>>,
}

impl<'a> Origin<'a> {
    /// Returns `None` if this server does not know the user.
    pub(crate) fn new(
        port: &'a Port,
        request: &'a BatchRequest<'a>,
        proxy: Option<&'a Client>,
    ) -> Option<Origin<'a>> {
        let users = &port.server.users;
        let user = match proxy {
            Some(client) => client.login().user,
            None if users.are_unknown() => return None,
            None if request.user == DEFAULT => users.stored(DEFAULT),
            None => Some(users.stored(request.user)?),
        };
        if request.name == IMPORTER_NAME {
            *port.importer_seen.lock() = Some(clock::now());
        }
        let is_restricted = user.as_ref().is_some_and(|user| user.is_restricted());
        let entrance = if proxy.is_some() { Entrance::ProxyLink } else { Entrance::ServerLink };
        Some(Origin { port, request, proxy, user, is_restricted, entrance, feed: None })
    }

    pub(super) fn user_name(&self) -> &[u8] {
        self.user.as_ref().map_or(DEFAULT, |user| &user.name)
    }

    /// Its user, unless that may do everything.
    pub(super) fn restricted_user(&self) -> Option<&Arc<User>> {
        self.user.as_ref().filter(|_| self.is_restricted)
    }

    pub(super) fn is_local(&self) -> bool {
        self.proxy.is_none() && self.request.is_local
    }

    /// The client's real address, and what a proxy claims about it. A server that passes on a command from a
    /// proxy sends both addresses, with a space between them.
    fn identity(&self) -> (SocketAddr, Option<Claim>) {
        let BatchRequest { client, address, name, .. } = *self.request;
        if let Some(proxy) = self.proxy {
            return (proxy.peer, Claim::parse(client, address, name));
        }
        let mut addresses = address.split(|byte| *byte == b' ');
        let real = addresses.next().and_then(|real| std::str::from_utf8(real).ok()?.parse().ok());
        let claim = addresses.next().and_then(|claimed| Claim::parse(client, claimed, name));
        (real.unwrap_or((Ipv4Addr::UNSPECIFIED, 0).into()), claim)
    }

    /// An empty sink with room for this many bytes.
    pub(super) fn sink(&self, open: &Arc<dyn OpenPort>, author: u64, bytes: usize) -> BatchOutcome {
        let allowance = &self.port.server.allowance;
        let memory_limit = usize::try_from(allowance.reply_bytes(self.proxy.is_none())).unwrap_or(usize::MAX);
        let mut out = BatchOutcome::default();
        *out = RespSink::with_capacity(self.request.protocol, bytes);
        out.limit(memory_limit.min(self.request.reply_limit.unwrap_or(usize::MAX)), || allowance.meter());
        out.watch_for_slow(self.port.settings.slow_after());
        out.belongs_to(author, || Arc::clone(open));
        out.user = self.restricted_user().cloned();
        out.is_for_endpoint = true;
        out
    }

    /// Takes the replies out of the sink.
    pub(super) fn take_replies(&self, out: &mut BatchOutcome) -> Outcome {
        let publications = out.take_publications();
        if out.is_cut() {
            return Outcome::TooLarge;
        }
        let (encoded, count, errors) = out.take_counted();
        out.free_buffer();
        let encoded = charged(self.port, encoded);
        Outcome::Replies(Replies {
            encoded,
            count,
            errors,
            watched: out.take_watched(),
            messages: messages(publications, self.request.part.is_some()),
            quiet_us: 0,
            last_change: None,
            provisos: None,
        })
    }

    /// Accounts for replies that did not come straight from the executor, and takes them out of the sink.
    pub(super) fn finish(
        &self,
        commands: &CommandRuns,
        out: &mut BatchOutcome,
        times: BatchTimes,
    ) -> Outcome {
        account(self, commands, out, times);
        self.take_replies(out)
    }
}

impl BatchCaller for Origin<'_> {
    fn entrance(&self) -> Entrance {
        self.entrance
    }

    fn port(&self) -> &Port {
        self.port
    }

    /// An unregistered client that stands for it in logs and server commands.
    fn client(&self) -> Arc<Client> {
        let local = SocketAddr::new(self.port.settings.start.bind, self.port.number);
        let (address, claim) = self.identity();
        let client = Clients::default().enter(address, local, -1);
        client.set_claim(claim);
        client.set_login(Login { user: self.user.clone(), proof: None });
        client.set_protocol(self.request.protocol);
        client.is_remote.set(!self.is_local());
        let name = self.request.name.iter().copied().filter(u8::is_ascii_graphic);
        client.update(|profile| profile.name = name.collect());
        client
    }

    fn tracker(&self) -> Option<ReadTracker<'_>> {
        self.feed.map(ReadTracker::Feed)
    }
}

/// Keeps large replies in the memory budget until they are sent.
pub(super) fn charged(port: &Port, encoded: Vec<u8>) -> Bytes {
    if encoded.len() <= PART_BYTES {
        return encoded.into();
    }
    let mut meter = port.server.allowance.meter();
    meter.raise(encoded.len());
    metered(encoded, meter)
}

/// Routers of version 0.4 cannot read a message's offset, so it is 0 without `keeps_offsets`.
pub(super) fn messages(publications: Vec<Publication>, keeps_offsets: bool) -> Vec<Message> {
    let convert = |Publication { channel, message, sharded, reply_offset, .. }| Message {
        channel,
        message,
        sharded,
        reply_offset: if keeps_offsets { reply_offset } else { 0 },
    };
    publications.into_iter().map(convert).collect()
}
