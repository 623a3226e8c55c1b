//! Exactly-once writes to a cluster that serves clients and migrates slots.
//!
//! Repeating a write after a lost reply could overwrite a client's newer value, or bring back a key that a client has deleted. So each write
//! needs a ticket: a temporary key in the same shard, in which a script records the last step and its outcomes. A repeated step only returns
//! these, and a step that arrives after the ticket's removal does nothing. The ticket migrates with its slot, and expires if the importer dies.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use kvorum_keyspace::{SLOTS, Slot, slot_of};
use kvorum_resp::client::Reply;

use super::BackupImportError;
use crate::destination::marker::{PREFIX, unique_id};
use crate::destination::slot_client::{KeyedCommand, SlotClient};
use crate::error::{Error, Result, TargetError};
use crate::net::retry::{Retry, lacks_server_memory};

const SCRIPT: &[u8] = include_bytes!("step.lua");

/// The TTL of temporary keys, which each step renews. It exceeds the time for which a command is retried.
pub(super) const TEMPORARY_TTL_MS: &[u8] = b"600000";

/// The state that a key must have for a write to run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Condition {
    Always,
    /// An existing key is kept.
    Missing,
    /// A missing key is an error.
    Present,
}

/// Commands that run together or, depending on their key, not at all.
pub(super) struct Write {
    pub(super) key: Vec<u8>,
    pub(super) condition: Condition,
    /// From this time on, the write is skipped.
    pub(super) expires_at_ms: Option<u64>,
    pub(super) commands: Vec<Vec<Vec<u8>>>,
}

/// Numbers of keys, by what happens to them.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Outcomes {
    pub(super) written: u64,
    pub(super) kept: u64,
    pub(super) expired: u64,
}

impl std::ops::AddAssign for Outcomes {
    fn add_assign(&mut self, more: Outcomes) {
        self.written += more.written;
        self.kept += more.kept;
        self.expired += more.expired;
    }
}

/// A ticket, with the writes of its next step.
pub(super) struct Ticket {
    name: Vec<u8>,
    steps: u64,
    writes: Vec<EncodedWrite>,
    /// The writes that did not run, because their keys are in another shard than the ticket.
    moved: Vec<EncodedWrite>,
}

struct EncodedWrite {
    /// The key that an error names.
    subject: Vec<u8>,
    arguments: Vec<Vec<u8>>,
}

impl Ticket {
    pub(super) fn new(slot: Slot) -> Ticket {
        Ticket { name: temporary_key(slot), steps: 0, writes: Vec::new(), moved: Vec::new() }
    }

    /// Adds a write on behalf of the key `subject`.
    pub(super) fn push(&mut self, subject: &[u8], write: Write) {
        let condition = match write.condition {
            Condition::Always => "always",
            Condition::Missing => "missing",
            Condition::Present => "present",
        };
        let expires = write.expires_at_ms.map(|at| at.to_string()).unwrap_or_default();
        let commands = write.commands.len().to_string();
        let mut arguments = vec![condition.into(), write.key, expires.into(), commands.into()];
        for words in write.commands {
            arguments.push(words.len().to_string().into());
            arguments.extend(words);
        }
        self.writes.push(EncodedWrite { subject: subject.to_vec(), arguments });
    }

    /// Adds the write of a string, which takes the server a single SET. An existing key is kept, unless it `replaces`.
    pub(super) fn push_string(
        &mut self,
        key: &[u8],
        value: &[u8],
        expires_at_ms: Option<u64>,
        replaces: bool,
    ) {
        let mode = if replaces { "set" } else { "add" };
        let expires = expires_at_ms.map(|at| at.to_string()).unwrap_or_default();
        let arguments = vec![mode.into(), key.to_vec(), expires.into(), value.to_vec()];
        self.writes.push(EncodedWrite { subject: key.to_vec(), arguments });
    }

    /// The number of writes in the next step.
    pub(super) fn writes(&self) -> usize {
        self.writes.len()
    }

