//! Limits on connections: protects the many clients of a port from one that opens too many.
//!
//! Contract: no IO and no clock. A decision depends on the rules, the current connections and the given time. Every
//! connection that was [admitted](ConnectionLimits::admit) [leaves](ConnectionLimits::leave) once. Memory is bounded by the number of
//! connections, and by the addresses that connected within the last second or so.
//!
//! - `maxclients` counts all connections. The last few of them (`maxclients-reserve`) are for trusted addresses, so
//!   that an operator can still connect when a connection leak has taken the rest.
//! - `maxclients-per-address` and `accept-rate-per-address` count an IPv4 address, or an IPv6 network of 64 bits, as
//!   one client. They do not apply to trusted addresses, nor does `accept-rate`.
//! - `maxclients-per-name` counts connections with the same client name, from all addresses: an application that leaks
//!   connections has one name and often many addresses. Connections without a name are not counted.
//! - `maxclients-fair-reserve` is the last part of the port. There, a *client* (an address and a name) gets a connection only while it has
//!   fewer than a third of those that are free, so each leak leaves most of the rest. In its last quarter, the same holds for the address
//!   and for the name alone, against leaks that have many of either.

use kvorum_config::{Networks, Quota, Settings};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The reserve is at most `maxclients` divided by this.
const LARGEST_RESERVE: u64 = 100;
/// A smaller fair reserve would help no client.
const SMALLEST_FAIR_RESERVE: u64 = 4;
/// Up to this many addresses are remembered before unused ones are removed.
const REMEMBERED_ADDRESSES: usize = 1024;

/// Limits on connections, in addition to `maxclients`.
#[derive(Clone, PartialEq, Debug)]
pub struct Rules {
    /// Connections from one address.
    pub(crate) per_address: Quota,
    /// Connections with one client name.
    pub(crate) per_name: Quota,
    /// The part of `maxclients` that is kept for clients with few connections.
    pub(crate) fair_reserve: Quota,
    /// Whether connections without a name from trusted addresses may use all of that part.
    pub(crate) spares_trusted: bool,
    /// The part of `maxclients` that is reserved for trusted addresses.
    pub(crate) reserve: u64,
    /// Addresses of operators.
    pub(crate) trusted: Networks,
    /// New connections per second; 0 for no limit.
    pub(crate) accept_rate: u64,
    /// New connections from one address per second; 0 for no limit.
    pub accept_rate_per_address: u64,
}

impl Rules {
    /// The rules that the current settings give.
    pub fn of(settings: &Settings) -> Rules {
        Rules {
            per_address: settings.maxclients_per_address.get(),
            per_name: settings.maxclients_per_name.get(),
            fair_reserve: settings.maxclients_fair_reserve.get(),
            spares_trusted: true,
            reserve: settings.maxclients_reserve.get(),
            trusted: settings.trusted_addresses.get(),
            accept_rate: settings.accept_rate.get(),
            accept_rate_per_address: settings.accept_rate_per_address.get(),
        }
    }

    /// The rules for the clients of a proxy, which are not trusted even if its address is.
    pub(crate) fn untrusted(settings: &Settings) -> Rules {
        Rules { trusted: Networks::default(), ..Rules::of(settings) }
    }

    /// How many of `most` connections this address may not use, because they are reserved.
    pub(crate) fn reserved(&self, address: IpAddr, most: u64) -> u64 {
        if self.trusted.contain(address) { 0 } else { self.reserve.min(most / LARGEST_RESERVE) }
    }
}

impl Default for Rules {
    fn default() -> Rules {
        Rules {
            per_address: Quota::None,
            per_name: Quota::Percent(90),
            fair_reserve: Quota::Percent(10),
            spares_trusted: true,
            reserve: 16,
            trusted: Networks::loopback(),
            accept_rate: 0,
            accept_rate_per_address: 0,
        }
    }
}

/// How many connections a port can have.
#[derive(Clone, Copy, Debug)]
pub struct Capacity {
    pub maxclients: u64,
    /// Files that the clients of all ports may still open, the one of this connection included.
    pub(crate) free_files: u64,
}

