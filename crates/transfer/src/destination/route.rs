//! Decides which shards get a command of the source, and in which words.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::sync::OnceLock;

use kvorum_keyspace::{DATABASES, FeatureLevel, SLOTS};
use redis_protocol::redis_keyslot;

use super::model::ValueLimits;
use super::modules::{self, ModuleRequirements, SkippedKeys};
use super::series::{self, SeriesSupport};
use super::{PinnedDatabases, Target};
use crate::error::Result;
use crate::error::TargetError;
use crate::format::number;
use crate::format::value::{RdbVersion, Value, kinds};
use crate::net::connection::integer;
use crate::net::info::Info;
use crate::net::slots::Slots;
use crate::selection::Selection;
use crate::selection::commands::{SelectedEffect, selected_effects};
use crate::selection::rules::RuleFilter;

/// Most words of a command. Lua passes at most 8,000 values to a function.
pub(crate) const MAX_WORDS: usize = 7_900;
/// Most words that each piece of a split command repeats.
const MAX_REPEATED_WORDS: usize = 16;
/// The databases of a target in standalone mode that does not tell.
const USUAL_DATABASES: u32 = 16;

/// Stands for a shard in the routes of [joined slots](Router::join), whose commands run in the importer.
pub(crate) const JOINED: usize = usize::MAX;

type Words<'a> = Vec<&'a [u8]>;

