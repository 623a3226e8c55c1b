//! Finds the writes that the target's ACL would deny, without running them.
//!
//! A command that the user may run on a random key is checked once. Any other is checked with each of its keys.
//! Left out: Redis 6, which has no `redis.acl_check_cmd`.

use std::collections::BTreeMap;

use super::marker::{marker_name, unique_id};
use super::route::{Router, shown};
use super::{Leader, Target};
use crate::error::{Error, Result, TargetError};
use crate::format::rdb::Entry;
use crate::format::value::Value;

/// Returns the index of the first denied command. ARGV: each command, after the number of its words.
const FIRST_DENIED: &[u8] = b"\
local at, index = 1, 0
while at <= #ARGV do
  local stop = at + ARGV[at]
  local is_known, is_allowed = pcall(redis.acl_check_cmd, unpack(ARGV, at + 1, stop))
  if is_known and not is_allowed then return index end
  at, index = stop + 1, index + 1
end";
/// The size of the commands that one script checks.
const BATCH_BYTES: usize = 32 << 10;
/// Arguments other than keys are cut to this length, which keeps options intact.
const OPTION_BYTES: usize = 32;

/// The default has no target, and allows everything.
#[derive(Default)]
pub(crate) struct PermissionCheck {
    /// Each with the name of its shard's marker.
    leaders: Vec<(Leader, String)>,
    is_cluster: bool,
    /// For each command or subcommand so far, whether the user may run it on any key.
    is_unrestricted: BTreeMap<Vec<u8>, bool>,
    pending: Vec<Probe>,
    pending_bytes: usize,
}

struct Probe {
    name: String,
    words: Vec<Vec<u8>>,
    first_key: Option<usize>,
}

impl PermissionCheck {
    /// Begins with the commands that every transfer runs on its temporary keys.
    pub(crate) fn new(target: &Target, router: &Router, flushes: bool) -> Result<PermissionCheck> {
        let mut check = PermissionCheck {
            is_cluster: target.slots.is_cluster || router.has_hidden_shards,
            ..PermissionCheck::default()
        };
        // Each master of a Redis Cluster has its own users.
        let shards = if router.redis_version.is_some() { router.shards() } else { 1 };
        for shard in 0..shards {
            check.leaders.push((target.leader(shard), marker_name(&target.slots, shard)?));
        }
        check.require_on_marker(router, &["DEL", "EXISTS"])?;
        if flushes {
            check.require(router, 0, &[b"FLUSHALL"])?;
        }
        Ok(check)
    }

    /// Each command is a name and the arguments that follow the key.
    pub(crate) fn require_on_marker(&mut self, router: &Router, commands: &[&str]) -> Result<()> {
        let marker = self.leaders.first().map(|(_, marker)| marker.clone()).unwrap_or_default();
        for command in commands {
            let mut words: Vec<_> = command.split(' ').map(str::as_bytes).collect();
            words.insert(1, marker.as_bytes());
            self.require(router, 0, &words)?;
        }
        Ok(())
    }

    /// Requires the command with which a [`Sink`](super::sink::Sink) writes this key.
    pub(crate) fn require_key(&mut self, router: &Router, entry: &Entry) -> Result<()> {
        if !matches!(entry.value, Value::Text(_)) || entry.usage.is_some() {
            return self.require(router, entry.db, &[b"RESTORE", &entry.key, b"0", b""]);
        }
        let name = if self.is_cluster || entry.deadline_ms.is_some() { "SET" } else { "MSET" };
        self.require(router, entry.db, &[name.as_bytes(), &entry.key, b""])
    }

    /// A denial may be reported only by a later call, or by [`finish`](Self::finish).
    pub(crate) fn require(&mut self, router: &Router, db: u32, words: &[&[u8]]) -> Result<()> {
        if db != 0 {
            self.require(router, 0, &[b"SELECT", b"1"])?;
        }
        let subcommand = matches!(words, [b"FUNCTION" | b"XGROUP", _, ..]).then(|| words[..2].join(&b' '));
        let name = subcommand.as_deref().unwrap_or(words[0]);
        let is_unrestricted = match self.is_unrestricted.get(name) {
            Some(known) => *known,
            None => {
                let probe = Probe::new(router, name, words, |_| unique_id().into_bytes());
                let is_allowed = self.first_denied(&[probe])?.is_none();
                self.is_unrestricted.insert(name.to_vec(), is_allowed);
                is_allowed
            }
        };
        if is_unrestricted {
            return Ok(());
        }
        let probe = Probe::new(router, name, words, <[u8]>::to_vec);
        self.pending_bytes += probe.words.iter().map(|word| word.len() + 1).sum::<usize>();
        self.pending.push(probe);
        if self.pending_bytes >= BATCH_BYTES { self.check_pending() } else { Ok(()) }
    }

    /// Checks the remaining commands, and closes the connections.
    pub(crate) fn finish(&mut self, router: &Router, loads_libraries: bool) -> Result<()> {
        if loads_libraries {
            self.require(router, 0, &[b"FUNCTION", b"LOAD", b""])?;
        }
        std::mem::take(self).check_pending()
    }

    fn check_pending(&mut self) -> Result<()> {
        self.pending_bytes = 0;
        let pending = std::mem::take(&mut self.pending);
        let Some(denied) = self.first_denied(&pending)?.and_then(|index| pending.get(index)) else {
            return Ok(());
        };
        let key = denied.first_key.map(|position| denied.words[position].clone());
        Err(Error::from(TargetError::Denied(denied.name.clone())).at_key(key))
    }

    fn first_denied(&mut self, probes: &[Probe]) -> Result<Option<usize>> {
        if probes.is_empty() {
            return Ok(None);
        }
        let counts: Vec<_> = probes.iter().map(|probe| probe.words.len().to_string()).collect();
        for (leader, marker) in &mut self.leaders {
            let mut script: Vec<&[u8]> = vec![b"EVAL", FIRST_DENIED, b"1", marker.as_bytes()];
            for (probe, count) in probes.iter().zip(&counts) {
                script.push(count.as_bytes());
                script.extend(probe.words.iter().map(Vec::as_slice));
            }
            if let Some(index) = leader.run(|connection| connection.call(&script))?.integer::<usize>() {
                return Ok(Some(index));
            }
        }
        Ok(None)
    }
}

impl Probe {
    fn new(router: &Router, name: &[u8], words: &[&[u8]], key_for: fn(&[u8]) -> Vec<u8>) -> Probe {
        let keys = router.key_positions(words);
        let mut cut: Vec<_> =
            words.iter().map(|word| word[..word.len().min(OPTION_BYTES)].to_vec()).collect();
        for &position in &keys {
            cut[position] = key_for(words[position]);
        }
        Probe { name: shown(name), words: cut, first_key: keys.first().copied() }
    }
}
