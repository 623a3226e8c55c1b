//! Writes keys to the target: small ones in batches, and large ones in pieces under a temporary name.
//!
//! Contract: clients see each key either complete or not at all.

use std::collections::BTreeMap;
use std::convert::Infallible;

use kvorum_keyspace::StoredKey;

use super::rules::CompactionRules;
use super::ticket::{self, Condition, Outcomes, TEMPORARY_TTL_MS, Ticket, Write};
use crate::destination::permissions::PermissionCheck;
use crate::destination::route::{MAX_WORDS, Router};
use crate::destination::slot_client::{KeyedCommand, SlotClient};
use crate::error::Result;
use crate::net::connection::integer;

/// The size at which a batch or piece is sent, and above which a value is split. Even a full shard allows scripts of several times this size.
pub(super) const STEP_BYTES: usize = 512 << 10;
/// What an argument costs a script, beside its bytes.
const WORD_BYTES: usize = 32;
/// Most keys of a batch. Its scripts are pipelined, and so share their log entries.
const BATCH_KEYS: usize = 4096;
/// Most keys of a script. Clients wait while it runs, and the server runs a slow one twice.
const SCRIPT_KEYS: usize = 256;
/// A script may always write this much.
const SCRIPT_WRITE_BYTES: usize = 4 << 20;
/// Beyond that, it may write this part of its shard's free memory.
const SCRIPT_WRITE_PART: usize = 4;

pub(super) struct KeyWriter<'a> {
    client: &'a mut SlotClient,
    rules: &'a CompactionRules,
    condition: Condition,
    batch: Batch,
    batch_keys: usize,
    pub(super) outcomes: Outcomes,
}

#[derive(Default)]
struct Batch {
    db: u32,
    /// The tickets that take more keys, by shard.
    open: BTreeMap<usize, Ticket>,
    full: Vec<Ticket>,
    keys: usize,
    bytes: usize,
}

impl<'a> KeyWriter<'a> {
    pub(super) fn new(
        client: &'a mut SlotClient,
        rules: &'a CompactionRules,
        replace: bool,
    ) -> KeyWriter<'a> {
        let condition = if replace { Condition::Always } else { Condition::Missing };
        KeyWriter {
            client,
            rules,
            condition,
            batch: Batch::default(),
            batch_keys: BATCH_KEYS,
            outcomes: Outcomes::default(),
        }
    }

    /// Sends one script at a time to each shard. Its keys could otherwise evict the tickets of the scripts behind it.
    pub(super) fn expect_evictions(&mut self) {
        self.batch_keys = SCRIPT_KEYS;
    }

    /// Writes a key, at the latest during the next [`send_batch`](Self::send_batch).
    pub(super) fn write(&mut self, db: u32, key: &StoredKey<'_>) -> Result<()> {
        if is_split(key) {
            return self.write_large(db, key);
        }
        if db != self.batch.db || self.batch.keys >= self.batch_keys || self.batch.bytes >= STEP_BYTES {
            self.send_batch()?;
        }
        let shard = self.client.target().slots.owner(db, key.slot);
        let mut ticket = self.batch.open.remove(&shard).unwrap_or_else(|| Ticket::new(key.slot));
        match short_string(key) {
            Some(value) => {
                ticket.push_string(key.name, value, key.deadline_ms, self.condition == Condition::Always)
            }
            None => ticket.push(key.name, self.write_of(key, vec![restoration(key)])),
        }
        if ticket.writes() < SCRIPT_KEYS {
            self.batch.open.insert(shard, ticket);
        } else {
            self.batch.full.push(ticket);
        }
        self.batch.db = db;
        self.batch.keys += 1;
        self.batch.bytes += key.name.len() + key.value_bytes();
        Ok(())
    }

    pub(super) fn send_batch(&mut self) -> Result<()> {
        let Batch { db, open, full, .. } = std::mem::take(&mut self.batch);
        self.outcomes +=
            ticket::run_batch(self.client, db, full.into_iter().chain(open.into_values()).collect())?;
        Ok(())
    }

    fn write_large(&mut self, db: u32, key: &StoredKey<'_>) -> Result<()> {
        let now_ms = super::target_time_ms(self.client, db, key.name)?;
        if key.expires_at_ms().is_some_and(|at| at <= now_ms) {
            self.outcomes.expired += 1;
            return Ok(());
        }
        let exists = KeyedCommand { key: key.name, words: vec![b"EXISTS", key.name] };
        if self.condition == Condition::Missing
            && integer::<u8>(&self.client.call_all(db, &[exists])?[0])? == 1
        {
            self.outcomes.kept += 1;
            return Ok(());
        }
        let temporary = ticket::temporary_key(key.slot);
        let mut commands = vec![vec!["RENAME".into(), temporary.clone(), key.name.to_vec()]];
        commands.extend(key.finishing_commands());
        // A series also remembers rules that were no longer active.
        commands.retain(|words| {
            words[0] != b"TS.CREATERULE" || self.rules.is_restorable(db, key.name, &words[2])
        });
        let publication = self.write_of(key, commands);
        let outcome =
            ticket::with_tickets(self.client, db, &mut [Ticket::new(key.slot)], |client, tickets| {
                build_in_pieces(key, &temporary, now_ms, |piece| {
                    tickets[0].push(key.name, piece);
                    ticket::run_steps(client, db, tickets).map(drop)
                })?;
                tickets[0].push(key.name, publication);
                ticket::run_steps(client, db, tickets)
            });
        self.outcomes += ticket::remove_after(outcome, self.client, db, &[temporary])?;
        Ok(())
    }

    fn write_of(&self, key: &StoredKey<'_>, commands: Vec<Vec<Vec<u8>>>) -> Write {
        Write {
            key: key.name.to_vec(),
            condition: self.condition,
            expires_at_ms: key.expires_at_ms(),
            commands,
        }
    }
}

