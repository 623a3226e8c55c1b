//! Builds the entries that a leader proposes on its own: shard configuration, expiration, eviction, clock
//! updates and checksum comparisons.

use super::entry::{Completion, InFlight};
use super::eviction::{Eviction, STEP_VICTIMS};
use super::{Proposer, TICK_LIMIT};
use kvorum_cluster::{Configure, EntryBuilder, FeatureLevel, Mode, clock_offset};
use kvorum_keyspace::{argv, command::blocking};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tracing::info;

/// A leader logs its clock in every period of this length that has no other entry. After a restart, the
/// shard's clock continues from there even if all wall clocks were reset. The periods of all shards are
/// aligned, so that an idle server syncs its log once for all of them.
const CLOCK_INTERVAL_MS: u64 = 5_000;

impl Proposer {
    pub(super) async fn propose_maintenance(&self, entry: EntryBuilder) -> InFlight {
        let proposal = self.group.propose(entry.finish(), None).await;
        // A failure needs no retry: the next leader proposes the same work.
        Box::pin(
            async move { Completion::Maintenance { is_applied: async { proposal?.await }.await.is_ok() } },
        )
    }

    /// A tick that another task is waiting for, with any pending configuration change.
    pub(super) fn requested_tick(&self) -> EntryBuilder {
        let configure = self.missing_configuration();
        let mut entry = EntryBuilder::new(self.header());
        if let Some(configure) = &configure {
            self.add_configuration(&mut entry, configure);
        }
        entry.tick(self.tick_limit());
        entry
    }

    /// An entry with the pending configuration change, if there is one.
    pub(super) fn configuration_entry(&self) -> Option<EntryBuilder> {
        let configure = self.missing_configuration()?;
        info!(shard = configure.shard.0, version = configure.version, "configuring the shard");
        let mut entry = EntryBuilder::new(self.header());
        self.add_configuration(&mut entry, &configure).then_some(entry)
    }

    /// All shards get the clock offset of the one that is furthest ahead. The clock of another would jump and expire
    /// its keys, so its times are shifted first. Returns false, and adds nothing, while that jump is unknown.
    pub(super) fn add_configuration(&self, entry: &mut EntryBuilder, configure: &Configure) -> bool {
        let offset = clock_offset(&configure.settings);
        if self.replica.is_configured()
            && offset > self.replica.with(|machine| machine.keyspace().clock_offset())
        {
            let Some(jump_ms) = self.replica.clock.jump_ms(offset.0) else { return false };
            if jump_ms > 0 {
                entry.shift(offset.0, jump_ms);
            }
        }
        entry.configure(configure);
        true
    }

    /// A tick with all periodic work that is due, if there is any. `may_check` allows a checksum comparison.
    pub(super) fn periodic_tick(&self, eviction: &Eviction, may_check: bool) -> Option<EntryBuilder> {
        let check = may_check && self.is_check_due();
        let unblock_commands = self.unblock_commands();
        let is_outdated = self.is_clock_old() || self.replica.level() < self.replica.proposed_level();
        let has_work = check
            || self.has_expired_keys()
            || is_outdated
            || !unblock_commands.is_empty()
            || eviction.len_bytes() > 0;
        if !has_work {
            return None;
        }
        let mut entry = EntryBuilder::new(self.header());
        entry.tick(self.tick_limit());
        eviction.add_to(&mut entry);
        for packed in &unblock_commands {
            entry.command(0, packed);
        }
        if check {
            entry.check();
        }
        Some(entry)
    }

    /// An entry that only evicts keys, if any can be evicted. No other entry may be in flight.
    pub(super) fn eviction_entry(&self) -> Option<EntryBuilder> {
        let eviction = self.eviction(STEP_VICTIMS, true, false);
        if eviction.len_bytes() == 0 {
            return None;
        }
        let mut entry = EntryBuilder::new(self.header());
        eviction.add_to(&mut entry);
        Some(entry)
    }

    /// Whether the shard is configured and no key expires within `period`.
    pub(super) fn is_quiet_for(&self, period: Duration) -> bool {
        let end_ms = self.replica.clock.now_ms() + period.as_millis() as u64;
        self.replica.is_configured() && !self.replica.is_due(end_ms)
    }

    fn has_expired_keys(&self) -> bool {
        self.leads() && self.replica.is_due(self.replica.clock.now_ms())
    }

    /// Packed commands that unblock disconnected clients whose connections failed to do so.
    fn unblock_commands(&self) -> Vec<Vec<u8>> {
        let mut abandoned = self.replica.blocked_clients.abandoned();
        if !abandoned.is_empty() {
            abandoned.retain(|waiter| {
                let waits = self.replica.with(|machine| machine.keyspace().is_waiting(*waiter));
                waits || !self.replica.blocked_clients.close(*waiter)
            });
        }
        let packed = abandoned.iter().map(|waiter| {
            let (_, args) = blocking::stop(*waiter);
            let mut packed = Vec::new();
            argv::pack(&mut packed, args.iter().map(Vec::as_slice));
            packed
        });
        packed.collect()
    }

    /// Maximum number of keys that a tick removes. Without active expiration, it only advances the log clock.
    fn tick_limit(&self) -> u64 {
        if self.replica.expires_actively() { TICK_LIMIT } else { 0 }
    }

    /// Whether the log has no entry from the current clock period.
    fn is_clock_old(&self) -> bool {
        let (last, now) = (self.replica.applied_clock_ms(), self.replica.clock.now_ms());
        self.replica.is_configured() && self.leads() && last / CLOCK_INTERVAL_MS < now / CLOCK_INTERVAL_MS
    }

    /// Whether the data changed since the last comparison, and there are other replicas.
    fn is_check_due(&self) -> bool {
        let changed = || {
            self.replica
                .with(|machine| machine.noted().is_none_or(|note| note.checksum != machine.checksum()))
        };
        self.replica.is_configured()
            && self.leads()
            && self.group.borrow_status().voters.len() > 1
            && changed()
    }

    /// The configuration that the log of the shard lacks: the first one, or one with other settings, more databases or cluster mode.
    pub(super) fn missing_configuration(&self) -> Option<Configure> {
        if self.replica.wrong().is_some() || !self.leads() || self.replica.epochs.has_lock() {
            return None;
        }
        if !self.replica.is_configured() {
            return Some(self.configuration.clone());
        }
        let view = self.views.current()?;
        let topology = &view.topology;
        if topology.version <= self.settled.load(Ordering::Relaxed) {
            return None;
        }
        let last = self.replica.with(|machine| machine.configured().cloned())?;
        let (version, settings) = (topology.version, topology.settings_in_shards());
        let databases = topology.databases.max(last.databases);
        let mode = if topology.mode == Mode::Cluster { Mode::Cluster } else { last.mode };
        if !self.replica.level().is_served() {
            // A tick raises the level first.
            return None;
        }
        if last.settings == settings && last.databases == databases && last.mode == mode {
            self.settled.store(version, Ordering::Relaxed);
            return None;
        }
        (version > last.version).then_some(Configure { version, mode, databases, settings, ..last })
    }
}