#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Route<'a> {
    /// The command changes no data.
    Nowhere,
    /// FLUSHALL or FLUSHDB, for this database of every shard.
    Flush(u32, &'a [u8]),
    /// A change of the functions, for every shard, in a form that bears repetition.
    Function(Words<'a>),
    /// Commands, each with its shard.
    Shards(Vec<(usize, Words<'a>)>),
    /// It needs these slots of database 0 in one place, and they are not joined.
    AcrossSlots(Vec<u16>),
    /// The target cannot take it. The text names such commands in the plural.
    Unsupported(String),
}

/// The places of a command's keys, as COMMAND gives them.
#[derive(Clone, Copy, Debug)]
struct KeyRange {
    first: usize,
    /// Counts from the end when it is negative.
    last: isize,
    step: usize,
}

/// The abilities of a target, and the part of the source that it gets.
pub(crate) struct Router {
    /// Whether a proxy hides shards of the target, so that a script cannot reach all keys of a master.
    pub(crate) has_hidden_shards: bool,
    slots: Slots,
    databases: u32,
    pinned_databases: PinnedDatabases,
    commands: HashMap<Vec<u8>, KeyRange>,
    selection: Selection,
    pub(crate) value_limits: ValueLimits,
    /// The format of dumps for the target of an export; `None` for Kvorum.
    pub(crate) redis_version: Option<RdbVersion>,
    pub(crate) series: SeriesSupport,
    pub(crate) modules: ModuleRequirements,
    pub(crate) skipped_keys: SkippedKeys,
    joined_slots: OnceLock<BTreeSet<u16>>,
}

impl Router {
    pub(crate) fn of(target: &Target) -> Result<Router> {
        let (slots, mut leader) = (target.slots.clone(), target.leader(0));
        let mut commands = HashMap::new();
        for row in leader.run(|connection| connection.call(&["COMMAND"]))?.elements() {
            let (first, last, step) =
                (integer(row.element(3))?, integer(row.element(4))?, integer(row.element(5))?);
            commands.insert(row.element(0).bytes().to_ascii_uppercase(), KeyRange { first, last, step });
        }
        let databases = match leader.run(|connection| connection.call(&["CONFIG", "GET", "databases"])) {
            Err(error) if !error.is_permanent_rejection() => return Err(error),
            _ if target.has_pinned_databases() => DATABASES.into(),
            _ if slots.is_cluster => 1,
            reply => reply.and_then(|reply| integer(reply.element(1))).unwrap_or(USUAL_DATABASES),
        };
        let info = leader.run(|connection| Info::read(connection, &["raft"]))?;
        if let Some(level) = info.number::<u16>("raft_feature_level").filter(|level| !level.is_served()) {
            return Err(TargetError::UnservedLevel(level).into());
        }
        Ok(Router {
            slots,
            databases,
            pinned_databases: target.pinned_databases,
            commands,
            selection: Selection::default(),
            value_limits: ValueLimits::default(),
            redis_version: None,
            has_hidden_shards: false,
            series: SeriesSupport::FULL,
            modules: ModuleRequirements::default(),
            skipped_keys: SkippedKeys::default(),
            joined_slots: OnceLock::new(),
        })
    }

    pub(crate) fn with_selection(self, selection: Selection) -> Router {
        Router { selection, ..self }
    }

    pub(crate) fn for_redis(
        self,
        version: RdbVersion,
        series: SeriesSupport,
        modules: ModuleRequirements,
        databases: u32,
    ) -> Router {
        Router { redis_version: Some(version), series, modules, databases, ..self }
    }

    pub(crate) fn selection(&self) -> &Selection {
        &self.selection
    }

    pub(crate) fn rule_filter(&self) -> RuleFilter<'_> {
        RuleFilter { selection: &self.selection, has_slots: self.slots.is_cluster || self.has_hidden_shards }
    }

    /// The databases of the target.
    pub(crate) fn databases(&self) -> Range<u32> {
        0..self.databases
    }

    pub(crate) fn has_pinned_databases(&self) -> bool {
        self.pinned_databases == PinnedDatabases::Usable
    }

    /// The positions of a command's keys; none if the target does not know the command.
    pub(crate) fn key_positions(&self, words: &[&[u8]]) -> Vec<usize> {
        let name: &[u8] = if words[0] == b"RESTORE-ASKING" { b"RESTORE" } else { words[0] };
        self.commands.get(name).map_or_else(Vec::new, |range| key_positions(words, *range))
    }

    pub(crate) fn shard_of(&self, target_db: u32, target_key: &[u8]) -> usize {
        self.slots.shard_of(target_db, target_key)
    }

    /// Routes the keys and commands of these slots to [`JOINED`] from now on. Only the first call has an effect.
    pub(crate) fn join(&self, slots: BTreeSet<u16>) {
        self.joined_slots.get_or_init(|| slots);
    }

    fn is_joined(&self, slot: u16) -> bool {
        self.joined_slots.get().is_some_and(|slots| slots.contains(&slot))
    }

    /// Like [`shard_of`](Self::shard_of), or [`JOINED`].
    pub(crate) fn place_of(&self, target_db: u32, target_key: &[u8]) -> usize {
        let has_joined = self.joined_slots.get().is_some_and(|slots| !slots.is_empty());
        if has_joined && self.slots.is_sharded(target_db) && self.is_joined(redis_keyslot(target_key)) {
            JOINED
        } else {
            self.shard_of(target_db, target_key)
        }
    }

    pub(crate) fn shards(&self) -> usize {
        self.slots.shards()
    }

    /// The reason why the target cannot take the selected keys of this database of the source.
    pub(crate) fn refuses_database(&self, source_db: u32) -> Option<String> {
        self.lacks_database(self.selection.target_db(source_db)?)
    }

    /// The reason why the target cannot hold this value.
    pub(crate) fn refuses_value(&self, value: &Value) -> Option<String> {
        match (value, value.module_kind()) {
            (Value::Unsupported(reason), _) => Some(reason.clone()),
            (_, Some(kind)) => self.modules.refusal(kind),
            (_, None) => self.series.refusal(value).map(str::to_owned),
        }
    }

    /// Whether the command belongs to a module whose values the target can hold.
    pub(crate) fn has_module_of(&self, name: &[u8]) -> bool {
        name.starts_with(b"TS.") && self.series.version().is_some()
            || modules::kind_of_command(name).is_some_and(|kind| self.modules.unmet(kind).is_none())
    }

    /// The reason why the target cannot take the selected part of this command of the source.
    pub(crate) fn refuses_command(&self, source_db: u32, words: Words<'_>) -> Option<String> {
        let name = words[0];
        let mut slots = BTreeSet::new();
        let reason = self.check_command(source_db, words, &mut slots);
        if slots.is_empty() { reason } else { Some(needs_one_slot(name)) }
    }

    /// The same for a caller that can [join](Self::join) slots. Adds those that the command needs to `to_join`.
    pub(crate) fn check_command(
        &self,
        source_db: u32,
        words: Words<'_>,
        to_join: &mut BTreeSet<u16>,
    ) -> Option<String> {
        let mut refusal = |route: Route<'_>| match route {
            Route::Unsupported(reason) => Some(reason),
            Route::AcrossSlots(slots) => {
                to_join.extend(slots);
                None
            }
            _ => None,
        };
        if self.selection.is_everything() {
            return refusal(self.route(source_db, words));
        }
        selected_effects(self, source_db, &words).into_iter().find_map(|effect| match effect {
            SelectedEffect::Command { db, words } => {
                refusal(self.route(db, words.iter().map(Vec::as_slice).collect()))
            }
            SelectedEffect::Purge { .. } => None,
            SelectedEffect::Unsupported(reason) => Some(reason),
        })
    }

    fn lacks_database(&self, db: u32) -> Option<String> {
        if db < self.databases {
            return None;
        }
        let remedy = match self.pinned_databases {
            _ if !self.slots.is_cluster => "out of range on the target; map it with --db",
            _ if self.redis_version.is_some() => "requires standalone mode, or a mapping with --db",
            _ if db >= DATABASES.into() => "out of range on the target; map it with --db",
            PinnedDatabases::Denied => "requires the permission to run SELECT, or a mapping with --db",
            _ => "requires `kvorum cluster upgrade --finish`, or a mapping with --db",
        };
        Some(format!("data in database {db} ({remedy})"))
    }

    /// `words` begins with the name in capitals. The database and the keys are those of the target.
    pub(crate) fn route<'a>(&self, db: u32, mut words: Words<'a>) -> Route<'a> {
        let name = words[0];
        let unsupported = |why: &str| Route::Unsupported(format!("{} {why}", shown(name)));
        match name {
            b"PING" | b"REPLCONF" | b"PUBLISH" | b"SPUBLISH" | b"SCRIPT" => return Route::Nowhere,
            b"FLUSHALL" => return Route::Flush(0, name),
            b"FLUSHDB" if db < self.databases => return Route::Flush(db, name),
            b"FLUSHDB" => return Route::Nowhere,
            b"FUNCTION" if words.len() > 1 => return Route::Function(repeatable(words)),
            b"RESTORE-ASKING" => words[0] = b"RESTORE",
            b"XADD" if is_duplicate_entry(&words) => return Route::Nowhere,
            _ => {}
        }
        let mut databases = [db].into_iter().chain(other_databases(&words));
        if let Some(reason) = databases.find_map(|db| self.lacks_database(db)) {
            return Route::Unsupported(reason);
        }
        if self.slots.is_cluster && other_databases(&words).iter().any(|other| *other != db) {
            return unsupported("between databases (requires standalone mode)");
        }
        let module_kind = modules::kind_of_command(name);
        if let Some(requirement) = module_kind.and_then(|kind| self.modules.unmet(kind)) {
            return unsupported(&format!("commands (require {requirement})"));
        }
        if name == b"JSON.MSET" {
            // The updates of the other documents must arrive.
            let kept = words[1..].chunks(3).filter(|update| !self.skipped_keys.contains(db, update[0]));
            let kept: Words<'a> = words[..1].iter().chain(kept.flatten()).copied().collect();
            if kept.len() > 1 {
                words = kept;
            }
        }
        let Some(range) = self.commands.get(words[0]) else {
            return unsupported("commands (unknown to the target)");
        };
        let keys: Words<'a> = key_positions(&words, *range).into_iter().map(|at| words[at]).collect();
        if series::uses_clock(&words) {
            return unsupported("commands without a timestamp");
        }
        // TS.MADD creates no series, and its other samples must arrive.
        let is_on_series = name.starts_with(b"TS.") && name != b"TS.MADD";
        if let Some(values) = module_kind.map(kinds::plural).or(is_on_series.then_some("time series"))
            && keys.iter().any(|key| self.skipped_keys.contains(db, key))
        {
            return unsupported(&format!("commands on skipped {values}"));
        }
        let shard = match keys[..] {
            [] if name == b"SWAPDB" && !self.slots.is_cluster => 0,
            [] => return unsupported("commands (cannot be replayed)"),
            [key, ref others @ ..] => {
                let is_apart = |other: &&[u8]| redis_keyslot(other) != redis_keyslot(key);
                if self.slots.is_sharded(db) && (others.iter().any(is_apart) || reads_by_pattern(&words)) {
                    return self.route_across_slots(db, words, &keys);
                }
                self.place_of(db, key)
            }
        };
        if shard == JOINED {
            return Route::Shards(vec![(JOINED, words)]);
        }
        match shortened(words) {
            Some(commands) => Route::Shards(commands.into_iter().map(|words| (shard, words)).collect()),
            None => unsupported(&format!("with more than {MAX_WORDS} arguments")),
        }
    }

    fn route_across_slots<'a>(&self, db: u32, words: Words<'a>, keys: &[&[u8]]) -> Route<'a> {
        if let Some(commands) = by_key(&words) {
            return Route::Shards(
                commands.into_iter().map(|words| (self.place_of(db, words[1]), words)).collect(),
            );
        }
        // A compaction rule would go on needing both slots.
        if words[0].starts_with(b"TS.") {
            return Route::Unsupported(needs_one_slot(words[0]));
        }
        let slots: Vec<u16> = match reads_by_pattern(&words) {
            true => (0..SLOTS).collect(),
            false => keys.iter().map(|key| redis_keyslot(key)).collect(),
        };
        if slots.iter().all(|slot| self.is_joined(*slot)) {
            Route::Shards(vec![(JOINED, words)])
        } else {
            Route::AcrossSlots(slots)
        }
    }
}

