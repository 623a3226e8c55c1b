//! The file `applying` names the command that each replica is in the middle of, if that command could end the process. So the next start can
//! tell the operator which entry it was. See crates/node/FORMATS.md.
//!
//! A write to the file for every command would cost too much. It is made before a command that is long, runs a script or decodes a payload,
//! and after a panic. The file is never synced, and errors are ignored: no data depend on it.

use kvorum_cluster::ShardId;
use kvorum_keyspace::Command;
use kvorum_raft::disk::{Disk, DiskFile, ReadOnlyDisk};
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use tracing::warn;

const FILE: &str = "applying";

/// Each shard has a line of this length at its own place: index and command, filled with blanks.
const LINE_BYTES: usize = 64;

/// An entry that a server was applying when it ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Interrupted {
    /// The shard.
    pub shard: ShardId,
    /// The index of the entry in the shard's log.
    pub index: u64,
    /// The name of the command, in upper case.
    pub command: String,
}

impl fmt::Display for Interrupted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Interrupted { shard, index, command } = self;
        write!(
            f,
            "the last run crashed while applying command {command} in entry {index} of shard {shard}. If \
             this happens on every start, give the server more memory, or skip the entry: kvorum cluster \
             recover --skip-entry {shard}:{index}"
        )
    }
}

impl Interrupted {
    /// The entries that the last run in a data directory did not finish.
    pub fn in_dir(dir: &Path) -> Vec<Interrupted> {
        ReadOnlyDisk.open(&dir.join(FILE)).map(|file| Interrupted::in_file(&*file)).unwrap_or_default()
    }

    fn in_file(file: &dyn DiskFile) -> Vec<Interrupted> {
        let most = (usize::from(u16::MAX) + 1) * LINE_BYTES;
        let mut bytes = vec![0; file.len().map_or(0, |len| len as usize).min(most)];
        let _ = file.read_at(&mut bytes, 0);
        let entry = |(shard, line): (u16, &[u8])| {
            let (index, command) = std::str::from_utf8(line).ok()?.trim_end().split_once(' ')?;
            Some(Interrupted {
                shard: ShardId(shard),
                index: index.parse().ok()?,
                command: command.to_uppercase(),
            })
        };
        (0..=u16::MAX).zip(bytes.chunks(LINE_BYTES)).filter_map(entry).collect()
    }
}

/// The open file; nothing if it cannot be written.
#[derive(Clone, Default)]
pub(crate) struct Applying(Option<Arc<dyn DiskFile>>);

impl Applying {
    /// Opens the file in a data directory, logs what the last run left in it, and empties it.
    pub(crate) fn open(disk: &dyn Disk, dir: &Path) -> Applying {
        let path = dir.join(FILE);
        let applying = Applying(disk.open(&path).or_else(|_| disk.create(&path)).ok());
        for entry in applying.0.iter().flat_map(|file| Interrupted::in_file(&**file)) {
            warn!(shard = entry.shard.0, index = entry.index, command = entry.command, "{entry}");
            applying.write(entry.shard, format_args!(""));
        }
        applying
    }

    fn write(&self, shard: ShardId, text: fmt::Arguments<'_>) {
        let Some(file) = &self.0 else { return };
        let line = format!("{:1$.1$}\n", text.to_string(), LINE_BYTES - 1);
        let _ = file.write_at(line.as_bytes(), u64::from(shard.0) * LINE_BYTES as u64);
    }

    /// Begins an entry, which ends when the result is dropped.
    pub(crate) fn entry(&self, shard: ShardId, index: u64) -> Trail<'_> {
        Trail { file: self, shard, index, command: "", is_noted: false }
    }
}

/// Follows the commands of one entry.
pub(crate) struct Trail<'a> {
    file: &'a Applying,
    shard: ShardId,
    index: u64,
    command: &'static str,
    is_noted: bool,
}

impl Trail<'_> {
    /// This command is the next one.
    #[inline]
    pub(crate) fn begins(&mut self, command: &'static Command, is_long: bool) {
        let before = std::mem::replace(&mut self.command, command.name);
        let is_due = match self.is_noted {
            true => before != command.name,
            false => is_long || command.is_scripting() || command.has_payload(),
        };
        if is_due {
            self.note();
        }
    }

    fn note(&mut self) {
        self.is_noted = true;
        self.file.write(self.shard, format_args!("{} {}", self.index, self.command));
    }
}

impl Drop for Trail<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.note();
        } else if self.is_noted {
            self.file.write(self.shard, format_args!(""));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_keyspace::lookup;
    use kvorum_raft::disk::StdDisk;

    #[test]
    fn an_entry_that_did_not_end_is_named_once() {
        let dir = tempfile::tempdir().unwrap();
        let applying = Applying::open(&StdDisk, dir.path());
        let named = || Interrupted::in_dir(dir.path());
        let entry = |shard, index, command: &str| Interrupted {
            shard: ShardId(shard),
            index,
            command: command.to_owned(),
        };
        let mut trail = applying.entry(ShardId(5000), 17);
        trail.begins(lookup(b"set").unwrap(), false);
        assert_eq!(named(), []);
        trail.begins(lookup(b"setbit").unwrap(), true);
        assert_eq!(named(), [entry(5000, 17, "SETBIT")]);
        drop(trail);
        assert_eq!(named(), []);

        let panics = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            let mut trail = applying.entry(ShardId(1), 18);
            trail.begins(lookup(b"incr").unwrap(), false);
            panic!("a fault in a command");
        }));
        assert!(panics.is_err());
        assert_eq!(named(), [entry(1, 18, "INCR")]);
        Applying::open(&StdDisk, dir.path());
        assert_eq!(named(), []);
    }
}
