//! The connections of one port, for CLIENT LIST, CLIENT KILL and the like.

pub mod auth;
pub mod claim;
pub mod counts;
pub mod ids;
pub mod leak;
pub mod monitor;
pub(crate) mod port_load;
pub mod proxies;
pub mod pubsub;
pub mod query;
pub mod tracking;
pub(crate) mod watches;

use crate::acl::{Login, User};
use crate::client::claim::Claim;
use crate::client::ids::ClientIds;
use crate::client::leak::Activity;
use crate::client::monitor::Outbox;
use crate::client::pubsub::Kind;
use crate::client::pubsub::feeds::FeedSlot;
use crate::client::tracking::Tracked;
use crate::stats::clock;
use kvorum_config::OutputLimit;
use kvorum_endpoint::ClientGeneration;
use kvorum_resp::Protocol;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// All connections of a port.
#[derive(Debug, Default)]
pub struct Clients {
    /// The number of the port.
    port: u16,
    is_endpoint: bool,
    ids: Arc<ClientIds>,
    /// Has one more owner for each command of a proxy's client that CLIENT PAUSE holds.
    proxied_waiters: Arc<()>,
    live: Mutex<BTreeMap<u64, Arc<Client>>>,
}

/// The state of one connection that others can see.
#[derive(Debug)]
pub struct Client {
    /// Unique on its port, and at an endpoint in the whole cluster: see [`ids`].
    pub id: u64,
    /// The client's address.
    pub peer: SocketAddr,
    /// The address it connected to.
    pub local: SocketAddr,
    /// The port that serves it. For a client of a leader port or unix socket, this is not the port of `local`.
    pub port: u16,
    /// Whether that port is an endpoint.
    pub(crate) is_endpoint: bool,
    /// It has not been checked against the cluster's `default` user yet.
    pub awaits_admission: Flag,
    /// It is a connection from a proxy.
    pub is_internal: Flag,
    /// It is the link of a proxy that sends no heartbeats. At level 5, that proxy has version 0.4.
    pub lacks_heartbeats: Flag,
    /// Set if it carries the subscriptions of a proxy's clients.
    pub feed: FeedSlot,
    /// The ID of the proxy's client whose command it runs; 0 for none.
    pub acts_for: AtomicU64,
    /// Set while it runs a command for a client that its proxy has named.
    claim: Mutex<Option<Box<Claim>>>,
    /// Its next replies wait until the other servers know its subscriptions.
    pub has_unannounced: Flag,
    /// The file descriptor of its socket, for comparison with the system's tools.
    pub fd: i32,
    pub created: Instant,
    /// Unset for a client that only stands for another one.
    generation: OnceLock<ClientGeneration>,
    /// The selected database.
    db: AtomicU16,
    /// Whether replies have the form of RESP3.
    resp3: Flag,
    /// READONLY: a follower may serve its reads.
    pub(crate) readonly: Flag,
    /// CLIENT NO-TOUCH: its reads do not count as uses of the keys.
    pub no_touch: Flag,
    /// CLIENT NO-EVICT: it is not disconnected because of the size of its buffers.
    pub no_evict: Flag,
    /// It sent MONITOR.
    pub monitors: Flag,
    /// Its address is that of a proxy or a server, so its user may be on another machine.
    pub is_remote: Flag,
    /// It sent KVORUM LINK.
    pub is_link: Flag,
    /// It reached the endpoint through a base port that has no replica.
    pub uses_base_port: Flag,
    /// Its channels carry only Sentinel events.
    pub(crate) uses_sentinel_port: Flag,
    /// Its connection finishes the requests that it has received, and closes.
    pub(crate) is_draining: Flag,
    /// Its connection has TLS.
    pub is_encrypted: Flag,
    login: Mutex<Login>,
    /// Its user may not do everything.
    is_restricted: AtomicBool,
    /// Set while it changes users: whether it has to be disconnected after the reply.
    spared: Mutex<Option<bool>>,
    /// Numbers of its subscriptions of each [`Kind`].
    subscriptions: [AtomicUsize; 3],
    /// CLIENT TRACKING.
    pub tracked: Tracked,
    /// The names of its subscriptions on a data port.
    names: Mutex<[BTreeSet<Vec<u8>>; 3]>,
    /// Their memory, here and in the channels of the server.
    pub(crate) subscription_bytes: AtomicUsize,
    profile: Mutex<Profile>,
    /// Measured by the connection in each turn.
    pub meters: Meters,
    /// Lines that MONITOR still has to send to this client.
    pub(crate) outbox: Outbox,
    /// It is disconnected because its outbox was full.
    pub(crate) is_flooded: Flag,
    /// Since when the waiting replies have exceeded the soft limit.
    unread_since: Mutex<Option<Instant>>,
    killed: AtomicBool,
    /// How CLIENT UNBLOCK ends the client's wait: the number of an [`Unblock`], or 0 if it was not used.
    unblock: AtomicU8,
    wakeup: Notify,
}

