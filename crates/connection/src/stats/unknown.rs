//! Counts unknown commands by name, which the error code `ERR` does not reveal. Arguments are never kept.

use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Clients send this on every new connection to detect a feature, and expect it to fail:
/// see `adaptations::EXPECTED_PROBE`.
const FEATURE_PROBE: &str = "CLIENT MAINT_NOTIFICATIONS";

/// Further names are counted together as [`OTHER`].
const MAX_NAMES: usize = 32;
/// The most entries, with [`OTHER`] and [`FEATURE_PROBE`].
pub(super) const MAX_ENTRIES: usize = MAX_NAMES + 2;
const OTHER: &str = "(other)";
const MAX_NAME_CHARS: usize = 40;

/// The unknown commands of a port.
#[derive(Debug, Default)]
pub struct UnknownCommands(Mutex<BTreeMap<String, u64>>);

impl UnknownCommands {
    /// Counts an error reply if it is about an unknown command or subcommand.
    pub(super) fn record_reply(&self, error: &[u8]) {
        if let Some(name) = name_in(error) {
            self.add(&name, 1);
        }
    }

    pub(super) fn add(&self, name: &str, count: u64) {
        add_to(&mut self.0.lock(), name, count);
    }

    pub(super) fn reset(&self) {
        self.0.lock().clear();
    }

    pub fn counts(&self) -> BTreeMap<String, u64> {
        self.0.lock().clone()
    }

    pub fn feature_probes(&self) -> u64 {
        self.0.lock().get(FEATURE_PROBE).copied().unwrap_or(0)
    }
}

/// Counts calls of a command, within the limits on names.
pub(super) fn add_to(counts: &mut BTreeMap<String, u64>, name: &str, count: u64) {
    let name: String = name.chars().take(MAX_NAME_CHARS).collect();
    let has_room = counts.len() < MAX_NAMES || counts.contains_key(&name) || name == FEATURE_PROBE;
    *counts.entry(if has_room { name } else { OTHER.to_owned() }).or_default() += count;
}

/// The name in an error reply about an unknown command or subcommand.
pub(super) fn name_in(error: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(error.strip_prefix(b"ERR unknown ")?);
    let name = match text.split_once(" '")? {
        ("command", rest) => rest.split_once('\'')?.0.to_owned(),
        ("subcommand", rest) => {
            let (subcommand, advice) = rest.rsplit_once("'. Try ")?;
            format!("{} {subcommand}", advice.split_once(' ')?.0)
        }
        _ => return None,
    };
    Some(name.to_ascii_uppercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_bounded_and_probes_are_always_counted() {
        let unknown = UnknownCommands::default();
        unknown.record_reply(b"ERR syntax error");
        for n in 0..100 {
            let error = format!("ERR unknown command 'x{n}', with args beginning with: 'secret' ");
            unknown.record_reply(error.as_bytes());
        }
        unknown.record_reply(b"ERR unknown subcommand 'maint_notifications'. Try CLIENT HELP.");
        let counts = unknown.counts();
        assert_eq!((counts.len(), counts["X0"], counts[OTHER]), (34, 1, 68));
        assert_eq!(unknown.feature_probes(), 1);
    }
}