/// The reason why a command with keys in several slots cannot be replayed.
pub(crate) fn needs_one_slot(name: &[u8]) -> String {
    format!("{} with cross-slot keys (requires a pinned database or standalone mode)", shown(name))
}

/// Whether the command is a SORT whose BY or GET option reads other keys.
pub(crate) fn reads_by_pattern(words: &[&[u8]]) -> bool {
    let [b"SORT", _, options @ ..] = words else { return false };
    options.windows(2).any(|pair| is_any(pair[0], &["BY", "GET"]) && pair[1].contains(&b'*'))
}

pub(crate) fn shown(name: &[u8]) -> String {
    name[..name.len().min(40)].escape_ascii().to_string()
}

pub(crate) fn is_any(word: &[u8], options: &[&str]) -> bool {
    options.iter().any(|option| word.eq_ignore_ascii_case(option.as_bytes()))
}

/// The positions of the words that follow one of these options, from an index on.
fn values_of(words: &[&[u8]], from: usize, options: &[&str]) -> Vec<usize> {
    (from + 1..words.len()).filter(|at| is_any(words[at - 1], options)).collect()
}

pub(crate) fn other_databases(words: &[&[u8]]) -> Vec<u32> {
    let named = match words {
        [b"SWAPDB", both @ ..] => both.to_vec(),
        [b"MOVE", _, db] => vec![*db],
        [b"COPY", ..] => values_of(words, 3, &["DB"]).into_iter().map(|at| words[at]).collect(),
        _ => Vec::new(),
    };
    named.into_iter().filter_map(number).collect()
}