/// A setting of a client or a server. One task sets it, and others may read it at any time.
#[derive(Debug, Default)]
pub struct Flag(AtomicBool);

impl Flag {
    #[inline]
    pub fn is_on(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    #[inline]
    pub fn set(&self, on: bool) {
        self.0.store(on, Ordering::Relaxed);
    }
}

/// The texts that a client gave about itself, and its last command.
#[derive(Clone, Debug, Default)]
pub struct Profile {
    pub name: Vec<u8>,
    pub lib_name: Vec<u8>,
    pub(crate) lib_ver: Vec<u8>,
    /// Name of the last command.
    pub command: &'static str,
}

/// Measurements of a connection. Its own task writes them, and other tasks may read them at any time.
#[derive(Debug, Default)]
pub struct Meters {
    /// When the client last sent bytes or took replies, in milliseconds since it connected.
    active_ms: AtomicU64,
    /// When its last byte was noticed, on the same scale, and at least 1; 0 while it may send more.
    input_ended_ms: AtomicU64,
    /// Commands on data and published messages so far.
    uses: AtomicU64,
    /// When the last of them came, on the same scale.
    used_ms: AtomicU64,
    /// When the client last got a message, on the same scale; 0 for never.
    heard_ms: AtomicU64,
    /// The last report of a proxy on this connection, and when it came.
    report: Mutex<Option<(Instant, counts::ClientReport)>>,
    /// Number of watched keys.
    pub watched: AtomicUsize,
    /// Bytes received but not parsed yet.
    pub input_bytes: AtomicUsize,
    /// Free bytes in the buffer for requests.
    pub(crate) input_free: AtomicUsize,
    /// Bytes of the arguments of running and held requests.
    pub argument_bytes: AtomicUsize,
    /// One more than the number of commands that wait for EXEC; 0 outside of a transaction.
    pub queued: AtomicUsize,
    /// Memory of these commands, and of the watched keys.
    pub(crate) transaction_bytes: AtomicUsize,
    /// Bytes of replies not written yet, in all buffers.
    pub output_bytes: AtomicUsize,
    /// Capacity of the buffer for replies, in bytes.
    pub(crate) output_capacity: AtomicUsize,
    /// The most bytes of replies that have waited at a time.
    pub output_peak: AtomicUsize,
    /// Bytes read so far.
    pub read_bytes: AtomicU64,
    /// Bytes written so far.
    pub written_bytes: AtomicU64,
    /// Commands run so far.
    pub commands: AtomicU64,
    /// Whether the gate holds the client, or the client waits in a blocking command.
    pub blocked: AtomicBool,
    /// Whether its wait has no counterpart in Redis: a command that involves other servers, or a proxy's poll.
    pub(crate) awaits_servers: Flag,
    /// Whether the client waits in a command that CLIENT UNBLOCK can end.
    pub(crate) waits: AtomicBool,
}

/// How CLIENT UNBLOCK ends a wait.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub enum Unblock {
    /// As if the time-out had been reached.
    Timeout = 1,
    /// With an error.
    Error = 2,
}

impl Meters {
    /// Memory of the connection's buffers, in bytes.
    fn buffer_bytes(&self) -> usize {
        let bytes = |meter: &AtomicUsize| meter.load(Ordering::Relaxed);
        bytes(&self.input_bytes)
            + bytes(&self.input_free)
            + bytes(&self.argument_bytes)
            + bytes(&self.output_bytes).max(bytes(&self.output_capacity))
    }
}

