//! What each write command of the release did to the data. Replies are left out.
//!
//! The log also holds the commands that the release answered with an error. They changed nothing, even where this version
//! would accept them. So the commands of this version do not apply the old log. They only do two computations, on a value
//! of their own: the sum of INCRBYFLOAT, and the decoding of a string for RESTORE.

use super::fields::invalid;
use super::strings::{Strings, Value};
use kvorum_keyspace::value::Encoding;
use kvorum_keyspace::{Args, Keyspace, NullSink, Run, Settings, lookup};
use std::io;
use twox_hash::XxHash3_64;

const STRING_BYTES_MAX: usize = 512 << 20;

/// `None` when the command stopped before it changed anything, with an error or because a condition did not hold.
type Changed = Option<()>;

/// Runs a command in a database that exists. Fails if it is no write of the release.
pub(super) fn run(strings: &mut Strings, db: u16, args: Args<'_>) -> io::Result<()> {
    let name = String::from_utf8_lossy(args[0]).to_ascii_lowercase();
    let mut writer = Writer { strings, db };
    let _changed = match (name.as_str(), &args[1..]) {
        ("set", [key, value, options @ ..]) => writer.set(key, value, options),
        ("setnx", [key, value]) => writer.set(key, value, &[b"nx"]),
        ("setex", [key, time, value]) => writer.set(key, value, &[b"ex", time]),
        ("psetex", [key, time, value]) => writer.set(key, value, &[b"px", time]),
        ("getset", [key, value]) => writer.set(key, value, &[]),
        ("mset", pairs) => writer.mset(pairs, false),
        ("msetnx", pairs) => writer.mset(pairs, true),
        ("append", [key, more]) => writer.append(key, more),
        ("setrange", [key, offset, bytes]) => writer.setrange(key, offset, bytes),
        ("incr", [key]) => writer.add(key, Some(1)),
        ("decr", [key]) => writer.add(key, Some(-1)),
        ("incrby", [key, by]) => writer.add(key, integer(by)),
        ("decrby", [key, by]) => writer.add(key, integer(by).and_then(i64::checked_neg)),
        ("incrbyfloat", [key, by]) => writer.add_float(key, by),
        ("getex", [key, options @ ..]) => writer.getex(key, options),
        ("expire", [key, time, options @ ..]) => writer.expire(key, ("ex", time), options),
        ("pexpire", [key, time, options @ ..]) => writer.expire(key, ("px", time), options),
        ("expireat", [key, time, options @ ..]) => writer.expire(key, ("exat", time), options),
        ("pexpireat", [key, time, options @ ..]) => writer.expire(key, ("pxat", time), options),
        ("persist", [key]) => writer.getex(key, &[b"persist"]),
        ("del" | "unlink" | "getdel", keys) => writer.del(keys),
        ("delex", [key, condition @ ..]) => writer.delex(key, condition),
        ("delifeq", [key, value]) => writer.delex(key, &[b"ifeq", value]),
        ("rename", [key, to]) => writer.rename(key, (db, to), true),
        ("renamenx", [key, to]) => writer.rename(key, (db, to), false),
        ("move", [key, to]) => writer.database(to).and_then(|to| writer.rename(key, (to, key), false)),
        ("copy", [key, to, options @ ..]) => writer.copy(key, to, options),
        ("restore" | "restore-asking", [key, ttl, dump, options @ ..]) => {
            writer.restore(key, ttl, dump, options)
        }
        ("swapdb", [one, other]) => writer.swapdb(one, other),
        ("flushdb", mode) => writer.flush(db..db + 1, mode),
        ("flushall", mode) => writer.flush(0..writer.strings.databases(), mode),
        ("debug", [subcommand, count, options @ ..]) if lower(subcommand) == "populate" => {
            writer.populate(count, options)
        }
        _ => {
            return Err(invalid(format!(
                "'{name}' with {} arguments is not a write command of the legacy format",
                args.len() - 1
            )));
        }
    };
    Ok(())
}

/// The data, and the database of the command.
struct Writer<'a> {
    strings: &'a mut Strings,
    db: u16,
}

