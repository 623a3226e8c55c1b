//! Faults that a cluster under test can suffer.
//!
//! | the cluster runs in | supported [`Fault`]s |
//! |---|---|
//! | [processes](crate::cluster) on the loopback interface | kill, stop, freeze, wipe, forget, lose power, skew; with disks of their own also fill |
//! | the same with [proxies](crate::fault::proxy) between them | also cut, in one direction or both, delay, reset |
//! | processes in [network namespaces](crate::fault::namespaces), as root | the same, and cut, unplug, lose, swallow, reset |
//! | servers of a [real Redis](crate::redis::replicated) | kill, stop, freeze, wipe; in namespaces also cut, unplug, lose, swallow |
//! | [containers](crate::cluster::compose), with an engine and as root | kill, stop, freeze (the engine's pause), wipe, skew, cut, lose |
//!
//! Faults add up until [`Nemesis::heal`] ends all of them. Namespaces and containers drop packets, as a firewall or a broken switch does.
//! TCP needs acknowledgements, so a one-way cut there stalls open connections and lets only packets through that need no answer. Proxies
//! hold bytes back and keep connections open, which is harder to detect. Delays need the proxies, or a kernel with netem, which many small
//! machines lack.

pub mod disk;
pub(crate) mod memory;
pub mod namespaces;
pub mod proxy;
pub mod reshard;
pub mod wal;

use std::time::Duration;

use anyhow::Result;

use crate::client::addresses::Map;

/// Stands for every `kvorum proxy` in the pairs of [`Fault::Cut`], on a [`Proxied`](crate::Network::Proxied) network.
pub const SIDECAR: u16 = 0;

/// A fault. Servers are given by their numbers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Fault {
    /// The process ends at once (SIGKILL).
    Kill(u16),
    /// The process is asked to end (SIGTERM), and has ended.
    Stop(u16),
    /// The process does nothing and keeps its connections.
    Freeze(u16),
    /// The process ends at once, and its data are gone.
    Wipe(u16),
    /// The process ends at once, and one of its data files is gone. The number chooses among them.
    Forget(u16, u64),
    /// The process ends at once, and finds at its next start that its machine was booted, too.
    LosePower(u16),
    /// The process ends at once and is started again. Its wall clock is ahead by these milliseconds, or behind.
    Skew(u16, i64),
    /// The disk of the server is full: 1 MiB is left.
    Fill(u16),
    /// Nothing that the first server of a pair sends reaches the second. Clients are not affected.
    Cut(Vec<(u16, u16)>),
    /// Packets from and to the server are lost, including those of clients. No endpoint is notified.
    Unplug(u16),
    /// All data between servers are delayed by this time.
    Delay(Duration),
    /// This percentage of the packets between servers is lost.
    Lose(u8),
    /// Packets of at least this many bytes are lost on the way from the first server of a pair to the second, as on a link with a smaller
    /// MTU. No endpoint is notified. Heartbeats and votes are small; entries may be large.
    Swallow(Vec<(u16, u16)>, u16),
    /// All connections between servers are closed now; the servers may connect again.
    Reset,
}

impl Fault {
    /// Separates the servers `few` from the others.
    pub fn split(map: &Map, few: &[u16]) -> Fault {
        Fault::Cut(pairs(map).filter(|(from, to)| few.contains(from) != few.contains(to)).collect())
    }

    /// No other server receives data from this server, but it receives theirs.
    pub fn mute(map: &Map, server: u16) -> Fault {
        Fault::Cut(pairs(map).filter(|(from, _)| *from == server).collect())
    }

    /// The server receives no data from the others, but they receive its data.
    pub fn deafen(map: &Map, server: u16) -> Fault {
        Fault::Cut(pairs(map).filter(|(_, to)| *to == server).collect())
    }
}

/// All ordered pairs of different servers.
pub(crate) fn pairs(map: &Map) -> impl Iterator<Item = (u16, u16)> {
    let numbers = map.numbers();
    numbers.clone().flat_map(move |a| numbers.clone().filter(move |b| *b != a).map(move |b| (a, b)))
}

/// A cluster that supports faults.
pub trait Nemesis {
    /// The addresses of its servers.
    fn map(&self) -> &Map;

    /// Causes a fault, which lasts until [`heal`](Self::heal).
    ///
    /// # Errors
    /// When this cluster does not support the fault, or the fault could not be caused.
    fn inflict(&mut self, fault: &Fault) -> Result<()>;

    /// Ends all faults: restores links, continues frozen servers, starts ended ones, corrects clocks and clears disks. Returns before they serve.
    ///
    /// # Errors
    /// When a fault could not be ended.
    fn heal(&mut self) -> Result<()>;

    /// Checks that all servers run, that every replica has applied what its leader had, and that no change of members is under way.
    ///
    /// # Errors
    /// With the missing condition.
    fn settled(&self) -> Result<()>;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cuts_name_the_directions_that_are_gone() {
        let map = Map::new(vec!["h".to_owned(); 3], 1, false, 7100);
        assert_eq!(Fault::split(&map, &[2]), Fault::Cut(vec![(1, 2), (2, 1), (2, 3), (3, 2)]));
        assert_eq!(Fault::mute(&map, 2), Fault::Cut(vec![(2, 1), (2, 3)]));
        assert_eq!(Fault::deafen(&map, 2), Fault::Cut(vec![(1, 2), (3, 2)]));
    }
}
