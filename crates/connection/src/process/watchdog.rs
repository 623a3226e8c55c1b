//! Tells the [`StallGuard`] that the process runs, and when its server is cut off from the cluster.
//!
//! A proxy never lets go of its clients because of an outage. It answers each request within the hold time, so
//! nothing old accumulates.

use crate::client::Flag;
use crate::port::ServerContext;
use kvorum_cluster::View;
use kvorum_config::Settings;
use kvorum_endpoint::{StallCause, StallGuard};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use tokio::sync::watch;
use tracing::info;

/// How often the watchdog looks.
pub const WATCH_INTERVAL: Duration = Duration::from_millis(100);
/// A server keeps its clients through a partition of this length, however short the hold time is.
const LEAST_PARTITION: Duration = Duration::from_secs(5);

/// The watchdog of a process.
pub struct Watchdog {
    settings: Arc<Settings>,
    stalls: Arc<StallGuard>,
    /// `None` in a proxy.
    server: Option<PartitionWatch>,
}

/// What only the watchdog of a server needs.
struct PartitionWatch {
    views: watch::Receiver<Option<Arc<View>>>,
    /// On while the endpoint has to refuse its clients.
    is_cut_off: Arc<Flag>,
    /// When the partition began, by the guard's clock.
    since: Option<Duration>,
}

/// The thread of a watchdog ends when this is dropped.
pub struct WatchdogThread {
    _stop: mpsc::Sender<()>,
}

impl Watchdog {
    pub fn of_server(views: watch::Receiver<Option<Arc<View>>>, server: &ServerContext) -> Watchdog {
        let watch = PartitionWatch { views, is_cut_off: Arc::clone(&server.is_cut_off), since: None };
        Watchdog { server: Some(watch), ..Watchdog::of_proxy(server) }
    }

    pub fn of_proxy(proxy: &ServerContext) -> Watchdog {
        Watchdog { settings: Arc::clone(&proxy.settings), stalls: Arc::clone(&proxy.stalls), server: None }
    }

    /// Runs on a thread of its own, because a long command can occupy any other one.
    pub fn spawn(mut self) -> WatchdogThread {
        let (stop, stopped) = mpsc::channel();
        self.look();
        let run = move || {
            while stopped.recv_timeout(WATCH_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                self.look();
            }
            self.stalls.beat(None);
        };
        std::thread::Builder::new()
            .name("watchdog".to_owned())
            .spawn(run)
            .expect("a starting process has threads");
        WatchdogThread { _stop: stop }
    }

    /// Must be called every [`WATCH_INTERVAL`].
    pub fn look(&mut self) {
        let limit = self.settings.stall_limit();
        let Some(server) = &mut self.server else { return self.stalls.beat(limit) };
        // Nobody can write while the only server of a cluster is absent, so it keeps its clients, as Redis does.
        let view =
            server.views.borrow().clone().filter(|view| view.topology.servers.len() > 1 && limit.is_some());
        self.stalls.beat(limit.filter(|_| view.is_some()));
        let is_partitioned = view.is_some_and(|view| !view.hears_majority() && !view.reaches_leader());
        if is_partitioned {
            server.await_repair(&self.stalls, self.settings.failover_hold().max(LEAST_PARTITION));
        } else {
            server.end_partition();
        }
    }
}

impl PartitionWatch {
    /// Disconnects the clients once, when the waiting commands have had their errors.
    fn await_repair(&mut self, stalls: &StallGuard, hold: Duration) {
        let now = stalls.now();
        let lasted = now.saturating_sub(*self.since.get_or_insert(now));
        if lasted >= hold && !self.is_cut_off.is_on() {
            self.is_cut_off.set(true);
            stalls.raise(StallCause::Partition, lasted);
        }
    }

    fn end_partition(&mut self) {
        self.since = None;
        if self.is_cut_off.is_on() {
            self.is_cut_off.set(false);
            info!("the endpoint accepts clients again");
        }
    }
}
