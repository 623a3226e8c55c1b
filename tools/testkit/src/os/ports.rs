//! Free ports for whole clusters, shared between test processes that run at the same time.
//!
//! A block is a thousand ports below the range that the kernel uses for outgoing connections. A UDP
//! socket on its first port reserves it, which works between users and ends with the process.
//! `KVORUM_PORTS=18000-19999` confines the blocks to that range.

use std::net::{TcpListener, UdpSocket};

use anyhow::{Context, Result};

use crate::wait;

const USUAL: (u16, u16) = (12_000, 31_999);
/// Blocks that are never handed out, because the directories in `tests/released` or the compose file
/// name their ports.
const FIXED: [u16; 3] = [22_000, 26_000, 28_000];
const SIZE: u16 = 1_000;

/// A thousand reserved ports.
#[derive(Debug)]
pub struct PortBlock {
    base: u16,
    _lock: UdpSocket,
}

impl PortBlock {
    /// Reserves a block, and waits while other tests hold them all.
    ///
    /// # Errors
    /// When no block becomes free, or `KVORUM_PORTS` is not a range.
    pub fn take() -> Result<PortBlock> {
        let (first, last) = match std::env::var("KVORUM_PORTS") {
            Ok(range) => parse(&range).with_context(|| format!("KVORUM_PORTS={range} is not FIRST-LAST"))?,
            Err(_) => USUAL,
        };
        let reserve = |base| {
            let lock = UdpSocket::bind(("127.0.0.1", base)).ok()?;
            looks_free(base).then_some(PortBlock { base, _lock: lock })
        };
        let what = format!("a block of {SIZE} ports between {first} and {last} is free");
        wait::blocking(&what, || bases(first, last).find_map(reserve))
    }

    /// The first of the ports on which servers answer clients of Redis Sentinel. There are ten, enough for every test.
    pub fn sentinel(&self) -> u16 {
        self.base + SIZE - 10
    }

    /// The first port.
    pub fn base(&self) -> u16 {
        self.base
    }
}

/// The first ports of the blocks in a range.
fn bases(first: u16, last: u16) -> impl Iterator<Item = u16> {
    let all = (first..=last.saturating_sub(SIZE - 1)).step_by(SIZE.into());
    all.filter(|base| FIXED.iter().all(|fixed| fixed.abs_diff(*base) >= SIZE))
}

fn parse(range: &str) -> Option<(u16, u16)> {
    let (first, last) = range.split_once('-')?;
    Some((first.parse().ok()?, last.parse().ok()?))
}

/// Whether no program listens on the ports that a cluster uses: the first and the last ten of each hundred.
fn looks_free(base: u16) -> bool {
    (0..SIZE)
        .filter(|offset| matches!(offset % 100, 0..=9 | 90..=99))
        .all(|offset| TcpListener::bind(("127.0.0.1", base + offset)).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_block_has_a_port_of_the_released_directories() {
        assert_eq!(bases(21_000, 23_999).collect::<Vec<_>>(), [21_000, 23_000]);
        assert_eq!(bases(26_500, 30_499).collect::<Vec<_>>(), [29_500]);
    }

    #[test]
    fn two_blocks_do_not_overlap() {
        let (a, b) = (PortBlock::take().unwrap(), PortBlock::take().unwrap());
        assert!(a.base().abs_diff(b.base()) >= SIZE);
    }
}