impl Writer<'_> {
    fn set(&mut self, key: &[u8], value: &[u8], options: Args<'_>) -> Changed {
        let Options { condition, keeps_deadline, time, .. } = Options::parse(options, true)?;
        let deadline_ms = self.future_deadline(time)?;
        let old = self.get(key);
        if let Some((option, with)) = condition {
            holds(&option, with, old.as_deref())?.then_some(())?;
        }
        let deadline_ms = if keeps_deadline { old.and_then(|old| old.deadline_ms) } else { deadline_ms };
        self.put(key, Value::whole(value, deadline_ms))
    }

    fn mset(&mut self, args: Args<'_>, only_new: bool) -> Changed {
        let (pairs, []) = args.as_chunks() else { return None };
        if only_new && pairs.iter().any(|[key, _]| self.get(key).is_some()) {
            return None;
        }
        pairs.iter().try_for_each(|[key, value]| self.put(key, Value::whole(*value, None)))
    }

    fn append(&mut self, key: &[u8], more: &[u8]) -> Changed {
        let Some(value) = self.get(key) else { return self.put(key, Value::whole(more, None)) };
        (value.bytes.len() + more.len() <= STRING_BYTES_MAX).then(|| {
            value.bytes.extend_from_slice(more);
            value.form = Encoding::Edited;
        })
    }

    fn setrange(&mut self, key: &[u8], offset: &[u8], bytes: &[u8]) -> Changed {
        let offset = usize::try_from(integer(offset)?).ok()?;
        let end = offset.checked_add(bytes.len()).filter(|end| *end <= STRING_BYTES_MAX && *end > offset)?;
        let mut value = self.strings.remove(self.db, key).unwrap_or_else(|| Value::whole([], None));
        value.bytes.resize(end.max(value.bytes.len()), 0);
        value.bytes[offset..end].copy_from_slice(bytes);
        self.put(key, Value { form: Encoding::Edited, ..value })
    }

    fn add(&mut self, key: &[u8], by: Option<i64>) -> Changed {
        let (old, deadline_ms) =
            self.get(key).map_or((Some(0), None), |old| (integer(&old.bytes), old.deadline_ms));
        self.put(key, Value::whole(old?.checked_add(by?)?.to_string(), deadline_ms))
    }

    fn add_float(&mut self, key: &[u8], by: &[u8]) -> Changed {
        let old = self.get(key);
        let bytes = computed(old.as_ref().map(|old| &*old.bytes), &[b"incrbyfloat", key, by])?;
        let deadline_ms = old.and_then(|old| old.deadline_ms);
        self.put(key, Value { bytes, form: Encoding::Text, deadline_ms })
    }

    fn getex(&mut self, key: &[u8], options: Args<'_>) -> Changed {
        let Options { persists, time, .. } = Options::parse(options, false)?;
        let deadline_ms = self.future_deadline(time)?;
        self.get(key).filter(|_| persists || deadline_ms.is_some())?.deadline_ms = deadline_ms;
        Some(())
    }

    fn expire(&mut self, key: &[u8], (unit, time): (&str, &[u8]), options: Args<'_>) -> Changed {
        let options: Vec<String> = options.iter().map(|option| lower(option)).collect();
        let has = |name: &str| options.iter().any(|option| option == name);
        if has("nx") && (has("xx") || has("gt") || has("lt")) || has("gt") && has("lt") {
            return None;
        }
        // A deadline before 1970 has passed like any other, and is earlier than that of every key.
        let new = u64::try_from(self.deadline(unit, integer(time)?)?).unwrap_or(0);
        let deadline_ms = &mut self.get(key)?.deadline_ms;
        let allows = |option: &String| match option.as_str() {
            "nx" => deadline_ms.is_none(),
            "xx" => deadline_ms.is_some(),
            "gt" => deadline_ms.is_some_and(|old| new > old),
            "lt" => deadline_ms.is_none_or(|old| new < old),
            _ => false,
        };
        options.iter().all(allows).then(|| *deadline_ms = Some(new))
    }

    fn del(&mut self, keys: Args<'_>) -> Changed {
        keys.iter().for_each(|key| _ = self.strings.remove(self.db, key));
        Some(())
    }

    fn delex(&mut self, key: &[u8], condition: Args<'_>) -> Changed {
        let value = self.get(key)?;
        match condition {
            [] => {}
            [option, with] if lower(option).starts_with("if") => {
                holds(&lower(option), with, Some(value))?.then_some(())?;
            }
            _ => return None,
        }
        self.del(&[key])
    }

    fn rename(&mut self, key: &[u8], (to_db, to): (u16, &[u8]), replaces: bool) -> Changed {
        if !replaces && self.strings.get(to_db, to).is_some() {
            return None;
        }
        let value = self.strings.remove(self.db, key)?;
        self.strings.put(to_db, to, value);
        Some(())
    }

    fn copy(&mut self, key: &[u8], to: &[u8], options: Args<'_>) -> Changed {
        let (mut to_db, mut replaces) = (self.db, false);
        let mut options = options.iter();
        while let Some(option) = options.next() {
            match lower(option).as_str() {
                "replace" => replaces = true,
                "db" => to_db = self.database(options.next()?)?,
                _ => return None,
            }
        }
        if (to_db, to) == (self.db, key) || !replaces && self.strings.get(to_db, to).is_some() {
            return None;
        }
        let mut value = self.get(key)?.clone();
        // Redis shares small integers between keys, but not with a copy.
        if value.form == Encoding::Whole
            && integer(&value.bytes).is_some_and(|number| (0..10_000).contains(&number))
        {
            value.form = Encoding::Copied;
        }
        self.strings.put(to_db, to, value);
        Some(())
    }

    fn restore(&mut self, key: &[u8], ttl: &[u8], dump: &[u8], options: Args<'_>) -> Changed {
        const STRING: u8 = 0;
        const RDB_VERSION_MAX: u16 = 10;
        let (mut replaces, mut is_absolute, mut has_idle_time, mut has_frequency) =
            (false, false, false, false);
        let mut options = options.iter();
        while let Some(option) = options.next() {
            match lower(option).as_str() {
                "replace" => replaces = true,
                "absttl" => is_absolute = true,
                "idletime" if !has_frequency && integer(options.next()?)? >= 0 => has_idle_time = true,
                "freq" if !has_idle_time && (0..=255).contains(&integer(options.next()?)?) => {
                    has_frequency = true
                }
                _ => return None,
            }
        }
        let [STRING, .., low, high, _, _, _, _, _, _, _, _] = *dump else { return None };
        if u16::from_le_bytes([low, high]) > RDB_VERSION_MAX || !replaces && self.get(key).is_some() {
            return None;
        }
        let deadline_ms = match integer(ttl)? {
            ..0 => return None,
            0 => None,
            ttl if is_absolute => Some(ttl),
            ttl => Some(ttl.wrapping_add_unsigned(self.strings.clock_ms)),
        };
        let deadline_ms = deadline_ms.map(|deadline_ms| u64::try_from(deadline_ms).unwrap_or(0));
        self.put(key, Value::whole(computed(None, &[b"restore", key, b"0", dump])?, deadline_ms))
    }

    fn swapdb(&mut self, one: &[u8], other: &[u8]) -> Changed {
        self.strings.swap(self.database(one)?, self.database(other)?);
        Some(())
    }

    fn flush(&mut self, databases: std::ops::Range<u16>, mode: Args<'_>) -> Changed {
        let is_valid = mode.len() <= 1 && mode.iter().all(|mode| ["sync", "async"].contains(&&*lower(mode)));
        is_valid.then(|| databases.for_each(|db| self.strings.flush(db)))
    }

    fn populate(&mut self, count: &[u8], options: Args<'_>) -> Changed {
        const KEYS_MAX: usize = 1_000_000;
        const KEY_BYTES_MAX: usize = 127;
        let positive = |text: &[u8]| usize::try_from(integer(text)?).ok();
        let (prefix, size) = match *options {
            [] => (&b"key"[..], 0),
            [prefix] => (prefix, 0),
            [prefix, size] => (prefix, positive(size)?),
            _ => return None,
        };
        let count =
            positive(count).filter(|n| *n <= KEYS_MAX && n.saturating_mul(size) <= STRING_BYTES_MAX)?;
        let prefix = prefix.split(|byte| *byte == 0).next()?;
        for number in 0..count {
            let mut key = [prefix, format!(":{number}").as_bytes()].concat();
            key.truncate(KEY_BYTES_MAX);
            if self.get(&key).is_none() {
                let mut bytes = format!("value:{number}").into_bytes();
                bytes.resize(if size > 0 { size } else { bytes.len() }, 0);
                self.put(&key, Value::whole(bytes, None));
            }
        }
        Some(())
    }

    fn get(&mut self, key: &[u8]) -> Option<&mut Value> {
        self.strings.get(self.db, key)
    }

    fn put(&mut self, key: &[u8], value: Value) -> Changed {
        self.strings.put(self.db, key, value);
        Some(())
    }

    fn database(&self, number: &[u8]) -> Option<u16> {
        u16::try_from(integer(number)?).ok().filter(|db| *db < self.strings.databases())
    }

    /// The deadline for a time in the unit of an option of SET; `None` on an overflow.
    fn deadline(&self, unit: &str, time: i64) -> Option<i64> {
        let ms = if unit.starts_with("ex") { time.checked_mul(1000)? } else { time };
        if unit.ends_with("at") { Some(ms) } else { ms.checked_add_unsigned(self.strings.clock_ms) }
    }

    /// The deadline of SET or GETEX, if they have a time; `None` when the time is invalid.
    fn future_deadline(&self, time: Option<(String, &[u8])>) -> Option<Option<u64>> {
        let Some((unit, time)) = time else { return Some(None) };
        let deadline_ms = self.deadline(&unit, integer(time).filter(|time| *time > 0)?)?;
        u64::try_from(deadline_ms).ok().map(Some)
    }
}

