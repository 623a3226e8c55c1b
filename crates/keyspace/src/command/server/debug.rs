//! The subcommands of DEBUG that inspect and change data, for test suites.
//!
//! COMMAND does not show them. Their keys never redirect a client, except the prefix of DEBUG POPULATE in a cluster; a replica answers for its own
//! data. The server crate has the other subcommands, and decides which clients may use DEBUG.

use super::{Command, Run, Work, key, number};
use crate::{
    Args, Error, Outcome, Reader, Record, Sink, Writer, rdb,
    reply::error::until_zero,
    slot::hash_tag,
    value::{Rules, ValueRef, double},
};
use sha1::{Digest, Sha1};

/// DEBUG DIGEST: a hash over all keys of all databases.
pub const DIGEST: Command = subcommand("debug|digest", 2, Run::Read(digest)).about(
    "server",
    "1.0.0",
    "Hashes all keys and values of the shard",
);
/// DEBUG DIGEST-VALUE: a hash for each of the given keys.
pub const DIGEST_VALUE: Command = subcommand("debug|digest-value", -2, Run::Read(digest_value))
    .usage("key [key ...]")
    .about("server", "1.0.0", "Hashes the value of each given key");
/// DEBUG OBJECT: how a value is stored.
pub const OBJECT: Command = subcommand("debug|object", 3, Run::Read(object)).usage("key").about(
    "server",
    "1.0.0",
    "Describes how a value is stored",
);
/// DEBUG POPULATE: creates many keys. The prefix stands for the keys.
pub const POPULATE: Command = subcommand("debug|populate", -3, Run::Write(populate))
    .usage("count [prefix [size]]")
    .about("server", "1.0.0", "Creates string keys; in a cluster, the prefix needs a hash tag")
    .flags("write denyoom")
    .keys(&[key(3, "OW update")])
    .refused_in_cluster(populate_refused);

/// A row for a subcommand of DEBUG.
pub const fn subcommand(name: &'static str, arity: i8, run: Run) -> Command {
    Command::new(name, arity, run).flags("admin noscript loading stale").work(Work::LONG)
}

/// A hash over all keys of all databases, computed as Redis does. It does not depend on the order of the keys.
fn digest(reader: &Reader<'_>, _: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let mut all = Signature::default();
    for db in 0..reader.keyspace().databases() {
        reader.with_db(db, |reader| all.database(db, reader));
    }
    out.simple(&all.hex());
    Ok(())
}

fn digest_value(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    out.array(args.len() - 2);
    for key in &args[2..] {
        let mut signature = Signature::default();
        if let Some(record) = reader.peek(key) {
            signature.record(&record, &reader.keyspace().rules);
        }
        out.simple(&signature.hex());
    }
    Ok(())
}

/// The address is derived from the key's hash. It has no meaning, but differs between keys.
fn object(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let record = reader.peek(args[2]).ok_or(Error::NO_SUCH_KEY)?;
    // Other types are measured in pieces.
    reader.keyspace().hold(match record.value {
        ValueRef::String(string) => 2 * string.len(),
        ValueRef::Module(value) => 3 * value.rdb_bytes(),
        _ => 0,
    })?;
    out.simple(&format!(
        "Value at:{:#x} refcount:{} encoding:{} serializedlength:{} lru:{} lru_seconds_idle:{}",
        reader.hash_of(args[2]) >> 16 | 1,
        record.refcount(reader.keyspace().rules.level),
        record.shown_encoding(args[2], reader.keyspace().rules.level),
        rdb::dumped_len(
            record.value,
            record.form,
            rdb::DumpFormat::of_key(&reader.keyspace().rules, args[2])
        ),
        record.access_clock(),
        record.idle_seconds(reader.now_ms()),
    ));
    Ok(())
}

/// Most keys of one DEBUG POPULATE. While it runs, no replica runs any other command of the shard.
const POPULATE_KEYS: u64 = 1_000_000;
/// Most bytes of values of one DEBUG POPULATE.
const POPULATE_BYTES: u64 = 512 << 20;
/// About the accounted bytes of a key of DEBUG POPULATE, beside its prefix and the size of its value.
const POPULATED_BYTES: u64 = 48;
/// Longest name of a key; longer names are cut, as in Redis.
const POPULATE_NAME_BYTES: usize = 127;

