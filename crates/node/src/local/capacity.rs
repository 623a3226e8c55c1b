//! Tracks which servers have room for more data, on their disks and in their memory. Servers announce it to each other.
//!
//! A leader lets data grow only when a majority of its shard's voters have room. A leader whose disk is full transfers
//! its leadership to a replica with room (`leadership/full_disk.rs`).

use crate::local::LocalServer;
use crate::local::config::DOWN_AFTER;
use kvorum_cluster::ServerId;
use kvorum_raft::Status;
use kvorum_raft::wal::Wal;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The last announcement of each server about its disk, including this server.
#[derive(Default)]
pub(crate) struct Capacity {
    told: Mutex<BTreeMap<ServerId, Told>>,
    /// Whether at least one disk is full.
    any_full: AtomicBool,
    /// Whether at least one server has hardly any memory left.
    any_short: AtomicBool,
}

/// The announcement of a server about itself.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Room {
    /// Its disk is full.
    pub(crate) disk_full: bool,
    /// Hardly any memory is left for it. If the data grow, the kernel will end it.
    pub(crate) memory_short: bool,
}

#[derive(Clone, Copy)]
struct Told {
    at: Duration,
    room: Room,
}

impl Capacity {
    /// Records what a server announced.
    pub(crate) fn learn(&self, server: ServerId, room: Room, now: Duration) {
        let mut told = self.told.lock();
        told.insert(server, Told { at: now, room });
        self.any_full.store(told.values().any(|told| told.room.disk_full), Ordering::Relaxed);
        self.any_short.store(told.values().any(|told| told.room.memory_short), Ordering::Relaxed);
    }

    /// Whether the servers of half of a group's voters have hardly any memory left.
    pub(crate) fn is_memory_short(&self, status: impl FnOnce() -> Arc<Status>) -> bool {
        if !self.any_short.load(Ordering::Relaxed) {
            return false;
        }
        let (told, status) = (self.told.lock(), status());
        let voters = status.voters.iter().filter_map(|voter| status.members.get(voter));
        let short = voters
            .filter(|member| told.get(&ServerId(member.server)).is_some_and(|told| told.room.memory_short));
        2 * short.count() >= status.voters.len()
    }

    /// Whether a server announced that its disk is full.
    pub(crate) fn is_full(&self, server: ServerId) -> bool {
        self.any_full.load(Ordering::Relaxed)
            && self.told.lock().get(&server).is_some_and(|told| told.room.disk_full)
    }

    /// Whether a majority of a group's voters have room for more data. While no disk is full, the answer is yes, even
    /// if servers are silent: detecting lost servers is not the task of this check.
    pub(crate) fn may_grow(&self, status: &Status, now: Duration) -> bool {
        if !self.any_full.load(Ordering::Relaxed) {
            return true;
        }
        let told = self.told.lock();
        let voters = status.voters.iter().filter_map(|voter| status.members.get(voter));
        let told: Vec<_> = voters.map(|member| told.get(&ServerId(member.server)).copied()).collect();
        let is_full = |told: &Option<Told>| told.is_some_and(|told| told.room.disk_full);
        let has_room = |told: &Option<Told>| {
            told.is_some_and(|told| !told.room.disk_full && now.saturating_sub(told.at) < DOWN_AFTER)
        };
        !told.iter().any(is_full) || 2 * told.iter().filter(|told| has_room(told)).count() > told.len()
    }
}

/// The room on this server's own disk and in its memory, together with the [`Capacity`] of the others.
pub(crate) struct Resources {
    local: Arc<LocalServer>,
    wal: Wal,
    capacity: Arc<Capacity>,
    memory_short: AtomicBool,
}

impl Resources {
    pub(crate) fn new(local: Arc<LocalServer>, wal: Wal, capacity: Arc<Capacity>) -> Resources {
        Resources { local, wal, capacity, memory_short: AtomicBool::default() }
    }

    /// Whether this server's disk is full, so that its data must not grow.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.wal.is_disk_full()
    }

    /// Tells the node whether hardly any memory is left for this process.
    pub(crate) fn set_memory_short(&self, is_short: bool) {
        if self.memory_short.swap(is_short, Ordering::Relaxed) != is_short
            && let Some(me) = self.local.identity().server_id
        {
            self.capacity.learn(me, self.room(), self.local.now());
        }
    }

    /// Whether hardly any memory is left for this process, as it was told last.
    pub(crate) fn is_memory_short(&self) -> bool {
        self.memory_short.load(Ordering::Relaxed)
    }

    /// The announcement of this server.
    pub(crate) fn room(&self) -> Room {
        Room { disk_full: self.is_disk_full(), memory_short: self.is_memory_short() }
    }

    /// Whether the disk of a server, this one or another, is full as far as this server knows.
    pub(crate) fn has_full_disk(&self, server: ServerId) -> bool {
        if self.local.identity().server_id == Some(server) {
            self.is_disk_full()
        } else {
            self.capacity.is_full(server)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_raft::Member;

    fn group(servers: &[u64]) -> Status {
        let members = servers.iter().map(|&server| (server, Member { server, addr: String::new() }));
        Status {
            members: Arc::new(members.collect()),
            voters: Arc::new(servers.iter().copied().collect()),
            ..Status::default()
        }
    }

    fn disk(disk_full: bool) -> Room {
        Room { disk_full, memory_short: false }
    }

    #[test]
    fn data_do_not_grow_when_half_of_the_voters_are_short_of_memory() {
        let (capacity, group) = (Capacity::default(), Arc::new(group(&[1, 2, 3])));
        let is_full = || capacity.is_memory_short(|| Arc::clone(&group));
        assert!(!is_full());
        for (server, full) in [(1, false), (3, true)] {
            capacity.learn(ServerId(server), Room { disk_full: false, memory_short: true }, Duration::ZERO);
            assert_eq!(is_full(), full, "server {server} has hardly any left, too");
        }
        capacity.learn(ServerId(1), Room::default(), Duration::ZERO);
        assert!(!is_full());
    }

    #[test]
    fn data_grows_where_a_majority_has_room() {
        let (capacity, group) = (Capacity::default(), group(&[1, 2, 3]));
        let now = Duration::from_secs(100);
        assert!(capacity.may_grow(&group, now), "nothing is known yet");
        for server in 1..=3 {
            capacity.learn(ServerId(server), disk(server == 2), now);
        }
        assert!(capacity.may_grow(&group, now), "one of three is full");
        capacity.learn(ServerId(1), disk(false), now + DOWN_AFTER);
        assert!(!capacity.may_grow(&group, now + DOWN_AFTER), "another is not heard any more");
        capacity.learn(ServerId(3), disk(true), now);
        assert!(!capacity.may_grow(&group, now), "two are full");
        assert!(capacity.is_full(ServerId(2)) && !capacity.is_full(ServerId(1)));
        capacity.learn(ServerId(2), disk(false), now);
        capacity.learn(ServerId(3), disk(false), now);
        assert!(
            capacity.may_grow(&group, now + DOWN_AFTER),
            "no disk is full: who is there is for others to say"
        );
    }
}
