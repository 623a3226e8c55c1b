//! Restricts a replayed command to its effect on the selected keys.
//!
//! Redis logs a command only if it changed data, so conditions such as NX are known to have held. A command that moves data from outside
//! the selection into it cannot be replayed, because the target lacks its input.

use super::Selection;
use crate::destination::route::{Router, by_key, is_any, reads_by_pattern, shown};
use crate::format::number;

/// What the target must do for a command of the source. Databases and keys are those of the target.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum SelectedEffect {
    Command {
        db: u32,
        words: Vec<Vec<u8>>,
    },
    /// Delete the selected keys of a database that may also hold other keys.
    Purge {
        db: u32,
    },
    /// The text names such commands in the plural.
    Unsupported(String),
}

/// The effects of a command under the router's selection. `words` begins with the name in capitals.
pub(crate) fn selected_effects(router: &Router, db: u32, words: &[&[u8]]) -> Vec<SelectedEffect> {
    let command = SourceCommand { router, selection: router.selection(), db, words };
    let selection = command.selection;
    match words {
        [b"FLUSHALL", ..] => command.flush(|_| true),
        [b"FLUSHDB", ..] => command.flush(|source_db| source_db == db),
        [b"SWAPDB", first, second] => command.swap([first, second]),
        [b"FUNCTION", ..] if !selection.has_functions() => Vec::new(),
        [b"FUNCTION", rest @ ..] if rest.iter().any(|word| is_any(word, &["FLUSH"])) => {
            command.unsupported("FLUSH commands (would delete the target's own libraries)")
        }
        [b"FUNCTION", ..] => vec![SelectedEffect::Command { db: 0, words: command.renamed(&[]) }],
        // A script can select any database.
        [b"EVAL" | b"EVALSHA", ..] => command.unsupported("commands (cannot be replayed)"),
        [b"MOVE", _, _] => command.across_databases(1, 2),
        [b"COPY", _, _, options @ ..] => {
            match options.windows(2).rposition(|pair| is_any(pair[0], &["DB"])) {
                Some(option) => command.across_databases(2, option + 4),
                None => command.within_database(),
            }
        }
        _ => command.within_database(),
    }
}

struct SourceCommand<'a> {
    router: &'a Router,
    selection: &'a Selection,
    db: u32,
    words: &'a [&'a [u8]],
}