    /// Reads the reply of a step. It has a letter for each write, or `!` and a message for one that failed.
    fn outcomes(&self, reply: &Reply) -> Result<Outcomes> {
        let text = match reply {
            Reply::Error(error) => format!("!{error}"),
            reply => reply.text(),
        };
        let (letters, reason) = text.split_once('!').unwrap_or((&text, "unexpected reply"));
        if let Some(EncodedWrite { subject: key, .. }) = self.writes.get(letters.len()) {
            return Err(BackupImportError::Rejected { key: key.clone(), reason: reason.to_owned() }.into());
        }
        let count = |letter: char| letters.matches(letter).count() as u64;
        Ok(Outcomes { written: count('w'), kept: count('k'), expired: count('e') })
    }
}

/// Runs the only step of each ticket. A write that a slot migration has separated from its ticket gets one in its own slot.
pub(super) fn run_batch(client: &mut SlotClient, db: u32, mut tickets: Vec<Ticket>) -> Result<Outcomes> {
    let mut outcomes = Outcomes::default();
    while !tickets.is_empty() {
        outcomes += with_tickets(client, db, &mut tickets, |client, tickets| run_steps(client, db, tickets))?;
        let mut by_slot = BTreeMap::new();
        for write in tickets.into_iter().flat_map(|ticket| ticket.moved) {
            let slot = slot_of(&write.subject);
            by_slot.entry(slot).or_insert_with(|| Ticket::new(slot)).writes.push(write);
        }
        tickets = by_slot.into_values().collect();
    }
    Ok(outcomes)
}

/// Creates the tickets on the target, runs `work`, and removes them.
pub(super) fn with_tickets<T>(
    client: &mut SlotClient,
    db: u32,
    tickets: &mut [Ticket],
    work: impl FnOnce(&mut SlotClient, &mut [Ticket]) -> Result<T>,
) -> Result<T> {
    let names: Vec<_> = tickets.iter().map(|ticket| ticket.name.clone()).collect();
    let outcome = create(client, db, &names).and_then(|()| work(client, tickets));
    remove_after(outcome, client, db, &names)
}

fn create(client: &mut SlotClient, db: u32, names: &[Vec<u8>]) -> Result<()> {
    let commands: Vec<_> = names.iter().map(|key| creation(key)).collect();
    let mut retry = Retry::default();
    loop {
        match client.try_all(db, &commands)?.into_iter().find(|reply| matches!(reply, Reply::Error(_))) {
            Some(Reply::Error(error)) if lacks_server_memory(error.to_string().as_bytes()) => {
                retry.await_memory(error.into())?
            }
            Some(Reply::Error(error)) => return Err(error.into()),
            _ => return Ok(()),
        }
    }
}

/// The command that creates a ticket.
fn creation(key: &[u8]) -> KeyedCommand<'_> {
    KeyedCommand { key, words: vec![b"SET", key, b"0:", b"NX", b"PX", TEMPORARY_TTL_MS] }
}

/// Removes temporary keys after some work, unless the work found the target unreachable.
pub(super) fn remove_after<T>(
    outcome: Result<T>,
    client: &mut SlotClient,
    db: u32,
    keys: &[Vec<u8>],
) -> Result<T> {
    if matches!(outcome, Err(Error::RetriesExhausted { .. })) {
        return outcome;
    }
    let remove: Vec<_> = keys.iter().map(|key| KeyedCommand { key, words: vec![b"UNLINK", key] }).collect();
    let removed = client.call_all(db, &remove);
    outcome.and_then(|value| removed.map(|_| value))
}

