//! The execution time and traffic of data commands, by key for HOTKEYS and by slot for CLUSTER SLOT-STATS.
//!
//! Both are off by default, because they read the clock and take a lock for every command.

pub mod hot_keys;
mod ranking;

use self::hot_keys::HotKeys;
use kvorum_cluster::SlotSet;
use kvorum_config::SlotMetrics;
use kvorum_keyspace::{Args, Command, Slot, placement_slot, slot_of};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::AddAssign;
use std::time::Duration;

/// What one or more commands have used.
#[derive(Clone, Copy, Debug, Default)]
pub struct CommandCost {
    pub time: Duration,
    pub request_bytes: u64,
    pub reply_bytes: u64,
}

impl CommandCost {
    pub fn of(args: Args<'_>, time: Duration, reply_bytes: usize) -> CommandCost {
        let header = |length: usize| length.max(1).ilog10() as usize + "$0\r\n".len();
        let arguments: usize = args.iter().map(|arg| header(arg.len()) + arg.len() + "\r\n".len()).sum();
        CommandCost {
            time,
            request_bytes: (header(args.len()) + arguments) as u64,
            reply_bytes: reply_bytes as u64,
        }
    }

    pub fn micros(self) -> u64 {
        self.time.as_micros() as u64
    }

    pub fn bytes(self) -> u64 {
        self.request_bytes + self.reply_bytes
    }
}

impl AddAssign for CommandCost {
    fn add_assign(&mut self, other: CommandCost) {
        self.time += other.time;
        self.request_bytes += other.request_bytes;
        self.reply_bytes += other.reply_bytes;
    }
}

/// The costs of the commands that a port's replica has run for clients.
#[derive(Debug, Default)]
pub struct PortCosts {
    pub hot_keys: HotKeys,
    slots: Mutex<BTreeMap<Slot, CommandCost>>,
}

impl PortCosts {
    pub(crate) fn are_measured(&self, metrics: SlotMetrics) -> bool {
        metrics.has_cpu() || metrics.has_network() || self.hot_keys.may_be_active()
    }

    /// The commands of a pinned database count under its home slot.
    pub fn record(
        &self,
        metrics: SlotMetrics,
        db: u16,
        command: &Command,
        args: Args<'_>,
        cost: CommandCost,
    ) {
        let mut slot = None;
        command.for_each_key(args, &mut |key| slot = slot.or_else(|| Some(placement_slot(db, slot_of(key)))));
        if let Some(slot) = slot.filter(|_| metrics.has_cpu() || metrics.has_network()) {
            *self.slots.lock().entry(slot).or_default() += cost;
        }
        self.hot_keys.record(slot, command, args, cost);
    }

    pub fn of_slots(&self, slots: &SlotSet) -> Vec<CommandCost> {
        let costs = self.slots.lock();
        slots.iter().map(|slot| costs.get(&slot).copied().unwrap_or_default()).collect()
    }

    pub fn reset_slots(&self) {
        self.slots.lock().clear();
    }
}
