//! Sends commands to whichever shard owns their keys, through failovers and slot migrations.
//!
//! Contract: a command may run more than once, and the commands of one call run in no particular order.

use std::collections::BTreeMap;
use std::sync::Arc;

use kvorum_resp::client::Reply;

use super::{Leader, Target};
use crate::error::{Context, Error, Result};
use crate::net::access::Address;
use crate::net::connection::Connection;
use crate::net::retry::Retry;
use crate::net::slots::Slots;

pub(crate) struct SlotClient {
    target: Arc<Target>,
    leaders: Vec<Leader>,
    /// Rotates through the servers that are asked for the slot map, because any of them may be down or out of date.
    refreshes: usize,
}

/// A command, and the key that routes it.
pub(crate) struct KeyedCommand<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) words: Vec<&'a [u8]>,
}

impl SlotClient {
    pub(crate) fn new(target: &Arc<Target>) -> SlotClient {
        SlotClient { target: Arc::clone(target), leaders: target.leaders(), refreshes: 0 }
    }

    /// The target with the latest known slot map.
    pub(crate) fn target(&self) -> &Target {
        &self.target
    }

    /// The target with a slot map that was just read.
    pub(crate) fn current_target(&mut self) -> Result<&Target> {
        self.on_every_shard(|connection, _, _| connection.call(&["PING"]).map(drop))?;
        Ok(self.target())
    }

    /// Runs commands in a database, and returns their replies in order.
    pub(crate) fn call_all(&mut self, db: u32, commands: &[KeyedCommand<'_>]) -> Result<Vec<Reply>> {
        let checked = |reply| match reply {
            Reply::Error(error) => Err(error.into()),
            reply => Ok(reply),
        };
        self.try_all(db, commands)?.into_iter().map(checked).collect()
    }

    /// Like [`call_all`](Self::call_all), but a permanent rejection is returned as that command's reply.
    pub(crate) fn try_all(&mut self, db: u32, commands: &[KeyedCommand<'_>]) -> Result<Vec<Reply>> {
        let mut replies = vec![None; commands.len()];
        self.retrying(|client| {
            let mut unanswered = BTreeMap::<_, Vec<_>>::new();
            for (command, reply) in commands.iter().zip(&mut replies).filter(|(_, reply)| reply.is_none()) {
                unanswered
                    .entry(client.target.slots.shard_of(db, command.key))
                    .or_default()
                    .push((command, reply));
            }
            for (shard, calls) in unanswered {
                client.leaders[shard].attempt(|connection| pipeline(connection, db, calls))?;
            }
            Ok(())
        })?;
        Ok(replies.into_iter().flatten().collect())
    }

    /// Runs `work` on each shard's leader, with the slot map and the shard's index. Starts over until a pass sees no slot change its owner.
    pub(crate) fn on_every_shard(
        &mut self,
        mut work: impl FnMut(&mut Connection, &Slots, usize) -> Result<()>,
    ) -> Result<()> {
        loop {
            let is_stable = self.retrying(|client| {
                let visited = Arc::clone(&client.target);
                for (shard, leader) in client.leaders.iter_mut().enumerate() {
                    leader.attempt(|connection| {
                        connection.select(0)?;
                        work(connection, &visited.slots, shard)
                    })?;
                }
                client.refresh(Some(client.leaders[0].nodes[0].clone()))?;
                let slots = &client.target.slots;
                let has_same_shards =
                    slots.nodes.iter().zip(&visited.slots.nodes).all(|(now, then)| then.contains(&now[0]));
                Ok(has_same_shards && slots.fingerprint() == visited.slots.fingerprint())
            })?;
            if is_stable {
                return Ok(());
            }
        }
    }

    fn retrying<T>(&mut self, mut work: impl FnMut(&mut SlotClient) -> Result<T>) -> Result<T> {
        let mut retry = Retry::default();
        loop {
            let error = match work(self) {
                Ok(outcome) => return Ok(outcome),
                Err(error) => error,
            };
            let redirect = error.reply().and_then(|reply| reply.moved_to()?.parse().ok());
            retry.after(error)?;
            // If this server cannot help, the next attempt fails too, and another one is asked.
            _ = self.refresh(redirect);
        }
    }

    /// Reads the slot map again, from this server or the next in turn.
    fn refresh(&mut self, server: Option<Address>) -> Result<()> {
        if !self.target.slots.is_cluster {
            return Ok(());
        }
        self.refreshes += 1;
        let nodes: Vec<_> = self.target.slots.nodes.iter().flatten().collect();
        let server = server.as_ref().unwrap_or(nodes[self.refreshes % nodes.len()]);
        let access = self.target.access.clone();
        let slots = Slots::read(&mut Connection::open(server, &access)?)?;
        self.target = Arc::new(Target { access, seed: self.target.seed.clone(), slots, ..*self.target });
        self.leaders = self.target.leaders();
        Ok(())
    }
}

fn pipeline(
    connection: &mut Connection,
    db: u32,
    calls: Vec<(&KeyedCommand<'_>, &mut Option<Reply>)>,
) -> Result<()> {
    connection.select(db)?;
    for (command, _) in &calls {
        connection.client.queue(&command.words);
    }
    for (command, reply) in calls {
        *reply = match connection.client.read_reply().map_err(Error::from) {
            Err(error) if error.is_permanent_rejection() => error.reply().cloned().map(Reply::Error),
            outcome => {
                Some(outcome.on_server(&String::from_utf8_lossy(command.words[0]), &connection.address)?)
            }
        };
    }
    Ok(())
}
