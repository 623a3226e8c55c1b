//! The two state machines of Kvorum behind one interface.

use crate::recording::{Entry, Recording};
use crate::transcript::Transcript;
use anyhow::Result;
use kvorum_cluster::{MetaError, MetaMachine, ShardMachine};

/// The state of a recorded group.
pub(crate) enum Machine {
    Meta(MetaMachine),
    Shard(Box<ShardMachine>),
}

impl Machine {
    /// The state before the first entry.
    pub(crate) fn new(recording: &Recording) -> Machine {
        if recording.is_meta() { Machine::Meta(MetaMachine::new()) } else { Machine::Shard(Box::default()) }
    }

    pub(crate) fn restore(recording: &Recording, mut snapshot: &[u8]) -> Result<Machine> {
        Ok(match recording.is_meta() {
            true => Machine::Meta(MetaMachine::restore(snapshot)?),
            false => Machine::Shard(Box::new(ShardMachine::restore(&mut snapshot)?)),
        })
    }

    pub(crate) fn applied(&self) -> Option<u64> {
        match self {
            Machine::Meta(meta) => meta.applied(),
            Machine::Shard(shard) => shard.applied(),
        }
    }

    /// The content of a snapshot of this state.
    pub(crate) fn snapshot(&self) -> Vec<u8> {
        match self {
            Machine::Meta(meta) => meta.snapshot(),
            Machine::Shard(shard) => shard.snapshot().dump(),
        }
    }

    /// Applies an entry, and returns its [outcome](Entry::outcome).
    pub(crate) fn apply(&mut self, index: usize, Entry { term, content, .. }: &Entry) -> Result<Vec<u8>> {
        let (index, mut transcript) = (index as u64, Transcript::default());
        match self {
            Machine::Meta(meta) => {
                match if content.is_empty() { meta.advance(index) } else { meta.apply(index, content) } {
                    Err(MetaError::Refused(_)) => transcript.event("refused".to_owned()),
                    applied => applied?,
                }
                transcript.event(String::from_utf8(meta.snapshot())?);
            }
            Machine::Shard(shard) => {
                match content.is_empty() {
                    true => shard.advance(index, *term)?,
                    false => shard.apply(index, *term, content, &mut transcript)?,
                }
                let (checksum, bytes) = (shard.checksum(), shard.keyspace().used_memory());
                transcript.event(format!("checksum {checksum:016x}, {bytes} bytes"));
                if let Some(migration) = shard.last_move() {
                    let migration = serde_json::to_string(migration)?;
                    transcript.event(format!("migration {migration}, {} bytes staged", shard.staged_bytes()));
                }
                let sessions = shard.sessions();
                // The ID of a session is the index of the entry that opened it.
                for id in (0..=index).take_while(|_| !sessions.is_empty()).filter(|id| sessions.contains(*id))
                {
                    let state = if sessions.is_open(id) { "open" } else { "closed" };
                    transcript.event(format!("session {id} is {state}"));
                }
            }
        }
        Ok(transcript.finish())
    }
}