/// The value of a key that is written with SET. A long string takes RESTORE, which fails while a nearly full shard still has room to record that.
fn short_string<'k>(key: &'k StoredKey<'_>) -> Option<&'k [u8]> {
    const MAX_BYTES: usize = 3 << 10;
    key.string().filter(|value| key.name.len() + value.len() <= MAX_BYTES)
}

/// The RESTORE command for a key.
fn restoration(key: &StoredKey<'_>) -> Vec<Vec<u8>> {
    let mut words = vec![
        "RESTORE".into(),
        key.name.to_vec(),
        key.deadline_ms.unwrap_or(0).to_string().into(),
        key.dump(),
        "REPLACE".into(),
    ];
    words.extend(key.deadline_ms.map(|_| "ABSTTL".into()));
    words
}

fn is_split(key: &StoredKey<'_>) -> bool {
    key.value_bytes() > STEP_BYTES && !key.has_trimmed_bucket() && key.longest_rebuild_command() <= MAX_WORDS
}

/// Requires the commands with which [`KeyWriter`] writes a key.
pub(super) fn require_permissions(
    permissions: &mut PermissionCheck,
    router: &Router,
    db: u32,
    key: &StoredKey<'_>,
) -> Result<()> {
    if !is_split(key) {
        return match short_string(key) {
            Some(_) => permissions.require(router, db, &[b"SET", key.name, b""]),
            None => permissions.require(router, db, &[b"RESTORE", key.name, b"0", b""]),
        };
    }
    let temporary = ticket::temporary_key(key.slot);
    permissions.require(router, db, &[b"RENAME", &temporary, key.name])?;
    let mut require_all = |commands: Vec<Vec<Vec<u8>>>| -> Result<()> {
        for words in commands {
            permissions.require(router, db, &words.iter().map(Vec::as_slice).collect::<Vec<_>>())?;
        }
        Ok(())
    };
    build_in_pieces(key, &temporary, 0, |piece| require_all(piece.commands))?;
    require_all(key.finishing_commands())
}

/// The free memory that writing a key needs beyond its size, because an element cannot be split.
pub(super) fn working_bytes(key: &StoredKey<'_>) -> u64 {
    if key.module_kind().is_some() && is_split(key) {
        // The pieces are collected in a list, which exists until the value is complete.
        return key.value_bytes() as u64;
    }
    let is_unrestricted = |command_bytes: usize| command_bytes + STEP_BYTES <= SCRIPT_WRITE_BYTES;
    let mut command_bytes = key.value_bytes();
    if !is_unrestricted(command_bytes) && is_split(key) {
        command_bytes = 0;
        let Ok(()) = key.rebuild::<Infallible>(key.name, 0, &mut |words| {
            command_bytes = command_bytes.max(words.iter().map(Vec::len).sum());
            Ok(())
        });
    }
    if is_unrestricted(command_bytes) {
        return 0;
    }
    (SCRIPT_WRITE_PART * (command_bytes + STEP_BYTES) - command_bytes) as u64
}

/// Passes to `send` the writes that build a value under a temporary name.
fn build_in_pieces(
    key: &StoredKey<'_>,
    temporary: &[u8],
    now_ms: u64,
    mut send: impl FnMut(Write) -> Result<()>,
) -> Result<()> {
    let mut next_condition = Condition::Always;
    let mut send_piece = |mut commands: Vec<Vec<Vec<u8>>>| {
        commands.push(vec!["PEXPIRE".into(), temporary.to_vec(), TEMPORARY_TTL_MS.to_vec()]);
        // If the key was evicted, later pieces must not begin it again.
        let condition = std::mem::replace(&mut next_condition, Condition::Present);
        send(Write { key: temporary.to_vec(), condition, expires_at_ms: key.expires_at_ms(), commands })
    };
    let mut commands = Vec::new();
    let mut bytes = 0;
    key.rebuild(temporary, now_ms, &mut |words| {
        bytes += words.iter().map(|word| word.len() + WORD_BYTES).sum::<usize>();
        commands.push(words);
        if bytes < STEP_BYTES {
            return Ok(());
        }
        bytes = 0;
        send_piece(std::mem::take(&mut commands))
    })?;
    send_piece(commands)
}
