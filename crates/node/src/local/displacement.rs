//! Stops a cluster that started empty by itself, when an older cluster turns out to have a member at its address.
//! Its first start was then a lost disk, and its clients would work with the wrong data.
//!
//! Contract: a displaced server answers no data command until it restarts, because the older cluster's silence may be
//! a network partition. Backups still work.

use std::sync::OnceLock;

/// Whether this server's cluster has given way to another one.
#[derive(Default)]
pub(crate) struct Displacement {
    reason: OnceLock<String>,
}

impl Displacement {
    /// The cluster `other` expects a member at the address of this server, which belongs to `own`.
    pub(crate) fn record_claim(&self, own: &str, other: &str) {
        if kvorum_cluster::gives_way(own, other) {
            self.reason.get_or_init(|| {
                format!(
                    "this cluster started empty at the address of a member of the older cluster {other}; empty this \
                     server's data directory to rejoin that one, or stop that one and restart this server"
                )
            });
        }
    }

    #[inline]
    pub(crate) fn reason(&self) -> Option<&str> {
        self.reason.get().map(String::as_str)
    }
}