/// Runs the next step of each ticket.
pub(super) fn run_steps(client: &mut SlotClient, db: u32, tickets: &mut [Ticket]) -> Result<Outcomes> {
    let numbers: Vec<_> = tickets.iter().map(|ticket| (ticket.steps + 1).to_string()).collect();
    let mut commands = Vec::new();
    for (ticket, number) in tickets.iter().zip(&numbers) {
        let mut words: Vec<&[u8]> =
            vec![b"EVAL", SCRIPT, b"1", &ticket.name, number.as_bytes(), TEMPORARY_TTL_MS];
        words.extend(ticket.writes.iter().flat_map(|write| &write.arguments).map(Vec::as_slice));
        commands.push(KeyedCommand { key: &ticket.name, words });
    }
    let mut retry = Retry::default();
    let (outcomes, replies) = 'attempt: loop {
        let replies = client.try_all(db, &commands)?;
        let mut outcomes = Outcomes::default();
        // A script that was aborted has not recorded its progress.
        let is_repeatable = !replies.iter().any(|reply| matches!(reply, Reply::Error(_)));
        for (ticket, reply) in tickets.iter().zip(&replies) {
            match ticket.outcomes(reply) {
                Err(error) if is_repeatable && lacks_memory(reply.bytes()) => {
                    retry.await_memory(error)?;
                    continue 'attempt;
                }
                of_ticket => outcomes += of_ticket?,
            }
        }
        break (outcomes, replies);
    };
    for (ticket, reply) in tickets.iter_mut().zip(replies) {
        ticket.steps += 1;
        let writes = ticket.writes.drain(..).zip(reply.bytes());
        ticket.moved.extend(writes.filter(|(_, letter)| **letter == b'm').map(|(write, _)| write));
    }
    Ok(outcomes)
}

/// Whether a step may succeed when its shard gets more memory. A script's first write names `maxmemory`, whichever limit was reached.
fn lacks_memory(reply: &[u8]) -> bool {
    lacks_server_memory(reply) || reply.ends_with(kvorum_keyspace::Error::OVER_MAX_MEMORY.text())
}

/// Empties every shard. A flush also removes the tickets of earlier attempts, so a delayed one cannot delete restored keys.
pub(super) fn flush_all(client: &mut SlotClient) -> Result<()> {
    const CREATE: &[u8] = b"#!lua flags=allow-oom\nreturn redis.call('SET', KEYS[1], '', 'PX', ARGV[1])";
    const FLUSH: &[u8] = b"\
        if redis.call('DEL', KEYS[1]) == 0 then return redis.error_reply('TRYAGAIN the ticket was evicted') end \
        return redis.call('FLUSHALL')";
    client.on_every_shard(|connection, slots, shard| {
        let ticket = temporary_key(slots.owned_by(shard).next().ok_or(TargetError::NoSlots(shard))?);
        connection.call(&[b"EVAL", CREATE, b"1", &ticket, TEMPORARY_TTL_MS])?;
        connection.call(&[b"EVAL", FLUSH, b"1", &ticket]).map(drop)
    })
}

/// A new name in a slot. Imports and exports do not take such a key for data.
pub(super) fn temporary_key(slot: Slot) -> Vec<u8> {
    format!("{PREFIX}{}}}:{}", hash_tag(slot), unique_id()).into()
}

/// A hash tag of a slot.
fn hash_tag(slot: Slot) -> &'static str {
    /// The numbers below this one reach every slot.
    const TAG_LIMIT: u32 = 110_000;
    static TAGS: LazyLock<Vec<String>> = LazyLock::new(|| {
        let mut tags = vec![String::new(); SLOTS.into()];
        for tag in (0..TAG_LIMIT).map(|number| number.to_string()) {
            let slot = slot_of(tag.as_bytes());
            tags[slot.index()] = tag;
        }
        tags
    });
    &TAGS[slot.index()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_slot_has_temporary_keys() {
        for slot in (0..SLOTS).filter_map(Slot::new) {
            assert_eq!(slot_of(&temporary_key(slot)), slot);
        }
    }

    #[test]
    fn a_failure_names_the_key_of_its_write() {
        let mut ticket = Ticket::new(slot_of(b"a"));
        ticket.writes =
            ["a", "b", "c\n"].map(|key| EncodedWrite { subject: key.into(), arguments: Vec::new() }).into();
        let error = ticket.outcomes(&Reply::String("wk!OOM".into())).unwrap_err();
        assert_eq!(error.to_string(), r#"cannot restore key "c\n": OOM"#);
        let outcomes = ticket.outcomes(&Reply::String("wew".into())).unwrap();
        assert_eq!((outcomes.written, outcomes.kept, outcomes.expired), (2, 0, 1));
    }
}