/// The options of SET or GETEX.
#[derive(Default)]
struct Options<'a> {
    /// The name of the condition, and its argument if it has one.
    condition: Option<(String, &'a [u8])>,
    keeps_deadline: bool,
    persists: bool,
    /// The name of the option that has a time, and that time.
    time: Option<(String, &'a [u8])>,
}

impl<'a> Options<'a> {
    fn parse(options: Args<'a>, of_set: bool) -> Option<Options<'a>> {
        let mut parsed = Options::default();
        let mut options = options.iter();
        while let Some(option) = options.next() {
            let name = lower(option);
            let may_repeat =
                |before: &Option<(String, _)>| before.as_ref().is_none_or(|before| before.0 == name);
            match name.as_str() {
                "nx" | "xx" if of_set && may_repeat(&parsed.condition) => {
                    parsed.condition = Some((name, b""))
                }
                "ifeq" | "ifne" | "ifdeq" | "ifdne" if of_set && parsed.condition.is_none() => {
                    parsed.condition = Some((name, options.next()?));
                }
                "get" if of_set => {}
                "keepttl" if of_set => parsed.keeps_deadline = true,
                "persist" if !of_set => parsed.persists = true,
                "ex" | "px" | "exat" | "pxat" if may_repeat(&parsed.time) => {
                    parsed.time = Some((name, options.next()?));
                }
                _ => return None,
            }
        }
        let conflicts = parsed.time.is_some() && (parsed.keeps_deadline || parsed.persists);
        (!conflicts).then_some(parsed)
    }
}

/// Whether a condition of SET or DELEX holds for the value of a key; `None` when the condition is invalid.
fn holds(condition: &str, with: &[u8], value: Option<&Value>) -> Option<bool> {
    let Some(Value { bytes, .. }) = value else { return Some(matches!(condition, "nx" | "ifne" | "ifdne")) };
    let has_digest = || format!("{:016x}", XxHash3_64::oneshot(bytes)).as_bytes().eq_ignore_ascii_case(with);
    match condition {
        "nx" => Some(false),
        "xx" => Some(true),
        "ifeq" => Some(bytes == with),
        "ifne" => Some(bytes != with),
        "ifdeq" if with.len() == 16 => Some(has_digest()),
        "ifdne" if with.len() == 16 => Some(!has_digest()),
        _ => None,
    }
}

/// The string that a command of this version leaves in its key, which is the only key and has the value `before`; `None` after an error.
fn computed(before: Option<&[u8]>, args: Args<'_>) -> Option<Vec<u8>> {
    let Some(Run::Write(run)) = lookup(args[0]).map(|command| command.run) else {
        unreachable!("no version removes a command")
    };
    let mut keyspace = Keyspace::new(Settings { databases: 1, hash_seed: [0; 16] });
    let mut writer = keyspace.writer(0, 0, 0);
    let key = writer.key(args[1]);
    if let Some(before) = before {
        writer.put(key, before, None);
    }
    run(&mut writer, args, &mut NullSink).ok()?;
    Some(writer.get(key)?.value.string().ok()?.to_vec())
}

/// A signed 64-bit integer in its one canonical form: no plus, no leading zero, no `-0`.
fn integer(bytes: &[u8]) -> Option<i64> {
    let number: i64 = std::str::from_utf8(bytes.get(..21).unwrap_or(bytes)).ok()?.parse().ok()?;
    (number.to_string().as_bytes() == bytes).then_some(number)
}

fn lower(word: &[u8]) -> String {
    String::from_utf8_lossy(word).to_ascii_lowercase()
}