/// The fair reserve, as a connection finds it.
#[derive(Clone, Copy, Debug)]
struct FairReserve {
    size: u64,
    /// Connections that the port can still take.
    free: u64,
}

impl FairReserve {
    /// `others` is the number of the port's other connections.
    fn new(rules: &Rules, capacity: Capacity, others: u64) -> FairReserve {
        let most = capacity.maxclients.min(others.saturating_add(capacity.free_files));
        let size =
            if rules.fair_reserve == Quota::None { 0 } else { rules.fair_reserve.of(most).min(most / 2) };
        FairReserve {
            size: if size < SMALLEST_FAIR_RESERVE { 0 } else { size },
            free: most.saturating_sub(others),
        }
    }

    fn is_in_use(self) -> bool {
        self.size > 0 && self.free <= self.size
    }

    fn is_nearly_used(self) -> bool {
        self.size > 0 && 4 * self.free <= self.size
    }

    fn are_many(self, connections: u64) -> bool {
        connections > 0 && 3 * connections >= self.free
    }

    /// Whether the reserve is closed to a client with `own` connections, whose address or name has `wider` ones.
    fn refuses(self, own: u64, wider: u64) -> bool {
        self.is_in_use() && self.are_many(own) || self.is_nearly_used() && self.are_many(wider)
    }
}

/// Why a client is refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// `maxclients` is reached.
    Full,
    /// There are too many connections from the client's address.
    Address,
    /// There are too many connections with the client's name.
    Name,
    /// Too many clients connected within a second.
    Rate,
    /// Too many clients connected from the same address within a second.
    AddressRate,
    /// The clients of all ports have all files that they may have.
    Files,
    /// The rest of the port is kept for clients with fewer connections.
    Fair,
    /// The data leaves no memory for another connection.
    Memory,
}

impl Refusal {
    pub const ALL: [Refusal; 8] = [
        Refusal::Full,
        Refusal::Address,
        Refusal::Name,
        Refusal::Rate,
        Refusal::AddressRate,
        Refusal::Files,
        Refusal::Fair,
        Refusal::Memory,
    ];

    /// The error that the client gets.
    pub fn text(self) -> &'static str {
        match self {
            Refusal::Full => "ERR max number of clients reached",
            Refusal::Files => "ERR max number of clients reached (the limit of open files)",
            Refusal::Memory => "ERR max number of clients reached (the server's memory)",
            Refusal::Fair => {
                "ERR max number of clients reached (the rest is reserved for other clients: \
                 maxclients-fair-reserve)"
            }
            Refusal::Address => "ERR max number of clients of this address reached (maxclients-per-address)",
            Refusal::Name => "ERR max number of clients of this name reached (maxclients-per-name)",
            Refusal::Rate => "ERR too many new connections, try again in a second (accept-rate)",
            Refusal::AddressRate => {
                "ERR too many new connections from this address, try again in a second \
                 (accept-rate-per-address)"
            }
        }
    }

    /// The label of this reason in statistics.
    pub fn word(self) -> &'static str {
        match self {
            Refusal::Full => "maxclients",
            Refusal::Address => "address",
            Refusal::Name => "name",
            Refusal::Rate => "rate",
            Refusal::AddressRate => "address_rate",
            Refusal::Files => "files",
            Refusal::Fair => "fair_reserve",
            Refusal::Memory => "memory",
        }
    }
}

/// Counts the connections of a port by everything that limits them.
#[derive(Debug, Default)]
pub struct ConnectionLimits {
    state: Mutex<State>,
    refused: [AtomicU64; Refusal::ALL.len()],
}

#[derive(Debug, Default)]
pub(crate) struct State {
    connections: u64,
    addresses: HashMap<IpAddr, Address>,
    /// Old addresses are removed when there are this many.
    remember: usize,
    names: Names,
    rate: Bucket,
}

#[derive(Debug, Default)]
struct Address {
    connections: u64,
    /// The empty name stands for none.
    names: Names,
    rate: Bucket,
}

/// Numbers of connections by name.
#[derive(Debug, Default)]
struct Names(HashMap<Vec<u8>, u64>);

