//! Tells a service manager the state of the server. Without `NOTIFY_SOCKET` in the environment, nothing is sent.

use sd_notify::NotifyState;
use tracing::warn;

/// The ports listen, or a reload has ended.
pub(super) fn ready() {
    notify(&[NotifyState::Ready]);
}

/// A reload begins. systemd tells by the time which of its signals is meant.
pub(super) fn reloading() {
    notify(&Vec::from_iter([NotifyState::Reloading].into_iter().chain(NotifyState::monotonic_usec_now())));
}

/// The process is about to end.
pub(super) fn stopping() {
    notify(&[NotifyState::Stopping]);
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        warn!(%error, "cannot notify the service manager at NOTIFY_SOCKET");
    }
}
