//! The manifest of a backup: the properties of the cluster, and the checksums of its files. Persisted and frozen.

use anyhow::{Context, Result, ensure};
use kvorum_cluster::{
    Durability, Lineage, Mode, NewerLevel, SettingValues, SlotSet, StoredUsers, Topology, VERSION,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The file's name.
pub(crate) const MANIFEST: &str = "manifest.json";

/// Most bytes of the file: enough for the checksums of a terabyte, and for all users.
pub(crate) const MANIFEST_BYTES: u64 = 64 << 20;

/// Bytes of a file that have one checksum.
pub(crate) const BLOCK_BYTES: usize = 4 << 20;

/// Format 2 adds `lineage` and `placement`.
const FORMAT: u32 = 2;

/// The content of the file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Manifest {
    /// The time of the cut, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The id of the cluster.
    pub cluster_id: String,
    /// Its feature level.
    pub level: u16,
    /// Its mode.
    pub mode: Mode,
    /// Its durability.
    pub durability: Durability,
    /// The replicas of each shard.
    pub replicas: u16,
    /// The settings of the whole cluster that were changed.
    pub settings: SettingValues,
    /// The users of ACL.
    pub users: StoredUsers,
    /// The shards.
    pub shards: Vec<ShardFile>,
    /// The clusters from which this one has its data.
    #[serde(default, skip_serializing_if = "Lineage::is_empty")]
    pub lineage: Lineage,
    /// The shards on each server, by peer address. Empty in format 1.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub placement: BTreeMap<String, Vec<u16>>,
}

/// The file of a shard, which holds its snapshot content.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardFile {
    /// The shard's number.
    pub shard: u16,
    /// Its slots.
    pub slots: SlotSet,
    /// The index of its last entry.
    pub index: u64,
    /// Its keys.
    pub keys: u64,
    /// The file's length.
    pub bytes: u64,
    /// The CRC-32C of each block of 4 MiB.
    pub blocks: Vec<u32>,
}

/// The file: a manifest, and the fields that every format has.
#[derive(Serialize, Deserialize)]
struct Envelope<T> {
    format: u32,
    /// The CRC-32C of the file with zeros in this field, in eight hex digits.
    checksum: String,
    backup: T,
}

const NO_CHECKSUM: &str = "00000000";

/// A time in milliseconds since the Unix epoch, for people.
pub fn utc(at_ms: u64) -> String {
    formatted(at_ms, "%Y-%m-%d %H:%M:%S UTC")
}

pub(crate) fn formatted(at_ms: u64, format: &str) -> String {
    chrono::DateTime::from_timestamp_millis(at_ms.cast_signed())
        .unwrap_or_default()
        .format(format)
        .to_string()
}

impl Manifest {
    /// The manifest of a cluster with this topology at the cut.
    pub(crate) fn of(topology: &Topology, at_ms: u64, shards: Vec<ShardFile>) -> Manifest {
        let replicas = topology
            .shards
            .iter()
            .map(|shard| shard.replicas.iter().filter(|replica| replica.stage.is_settled()).count());
        let placement = topology.servers.values().map(|server| {
            let hosted = topology
                .shards
                .iter()
                .filter(|shard| shard.members().any(|replica| replica.server == server.id));
            (server.peer_addr(), hosted.map(|shard| shard.id.0).collect())
        });
        Manifest {
            at_ms,
            cluster_id: topology.cluster_id.clone(),
            level: topology.level,
            mode: topology.mode,
            durability: topology.durability,
            replicas: topology.wanted_replicas.max(replicas.max().unwrap_or(1) as u16),
            settings: topology.settings.clone(),
            users: topology.users.clone(),
            shards,
            lineage: topology.lineage.clone(),
            placement: placement.collect(),
        }
    }

    /// Lines that describe the backup at this location.
    pub fn describe(&self, location: &str) -> String {
        let import = if kvorum_cluster::is_importing(&self.settings) {
            "An import was in progress. The backup contains its kvorum-import:{…} keys and may be missing \
             other keys.\n"
        } else {
            ""
        };
        format!(
            "Backup {location}\nCluster {} at {}: {} mode, shards: {}, keys: {}, bytes: {}.\n{import}",
            self.cluster_id,
            utc(self.at_ms),
            self.mode,
            self.shards.len(),
            self.keys(),
            self.bytes()
        )
    }

    /// Whether a restore with this shard count and mode keeps the shards. `None` stands for no change.
    pub(crate) fn has_shards(&self, count: Option<u16>, mode: Option<Mode>) -> bool {
        count.is_none_or(|count| usize::from(count) == self.shards.len())
            && mode.is_none_or(|mode| mode == self.mode)
    }