fn key_positions(words: &[&[u8]], range: KeyRange) -> Vec<usize> {
    let counted = |at: usize, step: usize| {
        let count = words.get(at).and_then(|word| number(word)).unwrap_or(0);
        (at + 1..words.len()).step_by(step).take(count).collect()
    };
    let more: Vec<usize> = match words[0] {
        b"ZUNIONSTORE" | b"ZINTERSTORE" | b"ZDIFFSTORE" | b"CMS.MERGE" | b"TDIGEST.MERGE" => counted(2, 1),
        b"LMPOP" | b"ZMPOP" => counted(1, 1),
        b"MSETEX" => return counted(1, 2),
        b"SORT" => values_of(words, 2, &["STORE"]),
        b"GEORADIUS" | b"GEORADIUSBYMEMBER" => values_of(words, 5, &["STORE", "STOREDIST"]),
        b"XGROUP" if words.len() > 2 => vec![2],
        _ => Vec::new(),
    };
    let end = match range.last {
        _ if range.first == 0 => 0,
        last @ 0.. => last.unsigned_abs() + 1,
        last => (words.len() + 1).saturating_sub(last.unsigned_abs()),
    };
    (range.first..end.min(words.len())).step_by(range.step.max(1)).chain(more).collect()
}

/// Redis replicates an idempotent XADD with its ID if it has added an entry, and with `*` if it was a duplicate.
fn is_duplicate_entry(words: &[&[u8]]) -> bool {
    let mut is_idempotent = false;
    let mut at = 2;
    while let Some(word) = words.get(at) {
        is_idempotent |= is_any(word, &["IDMP", "IDMPAUTO"]);
        at += if is_any(word, &["NOMKSTREAM", "KEEPREF", "DELREF", "ACKED"]) {
            1
        } else if is_any(word, &["IDMPAUTO", "LIMIT"]) {
            2
        } else if is_any(word, &["IDMP"]) {
            3
        } else if is_any(word, &["MAXLEN", "MINID"]) {
            2 + usize::from(words.get(at + 1).is_some_and(|next| is_any(next, &["=", "~"])))
        } else {
            return is_idempotent && *word == b"*";
        };
    }
    false
}

