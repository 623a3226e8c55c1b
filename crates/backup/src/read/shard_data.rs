//! The data of one shard of a running cluster, collected from the shards of a backup that had its slots.

use crate::manifest::ShardFile;
use crate::read::Backup;
use anyhow::{Result, anyhow, ensure};
use kvorum_cluster::{Configure, ShardMachine};
use std::io;

/// A shard's state, in memory.
pub struct ShardData {
    /// The state.
    pub machine: ShardMachine,
    /// The backup's shards from which it has keys. It has the function libraries of the first.
    pub sources: Vec<u16>,
    /// The length of its snapshot content.
    pub bytes: u64,
    /// The CRC-32C of that content.
    pub checksum: u32,
}

impl Backup<'_> {
    /// Reads the keys of the configuration's slots and their pinned databases, whichever shards had them at the time of the backup.
    ///
    /// # Errors
    /// When a file is corrupt, or the backup is of an unrelated cluster.
    pub fn shard_data(&self, configuration: &Configure) -> Result<ShardData> {
        let slots = &configuration.slots;
        let mut files: Vec<&ShardFile> =
            self.manifest.shards.iter().filter(|file| !file.slots.within(slots).is_empty()).collect();
        files.sort_by_key(|file| file.shard != configuration.shard.0);
        let mut machine = ShardMachine::new().succeeded_by(configuration.clone());
        for (position, file) in files.iter().enumerate() {
            let mut source = self.load(file, slots)?;
            let fits = |old: &Configure| {
                old.hash_seed == configuration.hash_seed && old.databases <= configuration.databases
            };
            ensure!(
                source.configured().is_some_and(fits),
                "{} is a backup of an unrelated cluster, or of one with more databases; recover with --empty, then \
                 use `kvorum import`",
                self.location()
            );
            if position > 0 {
                source.remove_libraries();
            }
            machine.absorb(source).map_err(|error| anyhow!("{}", error.text().escape_ascii()))?;
        }
        let mut measure = Measure::default();
        machine.snapshot().write(&mut measure)?;
        let sources = files.iter().map(|file| file.shard).collect();
        Ok(ShardData { machine, sources, bytes: measure.bytes, checksum: measure.checksum })
    }
}

#[derive(Default)]
struct Measure {
    bytes: u64,
    checksum: u32,
}

impl io::Write for Measure {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.bytes += data.len() as u64;
        self.checksum = crc32c::crc32c_append(self.checksum, data);
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
