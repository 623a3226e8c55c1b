//! Runs blocked commands again after their keys have changed.

use super::wakeups::Turn;
use crate::value::ValueRef;
use crate::{Clients, Context, Error, Feature, FeatureLevel, Keyspace, Run, SplitMix64};
use std::collections::BTreeMap;

/// What the commands that are served behind one write share.
pub(super) struct Wakeup<'a> {
    now_ms: u64,
    seeds: SplitMix64,
    context: Context<'a>,
    pub(super) clients: &'a mut dyn Clients,
}

impl Keyspace {
    /// Whether [`serve`](Self::serve) has something to do.
    pub fn has_ready(&self) -> bool {
        !self.waiters.ready.is_empty() || self.waiters.timed_out.is_some()
    }

    /// Serves the commands that waited for what the last command has changed. `now_ms` and `seed` are those of its entry.
    pub fn serve(&mut self, now_ms: u64, seed: u64, context: Context<'_>, clients: &mut dyn Clients) {
        let context = Context { may_wait: true, ..context };
        let wakeup = &mut Wakeup { now_ms, seeds: SplitMix64::new(seed), context, clients };
        if let Some((number, key)) = self.waiters.timed_out.take() {
            let db = self.waiters.waiting.waiters.get(&number).map_or(0, |waiter| waiter.db);
            if self.is_key_locked(db, &key) {
                self.waiters.remove(number);
            } else {
                self.run_again(number, &key, wakeup, |error| error);
            }
        }
        // BLMOVE may fill further keys. They are served after those that are ready now.
        while !self.waiters.ready.is_empty() {
            self.waiters.noted.clear();
            for (db, key) in std::mem::take(&mut self.waiters.ready) {
                if self.rules.level.supports(Feature::Redis86) {
                    self.serve_key(db, &key, wakeup);
                } else {
                    self.serve_key_at_level_2(db, &key, wakeup);
                }
            }
        }
    }

    fn serve_key(&mut self, db: u16, key: &[u8], wakeup: &mut Wakeup<'_>) {
        let Some(index) = self.waiters.conditions(key) else { return };
        let mut candidates = index.candidates(db, self.stored_value(db, key));
        let mut woken = BTreeMap::new();
        while let Some((number, condition)) = candidates.pop_first() {
            if !condition.is_met(self.stored_value(db, key), wakeup.now_ms) {
                continue;
            }
            match self.turn_of(number, key, &condition, &mut woken) {
                Turn::Run => self.run_again(number, key, wakeup, |error| error),
                Turn::Skip => self.wake_later(key, wakeup.now_ms),
                Turn::SkipAll => {
                    self.wake_later(key, wakeup.now_ms);
                    continue;
                }
            }
            let index = self.waiters.conditions(key);
            candidates.extend(index.and_then(|index| index.successor(db, &condition, number)));
        }
        self.schedule_claims(db, key);
    }

    /// Runs a command if it is still blocked, and unblocks it if it replies.
    pub(super) fn run_again(
        &mut self,
        number: u64,
        key: &[u8],
        wakeup: &mut Wakeup<'_>,
        map_error: fn(Error) -> Error,
    ) {
        let Some(waiter) = self.waiters.waiting.waiters.get(&number).cloned() else { return };
        let Run::Write(run) = waiter.command.run else { return };
        let sink = wakeup.clients.reply_to(number);
        self.set_author(sink.author());
        let writer = self.writer(waiter.db, wakeup.now_ms, wakeup.seeds.draw());
        let mut writer = writer.within(wakeup.context).serving(key);
        let outcome = writer.run((waiter.command, run), &waiter.args(), sink);
        if writer.take_wait().is_some() {
            return;
        }
        if let Err(error) = outcome {
            sink.error(map_error(error).text());
        }
        self.waiters.remove(number);
        wakeup.clients.served(number);
    }

    /// The value of a key, even if it has expired.
    pub(super) fn stored_value(&self, db: u16, key: &[u8]) -> Option<ValueRef<'_>> {
        self.tables(db).get(key, self.locate(key)).map(|record| record.value)
    }
}
