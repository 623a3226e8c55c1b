//! Prefetches the keys in the script effects of an entry, across scripts.

use super::FETCHED;
use crate::{Entry, Part};
use kvorum_keyspace::{Key, Keys, Keyspace, Recorded, records};

/// Reads the records of an entry one group ahead of their execution.
pub(super) struct RecordPrefetcher<'a> {
    upcoming: Box<dyn Iterator<Item = Recorded<'a>> + 'a>,
    group: Vec<Recorded<'a>>,
    keys: <Keys<'a> as IntoIterator>::IntoIter,
}

impl<'a> RecordPrefetcher<'a> {
    pub(super) fn new(entry: Entry<'a>) -> RecordPrefetcher<'a> {
        // A configuration may change the hash seed, and with it the position of every key.
        let parts = entry.parts().flatten().take_while(|part| !matches!(part, Part::Configure(_)));
        let effects = parts.filter_map(|part| match part {
            Part::Effects(effects) => Some(effects),
            _ => None,
        });
        RecordPrefetcher {
            upcoming: Box::new(effects.flat_map(records).flatten()),
            group: Vec::new(),
            keys: Keys::new().into_iter(),
        }
    }

    /// The hashed first argument of the next record. After a skipped batch it belongs to an earlier record, which is
    /// harmless: a command uses it only for the argument at the same address.
    pub(super) fn next_key(&mut self, keyspace: &Keyspace) -> Option<Key<'a>> {
        if self.keys.len() == 0 {
            self.group.clear();
            self.group.extend(self.upcoming.by_ref().take(FETCHED));
            let keys = self.group.iter().map(|record| Some((record.db, *record.argv.get(1)?)));
            let argument = |n: usize, index: usize| {
                let argv = &self.group[n].argv;
                argv[index.min(argv.len() - 1)]
            };
            self.keys = keyspace.fetch(keys, true, argument).into_iter();
        }
        self.keys.next().flatten()
    }
}