impl Names {
    fn count(&self, name: &[u8]) -> u64 {
        self.0.get(name).copied().unwrap_or(0)
    }

    fn add(&mut self, name: &[u8]) {
        *self.0.entry(name.to_vec()).or_default() += 1;
    }

    fn remove(&mut self, name: &[u8]) {
        if let Some(count) = self.0.get_mut(name) {
            *count -= 1;
            if *count == 0 {
                self.0.remove(name);
            }
        }
    }
}

/// A token bucket. It starts full, each connection takes a token, and `rate` tokens come back per second.
#[derive(Clone, Copy, Debug, Default)]
struct Bucket {
    /// Missing tokens, in millionths, as of `at`.
    missing: u64,
    at: Option<Instant>,
}

const TOKEN: u64 = 1_000_000;

impl Bucket {
    fn refill(&mut self, rate: u64, now: Instant) {
        let micros = self
            .at
            .map_or(0, |at| u64::try_from(now.saturating_duration_since(at).as_micros()).unwrap_or(u64::MAX));
        self.missing = self.missing.saturating_sub(micros.saturating_mul(rate));
        self.at = Some(now);
    }

    /// Whether there is a token at `now`. A rate of 0 means no limit.
    fn has(&mut self, rate: u64, now: Instant) -> bool {
        if rate == 0 {
            return true;
        }
        self.refill(rate, now);
        self.missing.saturating_add(TOKEN) <= rate.saturating_mul(TOKEN)
    }

    fn take(&mut self, rate: u64) {
        if rate > 0 {
            self.missing += TOKEN;
        }
    }

    /// Whether enough time has passed for the bucket to be full again.
    fn is_full(&self, now: Instant) -> bool {
        self.at.is_none_or(|at| now.saturating_duration_since(at) > Duration::from_secs(1))
    }
}

/// The address under which a connection counts: an IPv4 address, or an IPv6 network of 64 bits.
fn client_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6) => {
            let network = u128::from(v6) & !u128::from(u64::MAX);
            // Loopback and similar addresses have no network part.
            if network == 0 { v6.into() } else { Ipv6Addr::from(network).into() }
        }
        v4 => v4,
    }
}

impl ConnectionLimits {
    /// Admits a connection, or says why not. An admitted connection counts until [`ConnectionLimits::leave`].
    pub fn admit(
        &self,
        rules: &Rules,
        capacity: Capacity,
        address: IpAddr,
        now: Instant,
    ) -> Result<(), Refusal> {
        let admitted = self.state.lock().admit(rules, capacity, address, now);
        admitted.inspect_err(|refusal| self.count(*refusal))
    }

    /// An admitted connection has ended; `name` is its last name.
    pub fn leave(&self, address: IpAddr, name: &[u8]) {
        let mut state = self.state.lock();
        state.connections = state.connections.saturating_sub(1);
        if let Some(entry) = state.addresses.get_mut(&client_of(address)) {
            entry.connections = entry.connections.saturating_sub(1);
            entry.names.remove(name);
            if entry.connections == 0 && entry.rate.at.is_none() {
                state.addresses.remove(&client_of(address));
            }
        }
        state.names.remove(name);
    }

    /// Changes the name of a connection, unless there are too many with the new one. An empty name means none.
    pub(crate) fn rename(
        &self,
        rules: &Rules,
        capacity: Capacity,
        address: IpAddr,
        (old, new): (&[u8], &[u8]),
    ) -> Result<(), Refusal> {
        if old == new {
            return Ok(());
        }
        let State { connections, addresses, names, .. } = &mut *self.state.lock();
        let own = addresses.entry(client_of(address)).or_default();
        if !new.is_empty() {
            let reserve = FairReserve::new(rules, capacity, connections.saturating_sub(1));
            let (quota, named) = (rules.per_name.of(capacity.maxclients), names.count(new));
            let is_unfair = reserve.refuses(own.names.count(new), named);
            // A quota that ends within the reserve must not shut out another machine whose program has the same name as a leak.
            let gives_way = reserve.is_in_use()
                && quota >= capacity.maxclients.saturating_sub(reserve.size)
                && !is_unfair;
            let refusal = (named >= quota && !gives_way).then_some(Refusal::Name);
            if let Some(refusal) = refusal.or(is_unfair.then_some(Refusal::Fair)) {
                self.count(refusal);
                return Err(refusal);
            }
            names.add(new);
        }
        names.remove(old);
        own.names.add(new);
        own.names.remove(old);
        Ok(())
    }