impl Clients {
    pub fn of_port(port: u16, ids: Arc<ClientIds>, is_endpoint: bool) -> Clients {
        Clients { port, is_endpoint, ids, ..Clients::default() }
    }

    /// Registers a connection.
    pub fn enter(&self, peer: SocketAddr, local: SocketAddr, fd: i32) -> Arc<Client> {
        let client = Arc::new(Client {
            id: self.ids.next(),
            peer,
            local,
            port: self.port,
            is_endpoint: self.is_endpoint,
            awaits_admission: Flag::default(),
            is_internal: Flag::default(),
            lacks_heartbeats: Flag::default(),
            feed: FeedSlot::default(),
            acts_for: AtomicU64::new(0),
            claim: Mutex::default(),
            has_unannounced: Flag::default(),
            fd,
            created: clock::now(),
            generation: OnceLock::new(),
            db: AtomicU16::new(0),
            resp3: Flag::default(),
            readonly: Flag::default(),
            no_touch: Flag::default(),
            no_evict: Flag::default(),
            monitors: Flag::default(),
            is_remote: Flag::default(),
            is_link: Flag::default(),
            uses_base_port: Flag::default(),
            uses_sentinel_port: Flag::default(),
            is_draining: Flag::default(),
            is_encrypted: Flag::default(),
            login: Mutex::default(),
            is_restricted: AtomicBool::new(false),
            spared: Mutex::default(),
            subscriptions: Default::default(),
            profile: Mutex::default(),
            meters: Meters::default(),
            outbox: Outbox::default(),
            names: Mutex::default(),
            subscription_bytes: AtomicUsize::new(0),
            is_flooded: Flag::default(),
            tracked: Tracked::default(),
            unread_since: Mutex::default(),
            killed: AtomicBool::new(false),
            unblock: AtomicU8::new(0),
            wakeup: Notify::new(),
        });
        self.live.lock().insert(client.id, Arc::clone(&client));
        client
    }

    /// Removes a connection that has ended.
    pub fn leave(&self, client: &Client) {
        self.live.lock().remove(&client.id);
    }

    /// Number of connections.
    pub fn len(&self) -> usize {
        self.live.lock().len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Memory of all connections, in bytes.
    pub fn memory_bytes(&self) -> u64 {
        let one = |client: &Arc<Client>| client.memory_bytes() as u64;
        self.live.lock().values().map(one).sum()
    }

    /// The sizes of the largest buffer for requests and of the largest buffer for replies.
    pub fn largest_buffers(&self) -> (usize, usize) {
        let live = self.live.lock();
        let largest = |meter: fn(&Meters) -> &AtomicUsize| {
            live.values().map(|client| meter(&client.meters).load(Ordering::Relaxed)).max().unwrap_or(0)
        };
        (largest(|meters| &meters.input_bytes), largest(|meters| &meters.output_peak))
    }

    /// All connections, by id.
    pub fn all(&self) -> Vec<Arc<Client>> {
        self.live.lock().values().cloned().collect()
    }

    /// The connection with this id.
    pub fn get(&self, id: u64) -> Option<Arc<Client>> {
        self.live.lock().get(&id).cloned()
    }

    /// Counts a proxy's client as blocked until the result is dropped.
    pub fn count_proxied_waiter(&self) -> Arc<()> {
        Arc::clone(&self.proxied_waiters)
    }

    fn paused_for_proxies(&self) -> usize {
        Arc::strong_count(&self.proxied_waiters) - 1
    }
}

impl Client {
    /// Memory that the client holds: buffers, a transaction, watched keys, subscriptions and unread messages.
    pub fn memory_bytes(&self) -> usize {
        let held = [&self.meters.transaction_bytes, &self.subscription_bytes]
            .map(|bytes| bytes.load(Ordering::Relaxed));
        self.meters.buffer_bytes() + held[0] + held[1] + self.outbox.len()
    }

    /// Whether the client runs on this machine.
    pub fn is_local(&self) -> bool {
        self.peer.ip().to_canonical().is_loopback() && !self.is_remote.is_on()
    }

