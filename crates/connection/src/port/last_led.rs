//! Notes when the replica behind a port last led. Clients of a standalone cluster cannot be redirected, so a client
//! that connected to the leader is served differently from one that connected to a follower.

use crate::stats::clock;
use kvorum_cluster::{ReplicaId, View};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// When a replica last led, as noted by the connections. Each connection notes what its own view says before it acts on
/// that view. If a separate task did this, it could be too late for a client that connects at that very moment.
#[derive(Debug, Default)]
pub(crate) struct LastLed {
    /// The last term in which the replica led; 0 for none.
    term: AtomicU64,
    ended: Mutex<Ended>,
}

#[derive(Debug, Default)]
struct Ended {
    /// The last term whose end was noted.
    term: u64,
    at: Option<Instant>,
}

/// The replica's state in a view.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Noted {
    /// It leads.
    Leads,
    /// It no longer leads, and this was not noted before.
    Deposed,
    /// It does not lead.
    Follows,
}

impl LastLed {
    /// Notes a view, which may be older than one that was noted before.
    pub(crate) fn note(&self, view: &View, replica: ReplicaId) -> Noted {
        let Some((shard, _)) = view.topology.replica(replica) else { return Noted::Follows };
        let term = view.leaders.term(shard.id);
        if view.leads(replica) {
            // Every turn of every connection calls this, but the term is rarely new.
            if self.term.load(Ordering::Relaxed) < term {
                self.term.fetch_max(term, Ordering::AcqRel);
            }
            return Noted::Leads;
        }
        let led = self.term.load(Ordering::Acquire);
        let mut ended = self.ended.lock();
        if led > ended.term && term >= led {
            *ended = Ended { term: led, at: Some(clock::now()) };
            return Noted::Deposed;
        }
        Noted::Follows
    }

    /// When the replica last ceased to lead; `None` if it never did.
    pub(crate) fn ended(&self) -> Option<Instant> {
        self.ended.lock().at
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::port::backend::Backend;
    use crate::testing::Scripted;
    use kvorum_cluster::Mode;

    #[test]
    fn the_end_of_each_leadership_is_recorded_once_by_the_first_caller() {
        let replica = Scripted::leading(Mode::Standalone);
        let (first, me) = (replica.view(), replica.id());
        let last_led = LastLed::default();
        replica.depose(0, 2);
        let vacant = replica.view();
        assert_eq!(last_led.note(&vacant, me), Noted::Follows, "it never led");
        assert_eq!(last_led.ended(), None);
        assert_eq!(last_led.note(&first, me), Noted::Leads);
        assert_eq!(last_led.note(&vacant, me), Noted::Deposed);
        let ended = last_led.ended().unwrap();
        // A connection with an older view.
        assert_eq!(last_led.note(&first, me), Noted::Leads);
        replica.elect(0, 2, 2);
        assert_eq!(last_led.note(&replica.view(), me), Noted::Follows);
        assert_eq!(last_led.ended(), Some(ended));

        replica.elect(0, 3, 1);
        assert_eq!(last_led.note(&replica.view(), me), Noted::Leads);
        assert_eq!(
            last_led.note(&vacant, me),
            Noted::Follows,
            "a view from before says nothing about this leadership"
        );
        assert_eq!(last_led.ended(), Some(ended));
        replica.elect(0, 4, 2);
        assert_eq!(last_led.note(&replica.view(), me), Noted::Deposed);
        assert!(last_led.ended().unwrap() >= ended);
    }
}
