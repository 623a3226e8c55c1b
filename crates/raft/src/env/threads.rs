//! The threads of a server, and the one on which each group lives.

use std::sync::Arc;

use tokio::runtime::Handle;

use crate::wal::GroupId;

/// The runtimes of a server. Without any, as in a simulation, everything runs on the current one.
#[derive(Clone, Debug, Default)]
pub struct Threads {
    /// Runs heartbeats and the connections that carry them, and nothing else.
    pub heartbeats: Option<Handle>,
    /// Runtimes with one thread each. A group and its connections live on one of them, so that no command is passed from thread to
    /// thread.
    pub groups: Arc<[Handle]>,
}

impl Threads {
    /// The runtime on which a group lives; `None` for the current one.
    pub fn of(&self, group: GroupId) -> Option<&Handle> {
        self.groups.get(self.place_of(group.0))
    }

    /// The place of a group's runtime in `groups`.
    pub(crate) fn place_of(&self, group: u64) -> usize {
        place(group, self.groups.len())
    }

    /// The runtime for the connection from this place of a peer, which may have another number of threads.
    pub(crate) fn beside(&self, place: u32) -> Option<&Handle> {
        self.groups.get(place as usize % self.groups.len().max(1))
    }
}

/// Spreads groups over `threads` by Fibonacci hashing (Knuth, The Art of Computer Programming, volume 3, 6.4). A remainder would not do:
/// often the groups that one server leads are every third one, and three threads would then have one busy thread.
fn place(group: u64, threads: usize) -> usize {
    const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;
    let hash = group.wrapping_mul(GOLDEN);
    ((u128::from(hash) * threads as u128) >> 64) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_groups_that_one_server_leads_are_spread() {
        for threads in 1..=8 {
            for servers in 1..=6 {
                let mut groups = vec![0; threads];
                for n in 0..threads as u64 {
                    groups[place(1 + n * servers, threads)] += 1;
                }
                assert!(
                    groups.iter().all(|groups| *groups <= 3),
                    "{servers} servers, {threads} threads: {groups:?}"
                );
            }
        }
    }
}