    /// Bytes of replies and messages that the client has not taken.
    fn unread_bytes(&self) -> usize {
        self.meters.output_bytes.load(Ordering::Relaxed) + self.outbox.len()
    }

    /// Puts a message into the client's outbox. Disconnects the client if more than `most` bytes would wait there.
    pub fn send(&self, message: &[u8], most: usize) {
        if self.outbox.push(message, most) {
            self.notify();
        } else {
            self.flood();
        }
    }

    /// Disconnects a client for which a message does not fit.
    pub fn flood(&self) {
        self.is_flooded.set(true);
        self.kill();
    }

    /// The selected database.
    pub fn db(&self) -> u16 {
        self.db.load(Ordering::Relaxed)
    }

    pub fn select(&self, db: u16) {
        self.db.store(db, Ordering::Relaxed);
    }

    /// The version of RESP for replies.
    #[inline]
    pub fn protocol(&self) -> Protocol {
        if self.resp3.is_on() { Protocol::Resp3 } else { Protocol::Resp2 }
    }

    pub fn set_protocol(&self, protocol: Protocol) {
        self.resp3.set(protocol == Protocol::Resp3);
    }

    /// Sets the numbers of channels and patterns that the client subscribed to.
    pub(crate) fn record_subscriptions(&self, channels: usize, patterns: usize) {
        self.subscriptions[0].store(channels, Ordering::Relaxed);
        self.subscriptions[1].store(patterns, Ordering::Relaxed);
    }

    /// Number of subscriptions of a kind.
    pub fn subscriptions(&self, kind: Kind) -> usize {
        self.subscriptions[kind as usize].load(Ordering::Relaxed)
    }

    /// Looks at the names of its subscriptions of a kind, or changes them.
    pub fn subscribed<T>(&self, kind: Kind, look: impl FnOnce(&mut BTreeSet<Vec<u8>>) -> T) -> T {
        let mut names = self.names.lock();
        let result = look(&mut names[kind as usize]);
        self.subscriptions[kind as usize].store(names[kind as usize].len(), Ordering::Relaxed);
        result
    }

    pub fn is_subscribed(&self, kind: Kind, name: &[u8]) -> bool {
        self.names.lock()[kind as usize].contains(name)
    }

    /// A copy of the names of its subscriptions of a kind on a data port.
    pub(crate) fn subscription_names(&self, kind: Kind) -> BTreeSet<Vec<u8>> {
        self.names.lock()[kind as usize].clone()
    }

    pub fn login(&self) -> Login {
        self.login.lock().clone()
    }

    pub fn set_login(&self, login: Login) {
        self.change_login(|own| *own = login);
    }

    pub(crate) fn change_login(&self, change: impl FnOnce(&mut Login)) {
        let mut login = self.login.lock();
        change(&mut login);
        self.is_restricted
            .store(login.user.as_ref().is_some_and(|user| user.is_restricted()), Ordering::Release);
    }

    /// Whether its user may learn of the keys and the changes of a database.
    pub fn sees_database(&self, db: u16) -> bool {
        self.if_restricted(|user| user.has_database(db)).unwrap_or(true)
    }

    /// Looks at its user, unless that may do everything.
    #[inline]
    pub fn if_restricted<T>(&self, look: impl FnOnce(&Arc<User>) -> T) -> Option<T> {
        self.is_restricted.load(Ordering::Acquire).then(|| self.login.lock().user.as_ref().map(look))?
    }

    /// Ends the connection because of a change of its user. That waits while the client is [spared](Self::spare).
    pub fn dismiss(&self) {
        if self.spared.lock().as_mut().map(|is_dismissed| *is_dismissed = true).is_none() {
            self.kill();
        }
    }

    /// The client changes users, and gets the reply even if it removes its own.
    pub fn spare(&self) {
        self.spared.lock().get_or_insert(false);
    }

    pub fn spare_no_more(&self) {
        if self.spared.lock().take() == Some(true) {
            self.kill();
        }
    }

    /// Whether the client has subscriptions.
    pub fn is_subscriber(&self) -> bool {
        self.subscriptions.iter().any(|count| count.load(Ordering::Relaxed) > 0)
    }

    /// Changes the profile.
    pub fn update(&self, change: impl FnOnce(&mut Profile)) {
        change(&mut self.profile.lock());
    }

