//! Finds and changes which server leads a shard, and which shard owns a key.

use anyhow::{Context, Result, ensure};

use super::{Cluster, succeed};
use crate::client::migrate_slots;
use crate::client::slots::{key_in, slot_of};
use crate::fault::Fault;
use crate::wait;

impl Cluster {
    /// Waits until all servers that are not killed, paused or partitioned agree that one of them leads a
    /// shard, and returns its number.
    ///
    /// # Errors
    /// After [`wait::TIMEOUT`].
    pub async fn leader_of(&self, shard: u16) -> Result<u16> {
        let what = format!("shard {shard} has a leader");
        let leader = wait::until(&what, async || self.map.leader(&self.healthy(), shard).await).await?;
        Ok(self.server_of(&leader))
    }

    /// A healthy server that does not lead a shard.
    ///
    /// # Errors
    /// When the shard has no leader, or no follower.
    pub async fn follower_of(&self, shard: u16) -> Result<u16> {
        let leader = self.leader_of(shard).await?;
        self.healthy().into_iter().find(|server| *server != leader).context("no follower runs")
    }

    /// Transfers the leadership of a shard to a server, unless that leads it already.
    ///
    /// # Errors
    /// When the server does not lead after [`wait::TIMEOUT`].
    pub async fn transfer(&self, shard: u16, to: u16) -> Result<()> {
        let mut handover = self.kvorum(&["cluster", "handover", "--server", &self.peer_addr(to)]);
        handover.args(["--shard", &shard.to_string(), "--to", &self.addr(to, shard)]);
        wait::until(&format!("server {to} leads shard {shard}"), async || {
            if self.leader_of(shard).await? != to {
                succeed(&mut handover)?;
            }
            ensure!(self.leader_of(shard).await? == to, "another server leads");
            Ok(())
        })
        .await
    }

    /// A key with this prefix that a shard owns now.
    ///
    /// # Errors
    /// When the shard has no leader or no slots.
    pub async fn key_on(&self, shard: u16, prefix: &str) -> Result<String> {
        let slots = wait::until(&format!("shard {shard} has slots"), async || {
            self.map.slots_of(&self.healthy(), shard).await.ok().filter(|slots| !slots.is_empty())
        })
        .await?;
        Ok(key_in(prefix, 0, |slot| slots.iter().any(|&(first, last)| (first..=last).contains(&slot))))
    }

    /// The shard that owns a key.
    ///
    /// # Errors
    /// When its slot has no leader after [`wait::TIMEOUT`].
    pub async fn shard_of_key(&self, key: &str) -> Result<u16> {
        let slot = slot_of(key.as_bytes());
        wait::until(&format!("slot {slot} has a leader"), async || {
            let ranges = self.map.ranges(&self.healthy()).await.ok()?;
            let range = ranges.iter().find(|range| (range.first..=range.last).contains(&slot))?;
            Some(self.map.shard_of(&range.leader))
        })
        .await
    }

    /// Migrates the slot of a key to a shard, and waits until that shard owns it.
    ///
    /// # Errors
    /// When the slot has not moved after [`wait::TIMEOUT`].
    pub async fn migrate_key(&self, key: &str, to: u16) -> Result<()> {
        let from = self.shard_of_key(key).await?;
        if from == to {
            return Ok(());
        }
        let slot = slot_of(key.as_bytes());
        // The request is rejected while the previous migration is finishing.
        wait::until(&format!("slot {slot} starts to migrate"), async || {
            let source = self.addr(self.leader_of(from).await?, from);
            let target = self.addr(self.leader_of(to).await?, to);
            anyhow::Ok(migrate_slots(&source, &target, (slot, slot)).await?)
        })
        .await?;
        let has_moved = async || self.shard_of_key(key).await.is_ok_and(|shard| shard == to);
        wait::until(&format!("shard {to} owns slot {slot}"), has_moved).await
    }

    /// The running servers that no inflicted fault pauses or isolates.
    fn healthy(&self) -> Vec<u16> {
        let mut servers = self.running();
        servers.retain(|&server| {
            let faults = [Fault::Freeze(server), Fault::Unplug(server), Fault::split(&self.map, &[server])];
            !faults.iter().any(|fault| self.harmed.contains(fault))
        });
        servers
    }
}