/// One command for each key. The source passes a conditional command on only when its condition has held.
pub(crate) fn by_key<'a>(words: &[&'a [u8]]) -> Option<Vec<Words<'a>>> {
    let sets = |pairs: &[&'a [u8]], options: &[&'a [u8]]| {
        let options = options.iter().copied().filter(|option| !is_any(option, &["NX", "XX"]));
        let set =
            |pair: &[&'a [u8]]| [&b"SET"[..]].iter().chain(pair).copied().chain(options.clone()).collect();
        Some(pairs.chunks(2).map(set).collect())
    };
    match words {
        [name @ (b"DEL" | b"UNLINK"), keys @ ..] => Some(keys.iter().map(|key| vec![*name, *key]).collect()),
        [b"MSET" | b"MSETNX", pairs @ ..] => sets(pairs, &[]),
        [b"TS.MADD", samples @ ..] => {
            Some(samples.chunks(3).map(|sample| [&words[..1], sample].concat()).collect())
        }
        // All paths refer to a document's state before the command, so its updates stay together.
        [b"JSON.MSET", updates @ ..] => {
            let mut commands = BTreeMap::<&[u8], Words<'a>>::new();
            for update in updates.chunks(3) {
                commands.entry(update[0]).or_insert_with(|| vec![words[0]]).extend(update);
            }
            commands.into_values().map(|words| (words.len() <= MAX_WORDS).then_some(words)).collect()
        }
        [b"MSETEX", count, rest @ ..] => {
            let (pairs, options) = rest.split_at_checked(number::<usize>(count)?.checked_mul(2)?)?;
            // A condition, and a deadline with its unit.
            (options.len() <= 3).then(|| sets(pairs, options))?
        }
        _ => None,
    }
}