    /// Sets the command that CLIENT LIST and ACL LOG show.
    pub fn record_command(&self, name: &'static str) {
        self.profile.lock().command = name;
    }

    /// The name that the client gave itself.
    pub fn name(&self) -> Vec<u8> {
        self.profile.lock().name.clone()
    }

    /// A copy of the profile.
    pub(crate) fn profile(&self) -> Profile {
        self.profile.lock().clone()
    }

    /// Reads the profile without copying it.
    pub(crate) fn with_profile<T>(&self, read: impl FnOnce(&Profile) -> T) -> T {
        read(&self.profile.lock())
    }

    /// Sets the generation in which the connection was accepted, unless it has one. Returns the one that it has.
    pub fn belongs_to(&self, generation: ClientGeneration) -> ClientGeneration {
        *self.generation.get_or_init(|| generation)
    }

    pub fn generation(&self) -> Option<ClientGeneration> {
        self.generation.get().copied()
    }

    /// Ends the connection at once.
    pub fn kill(&self) {
        self.killed.store(true, Ordering::Release);
        self.wakeup.notify_one();
    }

    /// Whether the connection has to end at once.
    pub fn is_killed(&self) -> bool {
        self.killed.load(Ordering::Acquire)
    }

    /// Ends the client's wait; `false` when it does not wait.
    pub fn unblock(&self, how: Unblock) -> bool {
        if !self.meters.waits.swap(false, Ordering::AcqRel) {
            return false;
        }
        self.unblock.store(how as u8, Ordering::Release);
        self.wakeup.notify_one();
        true
    }

    /// How the client's wait has to end, if CLIENT UNBLOCK was used. Resets it.
    pub(crate) fn take_unblock(&self) -> Option<Unblock> {
        // Most turns have nothing to take, and a load is cheaper than a swap.
        if self.unblock.load(Ordering::Acquire) == 0 {
            return None;
        }
        match self.unblock.swap(0, Ordering::AcqRel) {
            0 => None,
            how if how == Unblock::Error as u8 => Some(Unblock::Error),
            _ => Some(Unblock::Timeout),
        }
    }

    /// Wakes the connection's task, because state that it shares with others has changed.
    pub fn notify(&self) {
        self.wakeup.notify_one();
    }

    /// Waits until [`Client::notify`] or a similar call wakes the connection.
    pub async fn notified(&self) {
        self.wakeup.notified().await;
    }

    /// Notes that the client sent bytes or took replies.
    pub fn record_active(&self, now: Instant) {
        self.meters.active_ms.store(self.age_ms(now), Ordering::Relaxed);
    }

