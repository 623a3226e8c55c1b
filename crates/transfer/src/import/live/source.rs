//! A running source and its masters.

use crate::destination::Target;
use crate::error::{Result, SourceError};
use crate::net::access::{Access, Address};
use crate::net::connection::Connection;
use crate::net::keyspace::Deadlines;
use crate::net::slots::Slots;

pub(super) struct Source {
    seed: Address,
    access: Access,
    pub(super) slots: Slots,
    pub(super) deadlines: Deadlines,
}

impl Source {
    pub(super) fn discover(seed: &Address, access: Access) -> Result<Source> {
        let mut connection = Connection::open(seed, &access)?;
        let (slots, deadlines) = (Slots::read(&mut connection)?, Deadlines::of(&mut connection)?);
        let source = Source { seed: seed.clone(), access, slots, deadlines };
        source.check_slots()?;
        Ok(source)
    }

    pub(super) fn masters(&self) -> usize {
        self.slots.shards()
    }

    pub(super) fn connect(&self, master: usize) -> Result<Connection> {
        Connection::open(&self.slots.nodes[master][0], &self.access)
    }

    /// Describes the streams. An import can continue only with the same ones.
    pub(super) fn layout(&self) -> String {
        match self.slots.is_cluster {
            true => format!("a cluster with the slots {:016x}", self.slots.fingerprint()),
            false => "a server".to_owned(),
        }
    }

    pub(super) fn name(&self) -> String {
        format!("{} at {}", self.layout(), self.seed)
    }

    /// Refuses a source that is a port of the target, because --flush would delete its data.
    pub(super) fn check_apart_from(&self, target: &Target) -> Result<()> {
        // An endpoint has a run ID of its own, and names no replicas.
        for field in ["run_id", "kvorum_cluster_id"] {
            let id = self.connect(0)?.info("server", field)?;
            if id.is_some_and(|id| target.ids(field).contains(&id)) {
                return Err(SourceError::IsTarget.into());
            }
        }
        Ok(())
    }

    /// Fails with [`SourceError::SlotMigration`] when slots have moved or are moving.
    pub(super) fn check_slots(&self) -> Result<()> {
        for master in (0..self.masters()).filter(|_| self.slots.is_cluster) {
            let mut connection = self.connect(master)?;
            let has_moved = Slots::read(&mut connection)?.fingerprint() != self.slots.fingerprint();
            if has_moved {
                return Err(SourceError::SlotMigration.into());
            }
            // Only the two nodes of a migration show it.
            let nodes = match connection.call(&["CLUSTER", "NODES"]) {
                Err(error) if error.is_permanent_rejection() => continue,
                nodes => nodes?.text(),
            };
            if nodes.contains("->-") || nodes.contains("-<-") {
                return Err(SourceError::SlotMigration.into());
            }
        }
        Ok(())
    }
}