/// DEBUG POPULATE count [prefix [size]]: creates the keys `prefix:0`, `prefix:1`, … with values `value:0`, … of `size` bytes. Existing keys stay
/// unchanged.
fn populate(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    if args.len() > 5 {
        return Err(Error::unknown_subcommand_or_arity("debug", args[1]));
    }
    let positive = |text: &[u8]| {
        let number = number::parse(text).and_then(|number| u64::try_from(number).ok());
        number.ok_or(Error::new("ERR value is out of range, must be positive"))
    };
    let count = positive(args[2])?;
    let prefix = args.get(3).map_or(&b"key"[..], |prefix| prefix);
    let size = args.get(4).map_or(Ok(0), |size| positive(size))?;
    if count > POPULATE_KEYS || count.saturating_mul(size) > POPULATE_BYTES {
        return Err(Error::owned(format!(
            "ERR DEBUG POPULATE makes at most {POPULATE_KEYS} keys and {} MiB of values at a time",
            POPULATE_BYTES >> 20
        )));
    }
    let each = POPULATED_BYTES + prefix.len().min(POPULATE_NAME_BYTES) as u64;
    writer.keyspace().admit_growth((count * each + count * size) as usize)?;
    for number in 0..count {
        let name = populated(prefix, number);
        let key = writer.key(&name);
        if writer.contains(key) {
            continue;
        }
        let mut value = format!("value:{number}").into_bytes();
        if size > 0 {
            value.resize(size as usize, 0);
        }
        writer.put(key, &value, None);
    }
    out.ok();
    Ok(())
}

/// The name of a key that DEBUG POPULATE creates.
fn populated(prefix: &[u8], number: u64) -> Vec<u8> {
    let mut name = until_zero(prefix).to_vec();
    name.extend_from_slice(format!(":{number}").as_bytes());
    name.truncate(POPULATE_NAME_BYTES);
    name
}

/// A cluster accepts only a prefix with a hash tag.
fn populate_refused(args: Args<'_>) -> Option<Error> {
    let refused = !args.get(3).is_some_and(|prefix| keeps_its_slot(prefix));
    refused.then_some(Error::new(
        "ERR DEBUG POPULATE in a cluster needs a prefix with a hash tag, for a shard holds only keys of its own slots",
    ))
}

/// Whether all keys that DEBUG POPULATE creates with this prefix are in the slot of the prefix. They are when the prefix has a hash tag that the
/// longest name still contains.
fn keeps_its_slot(prefix: &[u8]) -> bool {
    let tag = hash_tag(prefix);
    tag.len() < prefix.len() && hash_tag(&populated(prefix, POPULATE_KEYS)) == tag
}

/// Redis's signature of data. Hashes are combined so that their order matters ([`mix`](Signature::mix)) or does not matter ([`add`](Signature::add)).
#[derive(Default)]
struct Signature([u8; 20]);

impl Signature {
    fn add(&mut self, bytes: &[u8]) {
        let hash: [u8; 20] = Sha1::digest(bytes).into();
        self.0.iter_mut().zip(hash).for_each(|(byte, other)| *byte ^= other);
    }

    fn mix(&mut self, bytes: &[u8]) {
        self.add(bytes);
        self.0 = Sha1::digest(self.0).into();
    }

    fn database(&mut self, db: u16, reader: &Reader<'_>) {
        let mut from = 0;
        while let Some(slot) = reader.next_slot(from) {
            if from == 0 {
                self.mix(&u32::from(db).to_be_bytes());
            }
            reader.visit_slot(slot, 0, &mut |_, key, record| {
                let Some(record) = record else { return true };
                let mut one = Signature::default();
                one.mix(key);
                one.record(&record, &reader.keyspace().rules);
                self.add(&one.0);
                true
            });
            from = slot.number() + 1;
        }
    }

