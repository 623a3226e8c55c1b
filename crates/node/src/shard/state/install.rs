//! Replaces a replica's state with a snapshot, without holding both in memory.
//!
//! Raft has verified and synced the file, and changes nothing else on disk until it is loaded. So after a crash the
//! replica starts from its previous snapshot and log, and after an error it stays empty and serves nothing.

use super::ShardState;
use super::apply::After;
use kvorum_cluster::{Loading, ShardMachine};
use kvorum_keyspace::{Purpose, scratch::Demand};
use kvorum_raft::Fatal;
use std::io;
use std::sync::atomic::Ordering;
use tracing::info;

impl ShardState {
    pub(super) fn install(&self, content: &mut dyn io::Read) -> Result<(), Fatal> {
        if let Some(reason) = self.wrong() {
            return Err(Fatal(reason.to_owned()));
        }
        let mut content = WithRoom { content, replica: self };
        let loading = Loading::begin(&mut content).map_err(|error| self.refuse(error))?;
        if self.with(|machine| loading.contradicts(machine)) {
            self.diverged.store(true, Ordering::Relaxed);
            return Err(Fatal("its history has diverged: voters lost acknowledged data".to_owned()));
        }
        self.unload();
        self.blocked_clients.lose_all();
        // The load may take long or fail, and clients must not trust their caches meanwhile.
        self.notify_of_loss();
        let scratch = self.scratch_scope(Demand::Required);
        let restored = loading.finish(Purpose::Load).map_err(|error| self.refuse(error))?;
        drop(scratch);
        let after = After::of(&restored);
        if let Some((listener, index)) = self.change_listener.get().zip(restored.applied()) {
            listener.skipped_to(index);
        }
        self.copies.after_entry(&restored);
        let mut machine = self.machine.write();
        if let Some(reason) = self.wrong() {
            return Err(Fatal(reason.to_owned()));
        }
        *machine = restored;
        self.sessions.update(machine.sessions());
        self.epochs.mark_all_changed();
        self.epochs.update(&machine);
        self.rounds.update(&machine);
        if let Some(observer) = &self.observer {
            observer.restored(self.id, &machine);
        }
        drop(machine);
        self.applied(after);
        self.is_unloaded.store(false, Ordering::Release);
        // For the clients that began to track during the load.
        self.notify_of_loss();
        Ok(())
    }

    /// Frees the data, and blocks until no copy holds it. Snapshots, backups and exports in progress fail. The
    /// recorded size stays, so that the memory is not promised to another replica.
    pub(crate) fn unload(&self) {
        self.is_unloaded.store(true, Ordering::Release);
        self.configured.store(false, Ordering::Release);
        let mut machine = self.machine.write();
        let old = machine.unload();
        self.sessions.unload();
        drop(machine);
        // Outside the lock, because it may take seconds.
        drop(old);
        self.epochs.drop_overlay();
        self.copies.await_readers();
        kvorum_allocator::release();
    }

    /// Like [`with`](Self::with); `None` while the data is unloaded.
    pub(crate) fn with_loaded<R>(&self, look: impl FnOnce(&ShardMachine) -> R) -> Option<R> {
        self.with(|machine| (!self.is_unloaded()).then(|| look(machine)))
    }

    /// Whether the data was dropped, and no snapshot has been loaded since.
    pub(crate) fn is_unloaded(&self) -> bool {
        self.is_unloaded.load(Ordering::Acquire)
    }
}

/// Counts what it reads, and makes room for it. The old data may have left its free blocks between the blocks of other shards.
struct WithRoom<'a> {
    content: &'a mut dyn io::Read,
    replica: &'a ShardState,
}

impl io::Read for WithRoom<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.content.read(buffer)?;
        if let Some(percent) = self.replica.load_progress.advance(bytes as u64) {
            info!(shard = self.replica.id.0.0, percent, "loading a snapshot");
        }
        self.replica.make_room(bytes as u64);
        Ok(bytes)
    }
}