    /// How many connections were refused so far, by reason.
    pub fn refused(&self) -> impl Iterator<Item = (Refusal, u64)> {
        Refusal::ALL.into_iter().zip(self.refused.iter().map(|count| count.load(Ordering::Relaxed)))
    }

    /// Resets the counts of refused connections.
    pub fn reset_counts(&self) {
        self.refused.iter().for_each(|count| count.store(0, Ordering::Relaxed));
    }

    /// Counts a refused connection.
    pub fn count(&self, refusal: Refusal) {
        self.refused[refusal as usize].fetch_add(1, Ordering::Relaxed);
    }
}

impl State {
    fn admit(
        &mut self,
        rules: &Rules,
        capacity: Capacity,
        address: IpAddr,
        now: Instant,
    ) -> Result<(), Refusal> {
        let (trusted, maxclients) = (rules.trusted.contain(address), capacity.maxclients);
        if self.connections >= maxclients.saturating_sub(rules.reserved(address, maxclients)) {
            return Err(Refusal::Full);
        }
        let (rate, own_rate) = match trusted {
            true => (0, 0),
            false => (rules.accept_rate, rules.accept_rate_per_address),
        };
        self.forget_old_addresses(now);
        let own = self.addresses.entry(client_of(address)).or_default();
        let refusal = if !trusted && own.connections >= rules.per_address.of(maxclients) {
            Some(Refusal::Address)
        } else if !(trusted && rules.spares_trusted)
            && FairReserve::new(rules, capacity, self.connections)
                .refuses(own.names.count(b""), own.connections)
        {
            Some(Refusal::Fair)
        } else if !own.rate.has(own_rate, now) {
            Some(Refusal::AddressRate)
        } else if !self.rate.has(rate, now) {
            Some(Refusal::Rate)
        } else {
            None
        };
        if let Some(refusal) = refusal {
            return Err(refusal);
        }
        own.rate.take(own_rate);
        own.connections += 1;
        own.names.add(b"");
        self.rate.take(rate);
        self.connections += 1;
        Ok(())
    }