/// Commands of at most [`MAX_WORDS`] with the same effect.
fn shortened(words: Words<'_>) -> Option<Vec<Words<'_>>> {
    if words.len() <= MAX_WORDS {
        return Some(vec![words]);
    }
    let fixed = match words[0] {
        b"MSETNX" | b"MSETEX" | b"TS.MADD" | b"JSON.MSET" => return by_key(&words),
        b"DEL" | b"UNLINK" | b"MSET" => 1,
        b"SADD" | b"SREM" | b"RPUSH" | b"LPUSH" | b"RPUSHX" | b"LPUSHX" | b"HSET" | b"HMSET" | b"HDEL" => 2,
        b"ZREM" | b"PFADD" | b"XDEL" => 2,
        b"BF.MADD" | b"CMS.INCRBY" | b"TOPK.ADD" | b"TOPK.INCRBY" | b"TDIGEST.ADD" => 2,
        b"BF.INSERT" | b"CF.INSERT" | b"CF.INSERTNX" => {
            3 + words[2..MAX_REPEATED_WORDS].iter().position(|word| is_any(word, &["ITEMS"]))?
        }
        // A filter or a recursive path could match the elements of an earlier piece.
        b"JSON.ARRAPPEND" if !words[2].contains(&b'?') && !words[2].windows(2).any(|pair| pair == b"..") => 3,
        b"XACK" => 3,
        b"ZADD" => {
            2 + words[2..7].iter().take_while(|word| is_any(word, &["NX", "XX", "GT", "LT", "CH"])).count()
        }
        _ => return None,
    };
    let (head, elements) = words.split_at(fixed);
    // An even number keeps pairs together.
    Some(elements.chunks(MAX_WORDS - MAX_REPEATED_WORDS).map(|piece| [head, piece].concat()).collect())
}

fn repeatable(words: Words<'_>) -> Words<'_> {
    match words[..] {
        [name, load, source] if is_any(load, &["LOAD"]) => vec![name, load, b"REPLACE", source],
        [name, restore, dump, ref policy @ ..]
            if is_any(restore, &["RESTORE"]) && policy.iter().all(|policy| is_any(policy, &["APPEND"])) =>
        {
            vec![name, restore, dump, b"REPLACE"]
        }
        _ => words,
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A target with two shards, or one in standalone mode. Of the keys here, only `b` is in the first shard.
    pub(crate) fn router(is_cluster: bool) -> Router {
        let node = |port| vec![format!("host:{port}").parse().unwrap()];
        let second = if is_cluster { 2 } else { 1 };
        let mut slots = Slots::of_ranges(vec![(0..=8191, node(1)), (8192..=16383, node(second))]).unwrap();
        slots.is_cluster = is_cluster;
        let rows = [
            ("SET ZADD RPUSH MOVE SORT ZUNIONSTORE XADD LPOP SADD RESTORE", 1, 1, 1),
            ("TS.ADD TS.INCRBY", 1, 1, 1),
            ("BF.ADD CF.INSERT CMS.INCRBY CMS.MERGE TDIGEST.MERGE JSON.ARRAPPEND", 1, 1, 1),
            ("TS.MADD JSON.MSET", 1, -1, 3),
            ("DEL", 1, -1, 1),
            ("MSET", 1, -1, 2),
            ("RENAME LMOVE SMOVE COPY", 1, 2, 1),
            ("XGROUP MSETEX SWAPDB EVAL", 0, 0, 0),
        ];
        let commands = rows.into_iter().flat_map(|(names, first, last, step)| {
            names.split(' ').map(move |name| (name.into(), KeyRange { first, last, step }))
        });
        Router {
            slots,
            databases: if is_cluster { 1 } else { 16 },
            pinned_databases: PinnedDatabases::Absent,
            commands: commands.collect(),
            selection: Selection::default(),
            value_limits: ValueLimits::default(),
            redis_version: None,
            has_hidden_shards: false,
            series: SeriesSupport::FULL,
            modules: ModuleRequirements::default(),
            skipped_keys: SkippedKeys::default(),
            joined_slots: OnceLock::new(),
        }
    }

    fn routed(is_cluster: bool, db: u32, command: &str) -> String {
        routed_by(&router(is_cluster), db, command)
    }

    fn routed_by(router: &Router, db: u32, command: &str) -> String {
        let text = |words: Words<'_>| String::from_utf8(words.join(&b' ')).unwrap();
        match router.route(db, command.split(' ').map(str::as_bytes).collect()) {
            Route::Shards(commands) => {
                let commands = commands.into_iter().map(|(shard, words)| format!("{shard}: {}", text(words)));
                commands.collect::<Vec<_>>().join("; ")
            }
            Route::Function(words) => text(words),
            other => format!("{other:?}"),
        }
    }

    #[test]
    fn commands_across_slots_are_split_or_refused() {
        assert_eq!(routed(true, 0, "MSET a 1 b 2"), "1: SET a 1; 0: SET b 2");
        assert_eq!(
            routed(true, 0, "JSON.MSET a x 1 b y 2 a z 3"),
            "1: JSON.MSET a x 1 a z 3; 0: JSON.MSET b y 2"
        );
        assert_eq!(routed(true, 0, "DEL a b"), "1: DEL a; 0: DEL b");
        assert_eq!(routed(true, 0, "MSETEX 2 a 1 b 2 nx PXAT 9"), "1: SET a 1 PXAT 9; 0: SET b 2 PXAT 9");
        assert_eq!(routed(true, 0, "RENAME {a}1 {a}2"), "1: RENAME {a}1 {a}2");
        assert_eq!(routed(true, 0, "XGROUP CREATE b a 0"), "0: XGROUP CREATE b a 0");
        for command in
            ["RENAME a b", "SORT a store b", "ZUNIONSTORE a 2 a b", "CMS.MERGE a 1 b", "TDIGEST.MERGE a 1 b"]
        {
            assert!(routed(true, 0, command).starts_with("AcrossSlots"));
            assert_eq!(routed(false, 0, command), format!("0: {command}"));
        }
    }

    #[test]
    fn joined_slots_keep_all_their_commands_from_the_shards() {
        let router = router(true);
        let words = |command: &'static str| command.split(' ').map(str::as_bytes).collect();
        assert!(router.refuses_command(0, words("LMOVE a b LEFT LEFT")).unwrap().contains("cross-slot"));
        let mut slots = BTreeSet::new();
        assert_eq!(router.check_command(0, words("RENAME a b"), &mut slots), None);
        router.join(slots);
        assert_eq!(routed_by(&router, 0, "RENAME {b}1 a"), format!("{JOINED}: RENAME {{b}}1 a"));
        assert_eq!(routed_by(&router, 0, "DEL a d"), format!("{JOINED}: DEL a; 1: DEL d"));
        assert!(routed_by(&router, 0, "SORT a BY w:* STORE a").starts_with("AcrossSlots([0, 1, 2"));
    }

    #[test]
    fn databases_and_commands_that_the_target_lacks_are_named() {
        for (db, command) in [(1, "SET a 1"), (0, "MOVE a 1"), (0, "SWAPDB 0 1")] {
            assert!(routed(true, db, command).contains("database 1"));
            assert_eq!(routed(false, db, command), format!("0: {command}"));
        }
        assert!(routed(false, 16, "SET a 1").contains("database 16"));
        assert!(routed(false, 0, "VADD a VALUES 1 1 e").contains("VADD commands"));
        assert!(routed(false, 0, "EVAL return 0").contains("cannot be replayed"));
        assert_eq!(routed(true, 5, "PING"), "Nowhere");
    }

    #[test]
    fn a_pinned_database_takes_all_its_commands_on_one_shard() {
        assert!(routed(true, 3, "SET a 1").contains("kvorum cluster upgrade --finish"));
        let mut router = Router { databases: 16, pinned_databases: PinnedDatabases::Usable, ..router(true) };
        router.slots.pins_databases = true;
        for command in ["MSET a 1 b 2", "RENAME a b", "SET b 1", "COPY a b"] {
            assert_eq!(routed_by(&router, 1, command), format!("1: {command}"));
            assert_eq!(routed_by(&router, 3, command), format!("0: {command}"));
        }
        assert_eq!(routed_by(&router, 3, "COPY a b DB 3"), "0: COPY a b DB 3");
        for (db, command) in [(0, "MOVE a 1"), (1, "MOVE a 0"), (1, "COPY a a DB 2"), (0, "SWAPDB 1 2")] {
            assert!(routed_by(&router, db, command).contains("between databases"), "{command}");
        }
        assert!(routed_by(&router, 0, "RENAME a b").starts_with("AcrossSlots"));
        assert!(routed_by(&router, 16, "SET a 1").contains("out of range"));
    }

    #[test]
    fn long_commands_are_cut_between_their_elements() {
        let pieces = routed(false, 0, &format!("ZADD a GT{}", " 1 m".repeat(10_000)));
        assert_eq!((pieces.matches("ZADD a GT 1 m").count(), pieces.matches(" 1 m").count()), (3, 10_000));
        assert!(routed(false, 0, &format!("XADD a 1-1{}", " f v".repeat(10_000))).contains("more than"));
        let long = |head: &str| routed(false, 0, &format!("{head}{}", " 7 8".repeat(4000)));
        for head in ["CF.INSERT items CAPACITY 5 items", "CMS.INCRBY a", "JSON.ARRAPPEND a $.b"] {
            let pieces = long(head);
            assert_eq!(pieces.matches(head).count(), 2);
            assert_eq!(pieces.matches(" 7 8").count(), 4000);
        }
        assert!(long("JSON.ARRAPPEND a $..b").contains("more than"));
    }

    #[test]
    fn samples_are_replayed_only_with_their_timestamps() {
        assert_eq!(routed(true, 0, "TS.MADD a 1 2 b 3 4"), "1: TS.MADD a 1 2; 0: TS.MADD b 3 4");
        assert_eq!(routed(true, 0, "TS.INCRBY a 1 timestamp 5"), "1: TS.INCRBY a 1 timestamp 5");
        for command in ["TS.ADD a * 1", "TS.MADD a 1 1 a * 1", "TS.INCRBY a 1", "TS.INCRBY a 1 TIMESTAMP *"] {
            assert!(routed(false, 0, command).contains("without a timestamp"), "{command}");
        }
    }

    #[test]
    fn only_duplicates_of_idempotent_entries_are_dropped() {
        assert_eq!(routed(false, 0, "XADD a MAXLEN ~ 5 idmp p i * f v"), "Nowhere");
        for command in ["XADD a IDMP p * 1-1 f v", "XADD a 1-1 IDMPAUTO p * v", "XADD a * f v"] {
            assert_eq!(routed(false, 0, command), format!("0: {command}"));
        }
    }

    #[test]
    fn changes_of_functions_bear_repetition() {
        assert_eq!(routed(true, 0, "FUNCTION load code"), "FUNCTION load REPLACE code");
        assert_eq!(routed(true, 0, "FUNCTION RESTORE dump"), "FUNCTION RESTORE dump REPLACE");
        assert_eq!(routed(true, 0, "FUNCTION RESTORE dump FLUSH"), "FUNCTION RESTORE dump FLUSH");
    }
}
