//! Entries are applied while a large state is being written.

use std::{
    io::{self, Read, Write},
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use kvorum_raft::{
    Committed, Environment, Fatal, Host, HostConfig, Image, LocalNetwork, Machine, SnapshotConfig,
    disk::MemoryDisk,
    wal::{Wal, WalConfig},
};
use kvorum_testkit::wait;

use crate::support::{GROUP, members};

/// Entries that must be applied while the snapshot is being written.
const ENTRIES: u64 = 50;

/// A state whose snapshot is complete only after [`ENTRIES`] further entries.
#[derive(Default)]
struct Large {
    applied: Arc<AtomicU64>,
    panics: AtomicBool,
}

struct Slow {
    applied: Arc<AtomicU64>,
    panics: bool,
}

impl Image for Slow {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        assert!(!self.panics, "told to panic");
        out.write_all(&[7; 100 << 10])?;
        let target = self.applied.load(Ordering::Relaxed) + ENTRIES;
        wait::blocking("entries are applied", || self.applied.load(Ordering::Relaxed) >= target)
            .map_err(io::Error::other)
    }
}

impl Machine for Large {
    fn apply(&self, _: Committed<'_>) -> Result<(), Fatal> {
        self.applied.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn blank(&self, _: u64, _: u64) {}

    fn snapshot(&self) -> Box<dyn Image> {
        Box::new(Slow { applied: self.applied.clone(), panics: self.panics.load(Ordering::Relaxed) })
    }

    fn restore(&self, _: &mut dyn Read) -> Result<(), Fatal> {
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_do_not_wait_for_a_snapshot() {
    let disk = MemoryDisk::default();
    let config = WalConfig { reserve_bytes: 0, ..WalConfig::default() };
    let (wal, _) = Wal::open(Arc::new(disk), PathBuf::from("/wal"), config).unwrap();
    let config = HostConfig { server: 1, snapshots: SnapshotConfig::default(), ..HostConfig::default() };
    let network = LocalNetwork::new();
    let transport = Arc::new(network.transport(1));
    let host = Host::start(config, wal.clone(), transport, Environment::real()).unwrap();
    let machine = Arc::new(Large::default());
    let group = host.open(GROUP, 1, machine.clone()).await.unwrap();
    group.initialize(members(&[1])).await.unwrap();
    let mut status = group.status();
    status.wait_for(|status| status.ready).await.unwrap();
    group.propose(Bytes::from_static(b"first"), None).await.unwrap().await.unwrap();
    machine.panics.store(true, Ordering::Relaxed);
    let error = group.snapshot().await.unwrap_err();
    assert!(error.to_string().contains("panicked: told to panic"), "{error}");
    machine.panics.store(false, Ordering::Relaxed);
    let building = tokio::spawn({
        let group = group.clone();
        async move { group.snapshot().await }
    });
    while !building.is_finished() {
        group.propose(Bytes::from_static(b"entry"), None).await.unwrap().await.unwrap();
    }
    building.await.unwrap().unwrap();
    group.shutdown().await;
    host.shutdown().await;
    wal.close();
}
