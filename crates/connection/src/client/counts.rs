//! The numbers of clients that INFO shows, with those of proxies in place of the proxies' own connections.
//!
//! A proxy reports each user's clients to one server. It does so on several connections, so only the newest report
//! of each counts. A report goes with its connection, which bounds their memory.

use super::{Client, Clients};
use crate::stats::clock;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::AddAssign;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// A proxy repeats its report twice a second. An older one is left from a server that the proxy no longer follows.
const REPORT_LIFETIME: Duration = Duration::from_secs(3);

/// The numbers of clients by state, and of their keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientCounts {
    pub connected: u32,
    pub blocked: u32,
    pub subscribed: u32,
    pub tracking: u32,
    pub watching: u32,
    pub watched_keys: u32,
    /// See [`Tracking::sizes`](super::tracking::Tracking::sizes). Only reports have these.
    pub tracking_sizes: [u32; 3],
}

/// What a proxy says about the clients of one user.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ClientReport {
    /// Random, and the same in all reports of this proxy about this user.
    pub reporter: u64,
    pub counts: ClientCounts,
}

impl ClientCounts {
    pub fn of(client: &Client) -> ClientCounts {
        let watched_keys = client.meters.watched.load(Ordering::Relaxed) as u32;
        ClientCounts {
            connected: 1,
            blocked: client.is_shown_blocked().into(),
            subscribed: client.is_subscriber().into(),
            tracking: client.tracked.is_on().into(),
            watching: (watched_keys > 0).into(),
            watched_keys,
            tracking_sizes: [0; 3],
        }
    }
}

impl AddAssign for ClientCounts {
    fn add_assign(&mut self, other: ClientCounts) {
        self.connected = self.connected.saturating_add(other.connected);
        self.blocked = self.blocked.saturating_add(other.blocked);
        self.subscribed = self.subscribed.saturating_add(other.subscribed);
        self.tracking = self.tracking.saturating_add(other.tracking);
        self.watching = self.watching.saturating_add(other.watching);
        self.watched_keys = self.watched_keys.saturating_add(other.watched_keys);
        for (size, more) in self.tracking_sizes.iter_mut().zip(other.tracking_sizes) {
            *size = size.saturating_add(more);
        }
    }
}

impl Client {
    /// Keeps the report that a proxy has sent on this connection.
    pub fn record_report(&self, report: ClientReport) {
        *self.meters.report.lock() = Some((clock::now(), report));
    }
}

impl Clients {
    /// The clients of this port and of its proxies.
    pub fn counts(&self) -> ClientCounts {
        let mut counts = self.proxied_counts();
        for client in self.all().iter().filter(|client| !client.is_internal.is_on()) {
            counts += ClientCounts::of(client);
        }
        counts += ClientCounts { blocked: self.paused_for_proxies() as u32, ..ClientCounts::default() };
        counts
    }

    /// The clients that proxies have reported to this port.
    pub fn proxied_counts(&self) -> ClientCounts {
        let mut reports: Vec<(Instant, ClientReport)> =
            self.live.lock().values().filter_map(|client| *client.meters.report.lock()).collect();
        reports.retain(|(at, _)| clock::since(*at) < REPORT_LIFETIME);
        reports.sort_by_key(|(at, _)| *at);
        let newest: BTreeMap<u64, ClientCounts> =
            reports.into_iter().map(|(_, report)| (report.reporter, report.counts)).collect();
        let mut total = ClientCounts::default();
        for counts in newest.into_values() {
            total += counts;
        }
        total
    }
}
