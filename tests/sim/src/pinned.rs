//! Compares backups of the shards that a pinned database leaves and reaches.
//!
//! A backup here is a shard's snapshot, written and restored. The protocol that cuts all shards at once needs sockets,
//! so only the life-cycle test on real servers has it.

use kvorum_cluster::{Phase, ShardMachine, ShardSnapshot};
use kvorum_keyspace::{SLOTS, Slot, lookup, pinned_databases};
use kvorum_resp::{Protocol, RespSink};
use std::collections::BTreeMap;

#[derive(Default)]
pub(crate) struct Migrations {
    /// By the ID of each unfinished migration: its source, in the last state in which it owned the slots.
    sources: BTreeMap<u64, ShardSnapshot>,
    /// The keys that have arrived unchanged.
    pub(crate) compared_keys: usize,
}

impl Migrations {
    /// Takes each state of each shard once, in the order of its log.
    pub(crate) fn observe(&mut self, machine: &ShardMachine) -> Result<(), String> {
        let keyspace = machine.keyspace();
        let databases = || pinned_databases(keyspace.databases());
        if let Some((db, _)) = databases().find(|(db, home)| keyspace.len(*db) > 0 && !machine.owns(*home)) {
            return Err(format!("a database lives on one shard: {db} has keys without its home slot"));
        }
        let Some(last) = machine.last_move().filter(|_| keyspace.databases() > 1) else { return Ok(()) };
        if last.phase == Phase::Sending {
            self.sources.insert(last.id, machine.snapshot());
        } else if last.phase == Phase::Arrived
            && let Some(source) = self.sources.remove(&last.id)
        {
            let (source, target) = (restored(&source)?, restored(&machine.snapshot())?);
            for (db, _) in databases().filter(|(_, home)| last.slots.contains(*home)) {
                let (sent, arrived) = (contents(&source, db)?, contents(&target, db)?);
                if sent != arrived {
                    return Err(format!("a database migrates whole: {db} was {sent:?}, and is {arrived:?}"));
                }
                self.compared_keys += sent.len();
            }
        }
        Ok(())
    }
}

fn restored(snapshot: &ShardSnapshot) -> Result<ShardMachine, String> {
    ShardMachine::restore(&mut snapshot.dump().as_slice())
        .map_err(|error| format!("backups restore: {error}"))
}

/// The DUMP of each key.
fn contents(machine: &ShardMachine, db: u16) -> Result<BTreeMap<String, String>, String> {
    let dump = lookup(b"dump").expect("DUMP is a command");
    let slots = (0..SLOTS).filter_map(Slot::new);
    let keys = slots.flat_map(|slot| machine.keyspace().keys_in_slot(db, slot, usize::MAX));
    keys.map(|key| {
        let mut reply = RespSink::new(Protocol::Resp2);
        let read = machine.read(db, machine.clock_ms(), dump, &[b"DUMP", &key], &mut reply);
        read.map_err(|refusal| format!("the owner serves database {db}: {refusal:?}"))?;
        Ok((key.escape_ascii().to_string(), reply.bytes().escape_ascii().to_string()))
    })
    .collect()
}
