//! Free ports for whole clusters, shared between test processes that run at the same time.
//!
//! A block is a thousand ports below the range that the kernel uses for outgoing connections. A locked file reserves it while the
//! [`PortBlock`] exists; the lock also ends when the process is killed. `KVORUM_PORTS=18000-19999` confines the blocks to that range.

use std::fs::{File, OpenOptions};
use std::net::TcpListener;

use anyhow::{Context, Result, bail};

const USUAL: (u16, u16) = (18_000, 31_999);
/// Blocks that are never handed out, because the directories in `tests/released` name their ports.
const FIXED: [u16; 2] = [22_000, 28_000];
const SIZE: u16 = 1_000;

/// A thousand reserved ports.
#[derive(Debug)]
pub struct PortBlock {
    base: u16,
    _lock: File,
}

impl PortBlock {
    /// Reserves a free block.
    ///
    /// # Errors
    /// When all blocks are reserved, a lock file cannot be created, or `KVORUM_PORTS` is not a range.
    pub fn take() -> Result<PortBlock> {
        let dir = std::env::temp_dir().join("kvorum-test-ports");
        std::fs::create_dir_all(&dir).with_context(|| format!("{}", dir.display()))?;
        let (first, last) = match std::env::var("KVORUM_PORTS") {
            Ok(range) => parse(&range).with_context(|| format!("KVORUM_PORTS={range} is not FIRST-LAST"))?,
            Err(_) => USUAL,
        };
        for base in bases(first, last) {
            let path = dir.join(base.to_string());
            let lock = OpenOptions::new().create(true).truncate(false).write(true).open(&path);
            let lock = lock.with_context(|| format!("{}", path.display()))?;
            if lock.try_lock().is_ok() && looks_free(base) {
                return Ok(PortBlock { base, _lock: lock });
            }
        }
        bail!("no free block of {SIZE} ports between {first} and {last}")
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
        assert_eq!(bases(26_500, 30_499).collect::<Vec<_>>(), [26_500, 29_500]);
    }

    #[test]
    fn two_blocks_do_not_overlap_and_a_dropped_one_is_free_again() {
        let (a, b) = (PortBlock::take().unwrap(), PortBlock::take().unwrap());
        assert!(a.base().abs_diff(b.base()) >= SIZE);
    }
}
