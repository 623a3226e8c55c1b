//! The state behind HOTKEYS: one profile for each port, which stays readable after it has stopped.

use super::CommandCost;
use super::ranking::KeyRanking;
use kvorum_cluster::SlotSet;
use kvorum_keyspace::{Args, Command, Slot};
use kvorum_platform::cpu::{CpuUsage, process_usage};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};

#[derive(Debug, Default)]
pub struct HotKeys {
    /// Lets commands skip the lock.
    is_active: AtomicBool,
    profile: Mutex<Option<KeyProfile>>,
}

impl HotKeys {
    /// True until the first access after the profile's duration.
    pub(super) fn may_be_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// Gives access to the profile, after stopping it if its duration is over.
    pub fn with<T>(&self, access: impl FnOnce(&mut Option<KeyProfile>) -> T) -> T {
        let mut profile = self.profile.lock();
        if let Some(profile) = profile.as_mut().filter(|it| it.started.elapsed() >= it.options.duration) {
            profile.stop();
        }
        let result = access(&mut profile);
        self.is_active.store(profile.as_ref().is_some_and(KeyProfile::is_active), Ordering::Relaxed);
        result
    }

    pub(super) fn record(&self, slot: Option<Slot>, command: &Command, args: Args<'_>, cost: CommandCost) {
        if !self.may_be_active() {
            return;
        }
        let began = Instant::now();
        self.with(|profile| {
            if let Some(profile) = profile.as_mut().filter(|profile| profile.is_active()) {
                profile.record(slot, command, args, cost);
                profile.overhead += began.elapsed();
            }
        });
    }
}

/// The arguments of HOTKEYS START.
#[derive(Debug)]
pub struct ProfileOptions {
    pub ranks_time: bool,
    pub ranks_bytes: bool,
    pub count: usize,
    pub duration: Duration,
    /// One in this many commands is ranked.
    pub sample_ratio: u64,
    pub slots: Option<SlotSet>,
}

#[derive(Debug)]
pub struct KeyProfile {
    pub options: ProfileOptions,
    pub started_unix: Duration,
    started: Instant,
    cpu_at_start: CpuUsage,
    /// The final value of [`KeyProfile::elapsed`].
    stopped: Option<(Duration, CpuUsage)>,
    pub all: CommandCost,
    pub in_selected_slots: CommandCost,
    pub sampled: CommandCost,
    pub by_nanos: KeyRanking,
    pub by_bytes: KeyRanking,
    /// Time spent on profiling.
    pub overhead: Duration,
}

impl KeyProfile {
    pub fn start(options: ProfileOptions) -> KeyProfile {
        KeyProfile {
            options,
            started_unix: UNIX_EPOCH.elapsed().unwrap_or_default(),
            started: Instant::now(),
            cpu_at_start: process_usage(),
            stopped: None,
            all: CommandCost::default(),
            in_selected_slots: CommandCost::default(),
            sampled: CommandCost::default(),
            by_nanos: KeyRanking::default(),
            by_bytes: KeyRanking::default(),
            overhead: Duration::ZERO,
        }
    }

    pub fn is_active(&self) -> bool {
        self.stopped.is_none()
    }

    pub fn stop(&mut self) {
        self.stopped = Some(self.elapsed());
    }

    /// The time that the profile covers, and the CPU time of the process during it.
    pub fn elapsed(&self) -> (Duration, CpuUsage) {
        self.stopped.unwrap_or_else(|| {
            let now = process_usage();
            let user = now.user.saturating_sub(self.cpu_at_start.user);
            let system = now.system.saturating_sub(self.cpu_at_start.system);
            (self.started.elapsed().min(self.options.duration), CpuUsage { user, system })
        })
    }

    /// The keys of a command share its cost equally.
    fn record(&mut self, slot: Option<Slot>, command: &Command, args: Args<'_>, cost: CommandCost) {
        self.all += cost;
        if !slot.is_some_and(|slot| self.options.slots.as_ref().is_none_or(|slots| slots.contains(slot))) {
            return;
        }
        self.in_selected_slots += cost;
        if !rand::random::<u64>().is_multiple_of(self.options.sample_ratio) {
            return;
        }
        self.sampled += cost;
        let mut keys: u64 = 0;
        command.for_each_key(args, &mut |_| keys += 1);
        command.for_each_key(args, &mut |key| {
            if self.options.ranks_time {
                self.by_nanos.add(key, cost.time.as_nanos() as u64 / keys);
            }
            if self.options.ranks_bytes {
                self.by_bytes.add(key, cost.bytes() / keys);
            }
        });
    }
}