    /// The keys of all shards.
    pub fn keys(&self) -> u64 {
        self.shards.iter().map(|shard| shard.keys).sum()
    }

    /// The bytes of all shards.
    pub fn bytes(&self) -> u64 {
        self.shards.iter().map(|shard| shard.bytes).sum()
    }

    pub(crate) fn encode(&self) -> String {
        let envelope = Envelope { format: FORMAT, checksum: NO_CHECKSUM.to_owned(), backup: self };
        let text =
            serde_json::to_string_pretty(&envelope).expect("numbers and texts have a JSON form") + "\n";
        text.replacen(NO_CHECKSUM, &checksum(&text), 1)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Manifest> {
        let text = std::str::from_utf8(bytes).context("corrupt manifest")?;
        let any: Envelope<serde_json::Value> = serde_json::from_str(text).context("corrupt manifest")?;
        ensure!(
            any.format <= FORMAT,
            "backup format {} requires a version newer than Kvorum {VERSION}",
            any.format
        );
        ensure!(
            checksum(&text.replacen(&any.checksum, NO_CHECKSUM, 1)) == any.checksum,
            "corrupt manifest: checksum mismatch"
        );
        let manifest: Manifest = serde_json::from_value(any.backup).context("corrupt manifest")?;
        NewerLevel::check(manifest.level).context("the backup")?;
        let has_all_blocks =
            |file: &ShardFile| file.blocks.len() as u64 == file.bytes.div_ceil(BLOCK_BYTES as u64);
        ensure!(
            !manifest.shards.is_empty() && manifest.shards.iter().all(has_all_blocks),
            "invalid manifest: missing shards or checksums"
        );
        Ok(manifest)
    }
}

impl ShardFile {
    /// The file's name.
    pub(crate) fn name(&self) -> String {
        ShardFile::name_of(self.shard)
    }

    pub(crate) fn name_of(shard: u16) -> String {
        format!("shard-{shard}.snapshot")
    }

    /// Notes the next bytes of the file.
    pub(crate) fn add(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let filled = (self.bytes % BLOCK_BYTES as u64) as usize;
            let (now, later) = bytes.split_at(bytes.len().min(BLOCK_BYTES - filled));
            let before = if filled == 0 { None } else { self.blocks.pop() };
            self.blocks.push(crc32c::crc32c_append(before.unwrap_or(0), now));
            self.bytes += now.len() as u64;
            bytes = later;
        }
    }
}

fn checksum(text: &str) -> String {
    format!("{:08x}", crc32c::crc32c(text.as_bytes()))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn manifest(content: &[u8]) -> Manifest {
        let mut file =
            ShardFile { shard: 0, slots: SlotSet::all(), index: 7, keys: 2, bytes: 0, blocks: Vec::new() };
        content.chunks(1_000_003).for_each(|piece| file.add(piece));
        Manifest {
            at_ms: 1_800_000_000_000,
            cluster_id: "c".repeat(32),
            level: 2,
            mode: Mode::Cluster,
            durability: Durability::QuorumFsync,
            replicas: 3,
            settings: SettingValues::from([("maxmemory".to_owned(), 100_000_000.into())]),
            users: StoredUsers::new(),
            shards: vec![file],
            lineage: Lineage::default(),
            placement: BTreeMap::new(),
        }
    }

    #[test]
    fn no_flipped_bit_and_no_lost_end_goes_unnoticed() {
        let text = manifest(b"data").encode().into_bytes();
        assert_eq!(Manifest::decode(&text).unwrap(), manifest(b"data"));
        for at in 0..text.len() {
            assert!(Manifest::decode(&text[..at]).is_err(), "cut at {at}");
            for bit in 0..8 {
                let mut flipped = text.clone();
                flipped[at] ^= 1 << bit;
                assert!(Manifest::decode(&flipped).is_err(), "bit {bit} of byte {at}");
            }
        }
    }

    #[test]
    fn the_placement_survives_the_encoding() {
        let placed = Manifest { placement: [("db1:7198".to_owned(), vec![0])].into(), ..manifest(b"") };
        assert!(placed.encode().contains("\"format\": 2"));
        assert_eq!(Manifest::decode(placed.encode().as_bytes()).unwrap(), placed);
    }

    #[test]
    fn a_later_format_or_level_names_the_version() {
        let error = |text: String| format!("{:#}", Manifest::decode(text.as_bytes()).unwrap_err());
        assert!(
            error(manifest(b"").encode().replace("\"format\": 2", "\"format\": 3"))
                .contains("requires a version newer than")
        );
        assert!(error(Manifest { level: 103, ..manifest(b"") }.encode()).contains("needs Kvorum 1.3"));
    }
}
