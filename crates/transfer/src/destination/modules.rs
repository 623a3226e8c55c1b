//! Whether a target can hold JSON and the probabilistic types, and which module values it did not get.

use std::collections::BTreeSet;

use kvorum_keyspace::ModuleKind;
use kvorum_resp::client::Reply;
use parking_lot::Mutex;

use crate::format::value::kinds;

/// RedisBloom propagates a BF.ADD even after this error, so it does not fail a replay. `apply.lua` has the same text.
pub(crate) const BLOOM_FILTER_FULL: &[u8] = b"ERR non scaling filter is full";

/// The first RedisJSON that reads format version 3, as HELLO reports it.
const OLDEST_JSON: u32 = 20_000;
/// The first RedisBloom with all five types. Valkey's `bf` module has lower numbers and another format.
const OLDEST_BLOOM: u32 = 20_400;

/// What a target lacks to hold each family of types. The default lacks nothing.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct ModuleRequirements {
    pub(crate) json: Option<&'static str>,
    pub(crate) probabilistic: Option<&'static str>,
}

impl ModuleRequirements {
    /// Adds what a Redis or Valkey server lacks.
    pub(crate) fn add_server(&mut self, hello: &Reply) {
        if release(hello, "ReJSON") < OLDEST_JSON && release(hello, "json") == 0 {
            self.json = Some("RedisJSON 2.0");
        }
        if release(hello, "bf") < OLDEST_BLOOM {
            self.probabilistic = Some("RedisBloom 2.4");
        }
    }

    pub(crate) fn unmet(self, kind: ModuleKind) -> Option<&'static str> {
        if kind == ModuleKind::Json { self.json } else { self.probabilistic }
    }

    /// Why the target cannot hold values of this type.
    pub(crate) fn refusal(self, kind: ModuleKind) -> Option<String> {
        Some(format!("{} (require {})", kinds::plural(kind), self.unmet(kind)?))
    }
}

/// The release of a module, or 0, from a reply to HELLO, which lists the modules even where MODULE is forbidden.
pub(super) fn release(hello: &Reply, name: &str) -> u32 {
    let mut modules = hello.elements().iter().flat_map(Reply::elements);
    let module = modules.find(|module| module.element(1).bytes() == name.as_bytes());
    module.and_then(|module| module.element(3).integer()).unwrap_or(0)
}

/// The type on which a command works. The name is in capitals.
pub(super) fn kind_of_command(name: &[u8]) -> Option<ModuleKind> {
    Some(match &name[..name.iter().position(|byte| *byte == b'.')?] {
        b"JSON" => ModuleKind::Json,
        b"BF" => ModuleKind::Bloom,
        b"CF" => ModuleKind::Cuckoo,
        b"CMS" => ModuleKind::CountMin,
        b"TOPK" => ModuleKind::TopK,
        b"TDIGEST" => ModuleKind::TDigest,
        _ => return None,
    })
}

/// The module values that were not copied, by database and name on the target. A replayed TS.ADD or BF.ADD would
/// recreate them with a part of their content.
#[derive(Default)]
pub(crate) struct SkippedKeys(Mutex<BTreeSet<(u32, Vec<u8>)>>);

impl SkippedKeys {
    pub(crate) fn set(&self, db: u32, key: Vec<u8>, is_skipped: bool) {
        let mut keys = self.0.lock();
        if is_skipped {
            keys.insert((db, key));
        } else {
            keys.remove(&(db, key));
        }
    }

    pub(crate) fn contains(&self, db: u32, key: &[u8]) -> bool {
        let keys = self.0.lock();
        !keys.is_empty() && keys.contains(&(db, key.to_vec()))
    }
}
