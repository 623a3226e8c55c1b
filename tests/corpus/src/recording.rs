//! The log and the snapshots of one Raft group, and their file: RESP arrays one after the other, compressed with gzip.

use anyhow::{Context, Result, bail, ensure};
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use kvorum_testkit::client::{connection::encode, reply::Reply};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::Path;

/// The whole log of a group, and some of its snapshots.
#[derive(Clone, Debug, Default)]
pub struct Recording {
    /// The name of its file, without `.gz`. The name of the meta group's recording ends with `meta`.
    pub name: String,
    /// All entries; the position of an entry is its index.
    pub entries: Vec<Entry>,
    /// Snapshots, ascending by index.
    pub snapshots: Vec<Snapshot>,
}

/// An entry of the log.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The term of its leader.
    pub term: u64,
    /// Its content; empty for an entry of Raft itself.
    pub content: Vec<u8>,
    /// The replies to its commands, and the checksum and the accounted size after it.
    pub outcome: Vec<u8>,
}

/// The content of a snapshot.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// Index of the last entry in it.
    pub index: usize,
    /// The state of the group.
    pub content: Vec<u8>,
}

impl Recording {
    /// All recordings of a level, in the order of their names.
    ///
    /// # Errors
    /// When there is none, or one cannot be read.
    pub fn of_level(level: u16) -> Result<Vec<Recording>> {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("level-{level}"));
        let files = fs::read_dir(&folder).with_context(|| folder.display().to_string())?;
        let mut paths = files.map(|file| Ok(file?.path())).collect::<Result<Vec<_>>>()?;
        paths.sort();
        ensure!(!paths.is_empty(), "{} is empty", folder.display());
        paths.iter().map(|path| Recording::load(path).with_context(|| path.display().to_string())).collect()
    }

    /// Whether it is the recording of a meta group, not of a shard.
    pub fn is_meta(&self) -> bool {
        self.name.ends_with("meta")
    }

    fn load(path: &Path) -> Result<Recording> {
        let mut bytes = Vec::new();
        GzDecoder::new(File::open(path)?).read_to_end(&mut bytes)?;
        let name = path.file_stem().context("no name")?.to_string_lossy().into_owned();
        let (mut recording, mut rest) = (Recording { name, ..Recording::default() }, bytes.as_slice());
        while !rest.is_empty() {
            let Some((Reply::Array(fields), len)) = Reply::parse(rest)? else { bail!("a record is cut off") };
            rest = &rest[len..];
            let number = |text: &[u8]| anyhow::Ok(std::str::from_utf8(text)?.parse::<u64>()?);
            match fields.iter().filter_map(Reply::bytes).collect::<Vec<_>>()[..] {
                [b"entry", term, content, outcome] => recording.entries.push(Entry {
                    term: number(term)?,
                    content: content.to_vec(),
                    outcome: outcome.to_vec(),
                }),
                [b"snapshot", index, content] => recording
                    .snapshots
                    .push(Snapshot { index: number(index)?.try_into()?, content: content.to_vec() }),
                _ => bail!("a record is neither an entry nor a snapshot"),
            }
        }
        Ok(recording)
    }

    pub(crate) fn save(&self, folder: &Path) -> Result<()> {
        let file = File::create(folder.join(format!("{}.gz", self.name)))?;
        let mut out = GzEncoder::new(file, Compression::best());
        for Entry { term, content, outcome } in &self.entries {
            out.write_all(&encode(&[b"entry", term.to_string().as_bytes(), content, outcome]))?;
        }
        for Snapshot { index, content } in &self.snapshots {
            out.write_all(&encode(&[b"snapshot", index.to_string().as_bytes(), content]))?;
        }
        out.finish()?;
        Ok(())
    }
}