    /// Notes that the client has closed its sending half. Only the first call counts.
    pub(crate) fn record_end_of_input(&self, now: Instant) {
        let ended_ms = self.age_ms(now).max(1);
        _ = self.meters.input_ended_ms.compare_exchange(0, ended_ms, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// When a client whose input has ended counts as gone, unless it takes replies before. A closed socket looks
    /// like that of a client which still waits for its replies, such as `nc`.
    pub(crate) fn counts_as_gone_at(&self) -> Option<Instant> {
        const GRACE_PERIOD: Duration = Duration::from_secs(5);
        let ended_ms = self.meters.input_ended_ms.load(Ordering::Relaxed);
        let last_ms = ended_ms.max(self.meters.active_ms.load(Ordering::Relaxed));
        (ended_ms > 0).then(|| self.created + Duration::from_millis(last_ms) + GRACE_PERIOD)
    }

    /// Notes that the bytes which the client sent last had this number of commands on data.
    pub fn record_uses(&self, uses: u64) {
        let meters = &self.meters;
        meters.uses.store(meters.uses.load(Ordering::Relaxed) + uses, Ordering::Relaxed);
        meters.used_ms.store(meters.active_ms.load(Ordering::Relaxed), Ordering::Relaxed);
    }

    /// Notes that the client got messages.
    pub(crate) fn record_messages(&self, now: Instant) {
        self.meters.heard_ms.store(self.age_ms(now).max(1), Ordering::Relaxed);
    }

    fn age_ms(&self, now: Instant) -> u64 {
        u64::try_from(now.saturating_duration_since(self.created).as_millis()).unwrap_or(u64::MAX)
    }

    /// Whether the connection is busy, only listens, or is unused.
    pub fn activity(&self, now: Instant) -> Activity {
        let [uses, used_ms, heard_ms] = [&self.meters.uses, &self.meters.used_ms, &self.meters.heard_ms]
            .map(|meter| meter.load(Ordering::Relaxed));
        let age_ms = self.age_ms(now);
        let [age, idle] = [age_ms, age_ms.saturating_sub(used_ms)].map(Duration::from_millis);
        match Activity::of(uses, age, idle) {
            _ if self.is_blocked() => Activity::Busy,
            Activity::Unused if 2 * heard_ms > age_ms => Activity::Listening,
            activity => activity,
        }
    }

    /// How long the client has been idle.
    pub fn idle(&self, now: Instant) -> Duration {
        let active = Duration::from_millis(self.meters.active_ms.load(Ordering::Relaxed));
        now.saturating_duration_since(self.created).saturating_sub(active)
    }

    /// Whether the waiting replies have exceeded the soft limit for too long. Must be called regularly.
    pub(crate) fn is_over_soft_limit(&self, limit: OutputLimit, now: Instant) -> bool {
        let mut since = self.unread_since.lock();
        let unread = self.unread_bytes() as u64;
        if unread <= limit.soft_bytes {
            *since = None;
            return false;
        }
        let since = *since.get_or_insert(now);
        now.saturating_duration_since(since) >= Duration::from_secs(limit.soft_seconds)
    }

    /// Whether the client is held, or waits in a blocking command.
    pub fn is_blocked(&self) -> bool {
        self.meters.blocked.load(Ordering::Relaxed)
    }

    fn is_shown_blocked(&self) -> bool {
        self.is_blocked() && !self.meters.awaits_servers.is_on()
    }

    /// The line of CLIENT LIST and CLIENT INFO, without a line break. The fields of Redis come first, in their order.
    pub fn describe(&self, now: Instant) -> String {
        /// Size of Redis's static reply buffer; further replies go to a list.
        const STATIC_REPLY_BYTES: usize = 16 * 1024;
        /// Approximate memory of a connection without its buffers.
        const CONNECTION_BYTES: usize = 4 * 1024;
        let profile = self.profile();
        let meters = &self.meters;
        let get = |meter: &AtomicUsize| meter.load(Ordering::Relaxed);
        let age = now.saturating_duration_since(self.created).as_secs();
        let idle = self.idle(now).as_secs();
        let mut flags = String::new();
        let wishes = self.tracked.wishes();
        let redirect = tracking::redirect(wishes.as_ref());
        for (set, flag) in [
            (self.monitors.is_on(), 'O'),
            (self.is_subscriber(), 'P'),
            (get(&meters.queued) > 0, 'x'),
            (self.is_shown_blocked(), 'b'),
            (wishes.is_some(), 't'),
            (wishes.as_ref().is_some_and(|wishes| wishes.is_broken), 'R'),
            (wishes.as_ref().is_some_and(|wishes| wishes.broadcast), 'B'),
            (self.readonly.is_on(), 'r'),
            (self.no_evict.is_on(), 'e'),
            (self.no_touch.is_on(), 'T'),
        ] {
            if set {
                flags.push(flag);
            }
        }
        if flags.is_empty() {
            flags.push('N');
        }
        let (input, input_free, arguments) =
            (get(&meters.input_bytes), get(&meters.input_free), get(&meters.argument_bytes));
        let (output, capacity) = (self.unread_bytes(), get(&meters.output_capacity));
        let listed = output.saturating_sub(STATIC_REPLY_BYTES);
        let total = CONNECTION_BYTES + self.memory_bytes();
        let (multi, multi_bytes) = (get(&meters.queued).cast_signed() - 1, get(&meters.transaction_bytes));
        format!(
            "id={} addr={} laddr={} fd={} name={} age={age} idle={idle} flags={flags} db={} sub={} psub={} ssub={} \
             multi={multi} watch={} qbuf={input} qbuf-free={input_free} argv-mem={arguments} multi-mem={multi_bytes} rbs={capacity} rbp={} \
             obl={} oll={} omem={listed} tot-mem={total} events={} cmd={} user={} redir={redirect} resp={} lib-name={} \
             lib-ver={} io-thread=0 tot-net-in={} tot-net-out={} tot-cmds={} activity={} tls={}",
            self.id,
            self.peer,
            self.local,
            self.fd,
            String::from_utf8_lossy(&profile.name),
            self.db(),
            get(&self.subscriptions[0]),
            get(&self.subscriptions[1]),
            get(&self.subscriptions[2]),
            get(&meters.watched),
            get(&meters.output_peak),
            output.min(STATIC_REPLY_BYTES),
            listed.div_ceil(STATIC_REPLY_BYTES),
            if output > 0 { "rw" } else { "r" },
            if profile.command.is_empty() { "NULL" } else { profile.command },
            String::from_utf8_lossy(self.login().name()),
            self.protocol().number(),
            String::from_utf8_lossy(&profile.lib_name),
            String::from_utf8_lossy(&profile.lib_ver),
            meters.read_bytes.load(Ordering::Relaxed),
            meters.written_bytes.load(Ordering::Relaxed),
            meters.commands.load(Ordering::Relaxed),
            self.activity(now).word(),
            u8::from(self.is_encrypted.is_on()),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_come_and_go_and_ids_stay_unique() {
        let clients = Clients::default();
        let address: SocketAddr = "127.0.0.1:9".parse().unwrap();
        let first = clients.enter(address, address, 3);
        clients.leave(&first);
        let second = clients.enter(address, address, 3);
        assert_eq!((first.id, second.id, clients.len()), (1, 2, 1));
        second.update(|profile| profile.name = b"worker".to_vec());
        let line = second.describe(second.created);
        assert!(line.starts_with("id=2 addr=127.0.0.1:9 laddr=127.0.0.1:9 fd=3 name=worker age=0"), "{line}");
    }

    #[test]
    fn the_meters_of_a_connection_are_shown() {
        let clients = Clients::default();
        let address: SocketAddr = "127.0.0.1:9".parse().unwrap();
        let client = clients.enter(address, address, 3);
        let meters = &client.meters;
        meters.input_bytes.store(26, Ordering::Relaxed);
        meters.input_free.store(100, Ordering::Relaxed);
        meters.argument_bytes.store(10, Ordering::Relaxed);
        meters.output_bytes.store(40_000, Ordering::Relaxed);
        meters.output_capacity.store(50_000, Ordering::Relaxed);
        meters.read_bytes.store(7, Ordering::Relaxed);
        meters.written_bytes.store(8, Ordering::Relaxed);
        meters.commands.store(9, Ordering::Relaxed);
        let line = client.describe(Instant::now());
        for field in [
            " flags=N ",
            " qbuf=26 qbuf-free=100 argv-mem=10 ",
            " rbs=50000 ",
            " obl=16384 oll=2 omem=23616 tot-mem=54232 events=rw cmd=NULL ",
            " tot-net-in=7 tot-net-out=8 tot-cmds=9",
        ] {
            assert!(line.contains(field), "{field:?} in {line}");
        }
    }

    #[test]
    fn only_a_blocked_client_is_unblocked_and_once() {
        let clients = Clients::default();
        let address: SocketAddr = "127.0.0.1:9".parse().unwrap();
        let client = clients.enter(address, address, 3);
        assert!(!client.unblock(Unblock::Error));
        assert_eq!(client.take_unblock(), None);
        client.meters.waits.store(true, Ordering::Relaxed);
        assert!(client.unblock(Unblock::Error) && !client.unblock(Unblock::Timeout));
        assert_eq!((client.take_unblock(), client.take_unblock()), (Some(Unblock::Error), None));
    }

    #[test]
    fn silence_is_measured_from_the_last_word() {
        let clients = Clients::default();
        let address: SocketAddr = "127.0.0.1:9".parse().unwrap();
        let client = clients.enter(address, address, 3);
        let after = |ms| client.created + Duration::from_millis(ms);
        assert_eq!(client.idle(after(20)), Duration::from_millis(20));
        client.record_active(after(25));
        assert_eq!(client.idle(after(30)), Duration::from_millis(5));
    }
}