    /// Removes addresses without connections and without a recent one. It runs only when their number has doubled, so
    /// that it costs little even if every connection brings a new address.
    fn forget_old_addresses(&mut self, now: Instant) {
        if self.addresses.len() < self.remember.max(REMEMBERED_ADDRESSES) {
            return;
        }
        self.addresses.retain(|_, address| address.connections > 0 || !address.rate.is_full(now));
        self.remember = 2 * self.addresses.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAXCLIENTS: Capacity = Capacity { maxclients: 1_000, free_files: u64::MAX };

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn rules() -> Rules {
        Rules { per_name: Quota::None, fair_reserve: Quota::None, ..Rules::default() }
    }

    /// How many of `tries` connections from an address are admitted, and the result of the last one.
    fn come(
        limits: &ConnectionLimits,
        rules: &Rules,
        from: &str,
        tries: usize,
        now: Instant,
    ) -> (usize, Result<(), Refusal>) {
        let results: Vec<_> =
            (0..tries).map(|_| limits.admit(rules, MAXCLIENTS, address(from), now)).collect();
        (results.iter().filter(|result| result.is_ok()).count(), results[tries - 1])
    }

    #[test]
    fn the_last_connections_are_for_operators() {
        let (limits, rules, now) = (ConnectionLimits::default(), rules(), Instant::now());
        assert_eq!(come(&limits, &rules, "10.0.0.1", 2_000, now), (990, Err(Refusal::Full)));
        assert_eq!(come(&limits, &rules, "127.0.0.2", 1, now), (0, Err(Refusal::Full)));
        assert_eq!(come(&limits, &rules, "127.0.0.1", 9, now), (9, Ok(())));
        assert_eq!(come(&limits, &rules, "::ffff:127.0.0.1", 9, now), (1, Err(Refusal::Full)));
        limits.leave(address("10.0.0.1"), b"");
        assert_eq!(come(&limits, &rules, "10.0.0.1", 1, now), (0, Err(Refusal::Full)));
        assert_eq!(come(&limits, &rules, "::1", 2, now), (1, Err(Refusal::Full)));
        // With few connections there is no reserve, and `maxclients` is the exact limit.
        let few = ConnectionLimits::default();
        let admitted = (0..20)
            .filter(|_| {
                few.admit(
                    &Rules::default(),
                    Capacity { maxclients: 10, ..MAXCLIENTS },
                    address("10.0.0.1"),
                    now,
                )
                .is_ok()
            })
            .count();
        assert_eq!(admitted, 10);
    }

    /// Connects as a library does that names its connections. Returns how many of `tries` stay.
    fn named(limits: &ConnectionLimits, capacity: Capacity, from: &str, name: &str, tries: usize) -> usize {
        let (rules, from) = (Rules::default(), address(from));
        let stays = |_: &usize| {
            let free_files = capacity.free_files - limits.state.lock().connections;
            let capacity = Capacity { free_files, ..capacity };
            limits.admit(&rules, capacity, from, Instant::now()).is_ok()
                && limits
                    .rename(&rules, capacity, from, (b"", name.as_bytes()))
                    .inspect_err(|_| limits.leave(from, b""))
                    .is_ok()
        };
        (0..tries).filter(stays).count()
    }

    #[test]
    fn leaks_leave_the_fair_reserve_to_others() {
        for capacity in [MAXCLIENTS, Capacity { maxclients: 10_000, free_files: 1_000 }] {
            let limits = ConnectionLimits::default();
            let leaks = [("10.0.0.1", "a"), ("10.0.0.1", "b"), ("10.0.0.2", "")];
            assert_eq!(leaks.map(|(from, name)| named(&limits, capacity, from, name, 2_000)), [900, 25, 19]);
            for (from, name) in [("10.0.0.1", "web"), ("10.0.0.3", "a"), ("10.0.0.4", "")] {
                assert_eq!(named(&limits, capacity, from, name, 8), 8, "{from} {name}");
            }
        }
    }

    #[test]
    fn a_leak_with_many_names_or_addresses_leaves_the_last_quarter() {
        let (names, addresses) = (ConnectionLimits::default(), ConnectionLimits::default());
        let by_name: usize =
            (0..2_000).map(|n| named(&names, MAXCLIENTS, "10.0.0.1", &n.to_string(), 1)).sum();
        let from = |n: u32| IpAddr::from((10 << 24 | n).to_be_bytes()).to_string();
        let by_address: usize = (0..2_000).map(|n| named(&addresses, MAXCLIENTS, &from(n), "a", 1)).sum();
        assert_eq!((by_name, by_address), (975, 975));
        assert_eq!([names, addresses].map(|limits| named(&limits, MAXCLIENTS, "11.0.0.1", "web", 4)), [4, 4]);
    }

    #[test]
    fn an_address_has_its_quota() {
        let (limits, now) = (ConnectionLimits::default(), Instant::now());
        let rules = Rules { per_address: Quota::Percent(2), ..rules() };
        assert_eq!(come(&limits, &rules, "10.0.0.1", 30, now), (20, Err(Refusal::Address)));
        assert_eq!(come(&limits, &rules, "10.0.0.2", 20, now), (20, Ok(())));
        limits.leave(address("10.0.0.1"), b"");
        assert_eq!(come(&limits, &rules, "10.0.0.1", 2, now), (1, Err(Refusal::Address)));
        // A host with IPv6 has a whole network of addresses.
        assert_eq!(come(&limits, &rules, "2001:db8::1", 20, now), (20, Ok(())));
        assert_eq!(come(&limits, &rules, "2001:db8::2", 1, now), (0, Err(Refusal::Address)));
        assert_eq!(come(&limits, &rules, "2001:db8:0:1::1", 1, now), (1, Ok(())));
        assert_eq!(come(&limits, &rules, "127.0.0.1", 100, now), (100, Ok(())), "trusted");
        let refused: Vec<_> = limits.refused().filter(|(_, count)| *count > 0).collect();
        assert_eq!(refused, [(Refusal::Address, 12)]);
        limits.reset_counts();
        assert!(limits.refused().all(|(_, count)| count == 0));
    }

    #[test]
    fn a_name_has_its_quota_wherever_it_comes_from() {
        let limits = ConnectionLimits::default();
        let rules = Rules { per_name: Quota::Count(2), ..rules() };
        let rename =
            |old: &[u8], new: &[u8]| limits.rename(&rules, MAXCLIENTS, address("10.0.0.1"), (old, new));
        assert_eq!((rename(b"", b"web"), rename(b"", b"web")), (Ok(()), Ok(())));
        assert_eq!(rename(b"", b"web"), Err(Refusal::Name));
        assert_eq!(rename(b"", b"batch"), Ok(()));
        assert_eq!(rename(b"web", b"web"), Ok(()), "who has the name keeps it");
        assert_eq!(rename(b"batch", b"web"), Err(Refusal::Name));
        assert_eq!(rename(b"web", b"other"), Ok(()));
        assert_eq!(rename(b"batch", b"web"), Ok(()));
        assert_eq!(rename(b"web", b""), Ok(()));
        limits.leave(address("10.0.0.1"), b"web");
        assert_eq!((rename(b"", b"web"), rename(b"", b"web")), (Ok(()), Ok(())));
        assert!((0..10).all(|_| rename(b"", b"") == Ok(())), "no name is nobody's");
        limits.leave(address("10.0.0.1"), b"web");
        limits.leave(address("10.0.0.1"), b"web");
        limits.leave(address("10.0.0.1"), b"other");
        assert!(limits.state.lock().names.0.is_empty());
    }

    #[test]
    fn new_connections_have_a_rate() {
        let (limits, start) = (ConnectionLimits::default(), Instant::now());
        let rules = Rules { accept_rate: 100, accept_rate_per_address: 10, ..rules() };
        assert_eq!(come(&limits, &rules, "10.0.0.1", 50, start), (10, Err(Refusal::AddressRate)));
        for n in 2..=10 {
            assert_eq!(come(&limits, &rules, &format!("10.0.0.{n}"), 10, start), (10, Ok(())));
        }
        assert_eq!(come(&limits, &rules, "10.0.0.11", 1, start), (0, Err(Refusal::Rate)));
        assert_eq!(come(&limits, &rules, "127.0.0.1", 50, start), (50, Ok(())), "trusted");
        // Tokens come back one by one.
        let later = start + Duration::from_millis(250);
        assert_eq!(come(&limits, &rules, "10.0.0.1", 50, later), (2, Err(Refusal::AddressRate)));
        assert_eq!(come(&limits, &rules, "10.0.0.11", 10, later), (10, Ok(())));
        // The bucket never holds more than the tokens of one second.
        let much_later = start + Duration::from_secs(3_600);
        assert_eq!(come(&limits, &rules, "10.0.0.1", 50, much_later), (10, Err(Refusal::AddressRate)));
    }

    #[test]
    fn addresses_that_went_are_forgotten() {
        let (limits, start) = (ConnectionLimits::default(), Instant::now());
        let rules = Rules { accept_rate_per_address: 1, ..rules() };
        for n in 0..100_000u32 {
            let address = IpAddr::from(n.to_be_bytes());
            let now = start + Duration::from_millis(n.into());
            limits.admit(&rules, MAXCLIENTS, address, now).unwrap();
            limits.leave(address, b"");
        }
        let left = limits.state.lock().addresses.len();
        assert!(left <= 4 * REMEMBERED_ADDRESSES, "{left}");
        // Without a rate, an address is forgotten with its last connection.
        let limits = ConnectionLimits::default();
        limits.admit(&Rules::default(), MAXCLIENTS, address("10.0.0.1"), start).unwrap();
        limits.leave(address("10.0.0.1"), b"");
        assert!(limits.state.lock().addresses.is_empty());
    }
}