    fn record(&mut self, record: &Record<'_>, rules: &Rules) {
        // Redis's numbers of the types.
        const STRING: u32 = 0;
        const LIST: u32 = 1;
        const SET: u32 = 2;
        const SORTED_SET: u32 = 3;
        const HASH: u32 = 4;
        const MODULE: u32 = 5;
        const STREAM: u32 = 6;
        match record.value {
            ValueRef::String(bytes) => {
                self.mix(&STRING.to_be_bytes());
                self.mix(bytes);
            }
            ValueRef::List(elements) => {
                self.mix(&LIST.to_be_bytes());
                elements.iter(0).for_each(|element| self.mix(&element));
            }
            ValueRef::Set(members) => {
                self.mix(&SET.to_be_bytes());
                members.iter().for_each(|member| self.add(&member));
            }
            ValueRef::SortedSet(scored) => {
                self.mix(&SORTED_SET.to_be_bytes());
                for (member, score) in scored.iter(0) {
                    let mut one = Signature::default();
                    one.mix(member);
                    let score =
                        if rules.follows_8_6() { double::shortest(score) } else { double::format_17(score) };
                    one.mix(score.as_bytes());
                    self.add(&one.0);
                }
            }
            ValueRef::Hash(fields) => {
                self.mix(&HASH.to_be_bytes());
                let has_ttls = rules.follows_8_6() && record.content.has_expiring_part();
                for (field, value) in fields.iter() {
                    let mut one = Signature::default();
                    one.mix(field);
                    one.mix(value);
                    if has_ttls && fields.deadline_of(field).flatten().is_some() {
                        one.add(b"!!hexpire!!");
                    }
                    self.add(&one.0);
                }
            }
            ValueRef::Series(series) => {
                self.mix(&MODULE.to_be_bytes());
                series.visit_for_digest(&mut |text| self.mix(text));
            }
            ValueRef::Module(value) => {
                self.mix(&MODULE.to_be_bytes());
                self.mix(value.kind().name().as_bytes());
                value.visit_chunks(&mut |chunk| self.mix(chunk));
            }
            ValueRef::Stream(stream) => {
                self.mix(&STREAM.to_be_bytes());
                for entry in stream.entries.iter() {
                    self.mix(entry.id.to_string().replace('-', ".").as_bytes());
                    for (name, value) in entry.fields() {
                        self.mix(&name);
                        self.mix(&value);
                    }
                }
            }
        }
        if record.deadline_ms.is_some() {
            self.add(b"!!expire!!");
        }
    }

    fn hex(&self) -> String {
        hex::encode(self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Keyspace, NullSink, Settings, slot_of};

    #[test]
    fn one_entry_makes_only_so_many_keys() {
        let mut keyspace = Keyspace::new(Settings { databases: 1, hash_seed: [7; 16] });
        let mut run = |words: &[&[u8]]| {
            let args = [&[&b"DEBUG"[..], b"POPULATE"], words].concat();
            populate(&mut keyspace.writer(0, 1, 1), &args, &mut NullSink)
        };
        let refused =
            Err(Error::new("ERR DEBUG POPULATE makes at most 1000000 keys and 512 MiB of values at a time"));
        assert_eq!(run(&[b"1000001"]), refused);
        assert_eq!(run(&[b"2", b"k", b"268435457"]), refused);
        assert_eq!(run(&[b"1000000", b"k", b"9223372036854775807"]), refused);
        assert_eq!(run(&[b"1", b"k", b"1000000"]), Ok(()));
        assert_eq!(keyspace.reader(0, 1, 1).len(), 1);
    }

    #[test]
    fn commands_for_a_cluster_stay_in_one_slot() {
        let long = |tag: &str| ["x".repeat(124), tag.to_owned()].concat().into_bytes();
        for prefix in [&b"{t}"[..], b"{t}key", b"a{t}b", b"{t}a\0b", &long("{t}"), b"{{}"] {
            assert!(keeps_its_slot(prefix), "{}", prefix.escape_ascii());
            let slots = (0..2000).map(|number| slot_of(&populated(prefix, number)));
            assert!(slots.into_iter().all(|slot| slot == slot_of(prefix)), "{}", prefix.escape_ascii());
        }
        for prefix in [&b"key"[..], b"", b"{}", b"{}x", b"a{", b"a\0{t}", b"{a\0}", &long("x{t}")] {
            assert!(!keeps_its_slot(prefix), "{}", prefix.escape_ascii());
        }
    }
}
