//! Finds a backup in a store, and reads its shards.

pub(crate) mod shard_data;
pub(crate) mod visit;

use crate::manifest::{BLOCK_BYTES, MANIFEST, MANIFEST_BYTES, Manifest, ShardFile};
use crate::restore::rules::CrossSlotRules;
use crate::store::Store;
use anyhow::{Context, Result, anyhow, ensure};
use kvorum_cluster::{Loading, ShardMachine, SlotSet};
use kvorum_keyspace::{Purpose, SLOTS, StoredKey, Tally, placement_slot};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// A backup with a manifest.
pub struct Backup<'a> {
    pub(crate) store: &'a Store,
    /// Its folder with a `/`; empty when the store is the folder.
    pub(crate) folder: String,
    /// The manifest.
    pub manifest: Manifest,
}

/// The result of reading all data of a backup.
#[derive(Clone, Debug)]
pub struct VerifyReport {
    /// The accounted bytes of each slot. A database above 0 counts as part of its home slot.
    pub(crate) slots: Vec<Tally>,
    /// The highest feature level of the cluster and its shards.
    pub(crate) level: u16,
    /// The number of databases. The shards differ in it while pinned databases are being enabled.
    pub(crate) database_count: u16,
    /// The databases that have keys.
    pub(crate) databases: BTreeMap<u16, DatabaseSize>,
    /// Each shard without its keys, as snapshot content.
    pub(crate) bare_shards: Vec<Vec<u8>>,
    pub(crate) cross_slot_rules: CrossSlotRules,
}

#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct DatabaseSize {
    keys: u64,
    pub(crate) tally: Tally,
}

impl VerifyReport {
    pub(crate) fn empty(level: u16) -> VerifyReport {
        VerifyReport {
            slots: vec![Tally::default(); SLOTS.into()],
            level,
            database_count: 1,
            databases: BTreeMap::new(),
            bare_shards: Vec::new(),
            cross_slot_rules: CrossSlotRules::default(),
        }
    }

    /// A line with the number of keys in each database; empty if only database 0 has any.
    pub fn describe_databases(&self) -> String {
        if self.last_database() == 0 {
            return String::new();
        }
        let counts = self.databases.iter().map(|(db, size)| format!("{} in database {db}", size.keys));
        format!("Keys: {}.\n", Vec::from_iter(counts).join(", "))
    }

    /// The highest database that has a key.
    pub(crate) fn last_database(&self) -> u16 {
        self.databases.last_key_value().map_or(0, |(db, _)| *db)
    }

    /// The accounted bytes of these slots at a feature level.
    pub(crate) fn bytes_in(&self, slots: &SlotSet, level: u16) -> u64 {
        slots.iter().map(|slot| self.slots[slot.index()].bytes_at(level)).sum()
    }

    /// The shard at this position of the manifest, without its keys.
    pub(crate) fn bare_shard(&self, position: usize) -> Result<ShardMachine> {
        Ok(ShardMachine::restore(&mut self.bare_shards[position].as_slice())?)
    }
}

impl<'a> Backup<'a> {
    pub(crate) fn folders(store: &Store) -> Result<Vec<String>> {
        if store.len(MANIFEST)?.is_some() {
            return Ok(vec![String::new()]);
        }
        let dated = store
            .folders()?
            .into_iter()
            .filter(|folder| folder.starts_with(|first: char| first.is_ascii_digit()));
        Ok(dated.map(|folder| folder + "/").collect())
    }

    pub(crate) fn open(store: &'a Store, folder: String) -> Result<Option<Backup<'a>>> {
        let name = format!("{folder}{MANIFEST}");
        let Some(len) = store.len(&name)? else { return Ok(None) };
        ensure!(len <= MANIFEST_BYTES, "{} is larger than {MANIFEST_BYTES} bytes", store.location(&name));
        let manifest =
            Manifest::decode(&store.read(&name, 0, len as usize)?).with_context(|| store.location(&name))?;
        Ok(Some(Backup { store, folder, manifest }))
    }

    /// Its folder, for people.
    pub fn location(&self) -> String {
        self.store.location(&self.folder)
    }

    /// Checks every byte and builds every value, one at a time.
    ///
    /// # Errors
    /// Names the file and the offset of the first fault.
    pub fn verify(&self) -> Result<VerifyReport> {
        let _progress = self.store.reads.show("Verifying", self.manifest.bytes());
        let mut report = VerifyReport::empty(self.manifest.level);
        for file in &self.manifest.shards {
            let mut keys = 0;
            let mut tables = BTreeMap::<_, Tally>::new();
            let mut count = |key: &StoredKey<'_>| {
                if file.slots.contains(placement_slot(key.db, key.slot)) {
                    tables.entry((key.db, key.slot)).or_default().change(Tally::default(), key.tally());
                    report.databases.entry(key.db).or_default().keys += 1;
                    report.cross_slot_rules.add(key);
                    keys += 1;
                }
                Ok(())
            };
            let bare = self.load_for(file, Purpose::Visit(&mut count))?;
            let is_it =
                keys == file.keys && bare.applied() == Some(file.index) && bare.configured().is_some();
            ensure!(is_it, "{} does not match the manifest", self.store.location(&self.name_of(file)));
            for ((db, slot), table) in tables {
                report.slots[placement_slot(db, slot).index()].change(Tally::default(), table.with_slot());
                report.databases.entry(db).or_default().tally.change(Tally::default(), table.with_slot());
            }
            report.level = report.level.max(bare.level());
            report.database_count = report.database_count.max(bare.keyspace().databases());
            report.bare_shards.push(bare.snapshot().dump());
        }
        Ok(report)
    }