impl SourceCommand<'_> {
    fn flush(&self, is_flushed: impl Fn(u32) -> bool) -> Vec<SelectedEffect> {
        let flushed =
            self.router.databases().filter(|db| self.selection.source_db(*db).is_some_and(&is_flushed));
        let effect = |db| match self.selection.has_whole_databases() {
            true => SelectedEffect::Command { db, words: vec![b"FLUSHDB".to_vec()] },
            false => SelectedEffect::Purge { db },
        };
        flushed.map(effect).collect()
    }

    fn swap(&self, databases: [&[u8]; 2]) -> Vec<SelectedEffect> {
        match databases.map(|word| self.selection.target_db(number(word)?)) {
            [first, second] if first == second => Vec::new(),
            [Some(first), Some(second)] if self.selection.has_whole_databases() => {
                let words = vec![b"SWAPDB".to_vec(), first.to_string().into(), second.to_string().into()];
                vec![SelectedEffect::Command { db: 0, words }]
            }
            _ => self.unsupported("commands that affect keys outside the selection"),
        }
    }

    /// MOVE or COPY, with the positions of the destination's key and database.
    fn across_databases(&self, key_at: usize, db_at: usize) -> Vec<SelectedEffect> {
        let target_db = |db, key| self.selection.target_db(db).filter(|_| self.selection.contains(db, key));
        let from = target_db(self.db, self.words[1]);
        let to = number(self.words[db_at]).and_then(|db| target_db(db, self.words[key_at]));
        match (from, to) {
            (Some(db), Some(to)) => {
                let mut words = self.renamed(&[1, key_at]);
                words[db_at] = to.to_string().into();
                vec![SelectedEffect::Command { db, words }]
            }
            (None, Some(_)) => self.lacks_input(),
            (Some(_), None) if self.words[0] == b"MOVE" => self.replaced_by(&[b"DEL", self.words[1]]),
            (_, None) => Vec::new(),
        }
    }

    fn within_database(&self) -> Vec<SelectedEffect> {
        let Some(db) = self.selection.target_db(self.db) else { return Vec::new() };
        // Commands without known keys pass through, and the router ignores or rejects them.
        let keys = self.router.key_positions(self.words);
        if keys.iter().all(|at| self.is_selected(self.words[*at])) {
            if reads_by_pattern(self.words) && !self.selection.has_whole_databases() {
                return self.lacks_input();
            }
            return vec![SelectedEffect::Command { db, words: self.renamed(&keys) }];
        }
        if keys.iter().any(|at| self.is_selected(self.words[*at])) {
            self.partly_selected(&keys)
        } else {
            Vec::new()
        }
    }

    /// A command with at least one key inside the selection and one outside.
    fn partly_selected(&self, keys: &[usize]) -> Vec<SelectedEffect> {
        if let Some(commands) = by_key(self.words) {
            return commands.iter().flat_map(|words| self.replaced_by(words)).collect();
        }
        let is_first_selected = self.is_selected(self.words[keys[0]]);
        let is_last_selected = self.is_selected(self.words[keys[keys.len() - 1]]);
        match *self.words {
            [b"RENAME" | b"RENAMENX", from, _] if is_first_selected => self.replaced_by(&[b"DEL", from]),
            [b"RPOPLPUSH", from, _] if is_first_selected => self.replaced_by(&[b"RPOP", from]),
            [b"LMOVE", from, _, side, _] if is_first_selected => {
                self.replaced_by(&[if is_any(side, &["LEFT"]) { b"LPOP" } else { b"RPOP" }, from])
            }
            [b"SMOVE", from, _, member] if is_first_selected => self.replaced_by(&[b"SREM", from, member]),
            [b"SMOVE", _, to, member] => self.replaced_by(&[b"SADD", to, member]),
            // The remaining commands write only their last or only their first key.
            [b"COPY" | b"SORT" | b"GEORADIUS" | b"GEORADIUSBYMEMBER", ..] if !is_last_selected => Vec::new(),
            [b"BITOP" | b"PFMERGE" | b"CMS.MERGE" | b"TDIGEST.MERGE", ..] if !is_first_selected => Vec::new(),
            [name, ..] if name.ends_with(b"STORE") && !is_first_selected => Vec::new(),
            _ => self.lacks_input(),
        }
    }

    fn is_selected(&self, key: &[u8]) -> bool {
        self.selection.contains(self.db, key)
    }

    /// The words, with the target's names at these positions.
    fn renamed(&self, keys: &[usize]) -> Vec<Vec<u8>> {
        let mut words: Vec<_> = self.words.iter().map(|word| word.to_vec()).collect();
        for &at in keys {
            words[at] = self.selection.target_key(self.words[at]);
        }
        words
    }

    fn replaced_by(&self, words: &[&[u8]]) -> Vec<SelectedEffect> {
        selected_effects(self.router, self.db, words)
    }

    fn lacks_input(&self) -> Vec<SelectedEffect> {
        self.unsupported("commands that read keys outside the selection")
    }

    fn unsupported(&self, why: &str) -> Vec<SelectedEffect> {
        vec![SelectedEffect::Unsupported(format!("{} {why}", shown(self.words[0])))]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::destination::route::tests::router;
    use crate::selection::tests::selection;

    /// Each case has the source database, the command, and its effects.
    fn check(flags: &str, cases: &[(u32, &str, &str)]) {
        let router = router(false).with_selection(selection(flags));
        for (db, command, expected) in cases {
            let words: Vec<_> = command.split(' ').map(str::as_bytes).collect();
            let effects = selected_effects(&router, *db, &words).into_iter().map(|effect| match effect {
                SelectedEffect::Command { db, words } => {
                    format!("{db}: {}", words.join(&b' ').escape_ascii())
                }
                SelectedEffect::Purge { db } => format!("purge {db}"),
                SelectedEffect::Unsupported(_) => "unsupported".to_owned(),
            });
            assert_eq!(effects.collect::<Vec<_>>().join("; "), *expected, "{command}");
        }
    }

    #[test]
    fn only_selected_keys_are_written() {
        let cases = [
            (0, "SET a a", "0: SET p:a a"),
            (0, "SET b a", ""),
            (0, "RESTORE-ASKING b 0 x", ""),
            (0, "MSET a 1 b 2", "0: SET p:a 1"),
            (0, "DEL b a", "0: DEL p:a"),
            (0, "XGROUP CREATE a a 0", "0: XGROUP CREATE p:a a 0"),
            (0, "RENAME a1 a2", "0: RENAME p:a1 p:a2"),
            (0, "RENAME a b", "0: DEL p:a"),
            (0, "RENAME b a", "unsupported"),
            (0, "LMOVE a b left right", "0: LPOP p:a"),
            (0, "SMOVE b a m", "0: SADD p:a m"),
            (0, "ZUNIONSTORE b 1 a", ""),
            (0, "ZUNIONSTORE a 2 a b", "unsupported"),
            (0, "JSON.MSET b $ 1 a $ 2", "0: JSON.MSET p:a $ 2"),
            (0, "CMS.MERGE a 1 a1 WEIGHTS 2", "0: CMS.MERGE p:a 1 p:a1 WEIGHTS 2"),
            (0, "TDIGEST.MERGE b 1 a", ""),
            (0, "TDIGEST.MERGE a 1 b", "unsupported"),
            (0, "SORT a STORE b", ""),
            (0, "SORT a BY w* STORE a2", "unsupported"),
            (0, "FLUSHALL", "purge 0; purge 1"),
            (1, "FLUSHDB", "purge 1"),
            (0, "SWAPDB 0 1", "unsupported"),
            (0, "FUNCTION FLUSH", ""),
        ];
        check("--match a* --prefix p: --db 0,1", &cases);
    }

    #[test]
    fn only_selected_databases_are_written() {
        let cases = [
            (63, "SET a 1", "1: SET a 1"),
            (1, "VADD a VALUES 1 1 e", ""),
            (1, "FLUSHDB", ""),
            (1, "FLUSHALL", "1: FLUSHDB; 2: FLUSHDB"),
            (5, "SWAPDB 63 1000", "0: SWAPDB 1 2"),
            (63, "SWAPDB 1 2", ""),
            (63, "SWAPDB 63 0", "unsupported"),
            (63, "MOVE a 1000", "1: MOVE a 2"),
            (63, "MOVE a 2", "1: DEL a"),
            (0, "MOVE a 63", "unsupported"),
            (63, "COPY a b REPLACE db 1000", "1: COPY a b REPLACE db 2"),
            (63, "COPY a b DB 2", ""),
            (5, "EVAL script 0", "unsupported"),
            (5, "FUNCTION LOAD code", "0: FUNCTION LOAD code"),
            (5, "FUNCTION RESTORE dump flush", "unsupported"),
        ];
        check("--db 63:1,1000:2 --functions", &cases);
    }
}
