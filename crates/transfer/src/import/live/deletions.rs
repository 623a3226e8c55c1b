//! Tells a client's deletions from expirations during a cutover.
//!
//! A replication stream has DEL or HDEL for both. The target still has the key at that point, so its TTL shows which one it is.

use std::sync::Arc;

use parking_lot::Mutex;

use super::source::Source;
use crate::destination::route::Router;
use crate::destination::{Leader, Target};
use crate::error::Result;
use crate::net::connection::Connection;
use crate::net::keyspace::Deadlines;

/// Each lookup delays replication by a round trip, so a mass expiration must not cause one per key.
const MAX_LOOKUPS: u32 = 2000;
/// A TTL that ends within this time may have ended on the source.
const CLOCK_SLACK_MS: i64 = 1000;

pub(super) struct DeletionAudit {
    source: Arc<Source>,
    target: Arc<Target>,
    router: Arc<Router>,
    target_deadlines: Deadlines,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    leaders: Vec<Leader>,
    lookups_left: u32,
    has_found_write: bool,
}

impl DeletionAudit {
    pub(super) fn new(
        source: &Arc<Source>,
        target: &Arc<Target>,
        router: &Arc<Router>,
        target_deadlines: Deadlines,
    ) -> DeletionAudit {
        DeletionAudit {
            source: Arc::clone(source),
            target: Arc::clone(target),
            router: Arc::clone(router),
            target_deadlines,
            state: Mutex::default(),
        }
    }

    pub(super) fn start(&self) {
        *self.state.lock() =
            State { leaders: self.target.leaders(), lookups_left: MAX_LOOKUPS, ..State::default() };
    }

    pub(super) fn stop(&self) {
        *self.state.lock() = State::default();
    }

    pub(super) fn has_started(&self) -> bool {
        !self.state.lock().leaders.is_empty()
    }

    pub(super) fn has_found_write(&self) -> bool {
        self.state.lock().has_found_write
    }

    /// Examines a command of the source before the target applies it. Returns whether it is a deletion.
    pub(super) fn observe(&self, db: u32, words: &[&[u8]]) -> Result<bool> {
        match words {
            [b"DEL" | b"UNLINK", keys @ ..] => {
                for key in keys {
                    self.look_up(db, key, None)?;
                }
            }
            [b"HDEL", key, fields @ ..] => self.look_up(db, key, fields.first().copied())?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn look_up(&self, db: u32, key: &[u8], field: Option<&[u8]>) -> Result<()> {
        let mut state = self.state.lock();
        let selection = self.router.selection();
        if state.lookups_left == 0
            || !selection.contains(db, key)
            || self.router.refuses_database(db).is_some()
        {
            return Ok(());
        }
        state.lookups_left -= 1;
        let key = selection.target_key(key);
        let db = selection.target_db(db).unwrap_or(db);
        let deadline_ms = state.leaders[self.target.slots.shard_of(db, &key)].run(|connection| {
            connection.select(db)?;
            self.deadline_ms(connection, &key, field)
        })?;
        if deadline_ms == -1 || deadline_ms > self.source.now_ms() + CLOCK_SLACK_MS {
            state.has_found_write = true;
            state.lookups_left = 0;
        }
        Ok(())
    }

    /// -1 without a TTL, and -2 for a missing key or field.
    fn deadline_ms(&self, connection: &mut Connection, key: &[u8], field: Option<&[u8]>) -> Result<i64> {
        let Some(field) = field else {
            return Ok(self.target_deadlines.read(connection, &[key.to_vec()])?[0]);
        };
        let reply = connection.call_if_allowed(&[&b"HPEXPIRETIME"[..], key, b"FIELDS", b"1", field])?;
        Ok(reply.and_then(|reply| reply.element(0).integer()).unwrap_or(-1))
    }
}