    /// Reads a shard with the keys of these slots, and with the databases that are pinned to them.
    pub(crate) fn load(&self, file: &ShardFile, slots: &SlotSet) -> Result<ShardMachine> {
        let slots = file.slots.within(slots);
        self.load_for(file, Purpose::Select(&mut |db, slot, _| slots.contains(placement_slot(db, slot))))
    }

    pub(crate) fn load_for(&self, file: &ShardFile, purpose: Purpose<'_>) -> Result<ShardMachine> {
        let mut content = self.content(file)?;
        let loaded = Loading::begin(&mut content).and_then(|loading| loading.finish(purpose));
        loaded.map_err(|error| {
            let place = format!("{} before offset {}", self.store.location(&content.name), content.offset);
            content.fault.unwrap_or_else(|| anyhow!(error).context(place))
        })
    }

    /// The term of a shard's last entry. Reads only the start of its file.
    pub(crate) fn term_of(&self, file: &ShardFile) -> Result<u64> {
        let mut content = self.content(file)?;
        let term = Loading::begin(&mut content).map(|loading| loading.term());
        term.map_err(|error| {
            content.fault.unwrap_or_else(|| anyhow!(error).context(self.store.location(&content.name)))
        })
    }

    /// Copies the shard files into a directory, and verifies their checksums.
    pub(crate) fn download(&self, dir: &Path) -> Result<()> {
        let _progress = self.store.reads.show("Downloading", self.manifest.bytes());
        for file in &self.manifest.shards {
            let path = dir.join(file.name());
            let mut content = self.content(file)?;
            let copied = File::create(&path).and_then(|mut out| io::copy(&mut content, &mut out));
            content.fault.map_or(Ok(()), Err)?;
            copied.with_context(|| format!("writing {}", path.display()))?;
        }
        Ok(())
    }

    fn name_of(&self, file: &ShardFile) -> String {
        self.folder.clone() + &file.name()
    }

    fn content(&self, file: &'a ShardFile) -> Result<Content<'a>> {
        let name = self.name_of(file);
        let shown = self.store.location(&name);
        let len = self.store.len(&name)?.with_context(|| format!("{shown} is missing"))?;
        ensure!(len == file.bytes, "{shown} ends at offset {len}, expected {} bytes", file.bytes);
        Ok(Content { store: self.store, name, file, offset: 0, block: io::Cursor::default(), fault: None })
    }
}

/// The bytes of a shard's file, as far as their checksums are right.
struct Content<'a> {
    store: &'a Store,
    name: String,
    file: &'a ShardFile,
    /// The end of the current block.
    offset: u64,
    block: io::Cursor<Vec<u8>>,
    /// Why a read has failed.
    fault: Option<anyhow::Error>,
}

impl Content<'_> {
    fn next_block(&mut self) -> Result<()> {
        let (offset, len) = (self.offset, (self.file.bytes - self.offset).min(BLOCK_BYTES as u64));
        let block = self.store.read(&self.name, offset, len as usize)?;
        ensure!(
            crc32c::crc32c(&block) == self.file.blocks[(offset / BLOCK_BYTES as u64) as usize],
            "{} is corrupt: checksum mismatch in the {len} bytes from offset {offset}",
            self.store.location(&self.name)
        );
        (self.offset, self.block) = (offset + len, io::Cursor::new(block));
        Ok(())
    }
}

impl Read for Content<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let is_read = self.block.position() == self.block.get_ref().len() as u64;
        if is_read
            && self.offset < self.file.bytes
            && let Err(fault) = self.next_block()
        {
            self.fault = Some(fault);
            return Err(io::ErrorKind::InvalidData.into());
        }
        self.block.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::tests::manifest;
    use crate::store::tests::{put, stores};

    #[test]
    fn only_the_blocks_before_a_fault_are_read() {
        let content: Vec<u8> = (0..251).cycle().take(2 * BLOCK_BYTES + 10).collect();
        for store in stores(&tempfile::tempdir().unwrap()) {
            put(&store, "1/manifest.json", manifest(&content).encode().as_bytes());
            let backup = Backup::open(&store, "1/".to_owned()).unwrap().unwrap();
            let file = &backup.manifest.shards[0];
            let read = |bytes: &[u8]| {
                put(&store, "1/shard-0.snapshot", bytes);
                let (mut content, mut read) = (backup.content(file)?, Vec::new());
                let outcome = content.read_to_end(&mut read);
                anyhow::Ok((read, outcome.err().and(content.fault).map(|fault| fault.to_string())))
            };
            assert!(backup.verify().unwrap_err().to_string().ends_with("1/shard-0.snapshot is missing"));
            assert!(read(&content).unwrap() == (content.clone(), None));
            assert!(
                read(&content[..100])
                    .err()
                    .unwrap()
                    .to_string()
                    .contains("1/shard-0.snapshot ends at offset 100")
            );
            let mut flipped = content.clone();
            flipped[BLOCK_BYTES + 5] ^= 1;
            let (before, fault) = read(&flipped).unwrap();
            assert!(before == content[..BLOCK_BYTES] && fault.unwrap().contains("from offset 4194304"));
        }
    }
}
