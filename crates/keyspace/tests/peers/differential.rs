//! Runs random commands on the keyspace and on a real Redis, and compares every reply.
//!
//! Deadlines are so far in the future or the past that the difference between the two clocks does not matter.

use crate::redis::Redis;
use crate::support::{Bare, Reply, generated::Generator, number};
use kvorum_testkit::{
    differential::{Commands, NO_ERROR_BEFORE, without_times},
    random,
};

const KEYS: &[&[u8]] = &[b"a", b"b", b"c", b"d", b"", b"{tag}e"];

type Words = Vec<Vec<u8>>;

/// Both replies, without the parts that may differ.
fn comparable(words: &Words, ours: Reply, theirs: Reply) -> (Reply, Reply) {
    let is =
        |at: usize, name: &str| words.get(at).is_some_and(|word| word.eq_ignore_ascii_case(name.as_bytes()));
    match (&ours, &theirs) {
        // Relative times differ by the difference between the two clocks, which were set together.
        (Reply::Int(a @ 0..), Reply::Int(b @ 0..))
            if (is(0, "TTL") || is(0, "PTTL") || is(0, "EXPIRETIME") || is(0, "PEXPIRETIME"))
                && a.abs_diff(*b) < 600_000 =>
        {
            (Reply::Null, Reply::Null)
        }
        (Reply::Array(a), Reply::Array(b))
            if (is(0, "HTTL") || is(0, "HPTTL") || is(0, "HEXPIRETIME") || is(0, "HPEXPIRETIME"))
                && a.len() == b.len() =>
        {
            let of_key = vec![words[0][1..].to_vec()];
            let (a, b) = a.iter().zip(b).map(|(a, b)| comparable(&of_key, a.clone(), b.clone())).unzip();
            (Reply::Array(a), Reply::Array(b))
        }
        // The footers name different versions. Collections may also differ in format and order; RESTORE compares them.
        (Reply::Bulk(a), Reply::Bulk(b)) if is(0, "DUMP") => {
            let string = |dump: &[u8]| {
                if dump[0] == 0 { Reply::Bulk(dump[..dump.len() - 10].to_vec()) } else { Reply::Null }
            };
            (string(a), string(b))
        }
        // Any key is right; the caller checks that it exists.
        (Reply::Bulk(_), Reply::Bulk(_)) if is(0, "RANDOMKEY") || is(0, "HRANDFIELD") => {
            (Reply::Null, Reply::Null)
        }
        // The texts of HELP are Kvorum's own.
        (Reply::Array(_), Reply::Array(_))
            if is(1, "HELP") && (is(0, "OBJECT") || is(0, "XINFO") || is(0, "XGROUP")) =>
        {
            (Reply::Null, Reply::Null)
        }
        // Kvorum needs less memory for it.
        (_, Reply::Error(text)) if is(0, "LCS") && text.starts_with(b"ERR Insufficient memory") => {
            (Reply::Null, Reply::Null)
        }
        (Reply::Int(_), Reply::Int(_)) if is(0, "MEMORY") || is(1, "IDLETIME") => (Reply::Null, Reply::Null),
        (Reply::Int(_), Reply::Error(_)) if is(1, "FREQ") => (Reply::Null, Reply::Null),
        (Reply::Simple(a), Reply::Simple(b)) if is(0, "DEBUG") => {
            // Leaves out the address and the clock.
            let part = |text: &str| {
                let words: Vec<&str> = text
                    .split(' ')
                    .filter(|word| {
                        ["encoding:", "serializedlength:", "refcount:"]
                            .iter()
                            .any(|name| word.starts_with(name))
                    })
                    .collect();
                Reply::Simple(words.join(" "))
            };
            (part(a), part(b))
        }
        _ => (without_times(words, ours).sorted(), without_times(words, theirs).sorted()),
    }
}

/// Compares all keys of a database and their values.
fn compare_keys(bare: &mut Bare, redis: &mut Redis, db: &str, context: &str) {
    let mut both = |args: &[&[u8]]| (bare.run(args).sorted(), redis.run(args).sorted());
    both(&[b"SELECT", db.as_bytes()]);
    let (ours, theirs) = both(&[b"KEYS", b"*"]);
    assert!(ours == theirs, "{context}\nours: {}\nRedis: {}", ours.render(), theirs.render());
    let Reply::Array(keys) = ours else { panic!("{ours:?}") };
    for key in keys.iter().filter_map(Reply::bytes) {
        let (ours, theirs) = both(&[b"OBJECT", b"ENCODING", key]);
        assert!(ours == theirs, "{context}\nkey {}, ours: {ours:?}, Redis: {theirs:?}", key.escape_ascii());
        for kind in [&b"STREAM"[..], b"GROUPS"] {
            let (ours, theirs) = both(&[b"XINFO", kind, key]);
            if kind == b"STREAM" && both(&[b"XLEN", key]).0 == Reply::Int(0) {
                // Redis may keep a node whose entries are all deleted.
                continue;
            }
            assert!(ours == theirs, "{context}\nours: {}\nRedis: {}", ours.render(), theirs.render());
        }
        let (ours, theirs) = both(&[b"DEBUG", b"DIGEST-VALUE", key]);
        if ours != theirs {
            let (ours, theirs) = both(&[b"DUMP", key]);
            let (key, ours, theirs) = (key.escape_ascii(), ours.render(), theirs.render());
            panic!("{context}\nkey {key}, ours: {ours}\nRedis: {theirs}");
        }
    }
}

#[test]
fn doubles_have_the_digits_of_redis() {
    let mut redis = Redis::start();
    let mut bare = Bare::new();
    let mut random = random::Random::new(number("KVORUM_SEED", 1));
    for _ in 0..number("KVORUM_COMMANDS", 40_000) / 200 {
        let mut line = "ZADD z".to_owned();
        for member in 0..200 {
            let bits = random.below(f64::INFINITY.to_bits());
            line += &match random.below(4) {
                0 => format!(" {:e} {member}", f64::from_bits(bits)),
                1 => format!(" {:e} {member}", -f64::from_bits(bits >> 52 << 52)),
                _ => {
                    format!(" {}e{} {member}", bits >> random.below(64), random.below(50).cast_signed() - 30)
                }
            };
        }
        for line in [&line, "ZRANGE z 0 -1 WITHSCORES", "DEBUG DIGEST-VALUE z"] {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            assert_eq!(bare.run(&args).render(), redis.run(&args).render());
        }
    }
}

#[test]
fn partial_sorts_break_ties_as_redis_does() {
    let mut redis = Redis::start();
    let mut bare = Bare::new();
    let mut random = random::Random::new(number("KVORUM_SEED", 1));
    for member in 0..300 {
        let weight = random.below(3 + member / 10);
        let count = 1 + random.below(member + 1);
        let order = if random.chance(50) { "ASC" } else { "DESC" };
        for line in [
            format!("GEOADD places {weight} 10 {member}"),
            format!("GEOSEARCH places FROMLONLAT 1.3 10 BYRADIUS 5000 km COUNT {count} {order}"),
            format!("RPUSH list {member}"),
            format!("SET weight:{member} {weight}"),
            format!("SORT list BY weight:* ALPHA LIMIT {} {count} {order}", random.below(3)),
        ] {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            assert_eq!(bare.run(&args).render(), redis.run(&args).render(), "{line}");
        }
    }
}

/// `KVORUM_COMMANDS` is the number of commands, `KVORUM_SEED` the seed.
#[test]
fn random_commands_answer_as_redis_does() {
    let (commands, seed) = (number("KVORUM_COMMANDS", 40_000), number("KVORUM_SEED", 1));
    let (mut redis, mut bare) = (Redis::start(), Bare::new());
    bare.now_ms = match redis.run(&[b"TIME"]) {
        Reply::Array(parts) => match &parts[0] {
            Reply::Bulk(seconds) => std::str::from_utf8(seconds).unwrap().parse::<u64>().unwrap() * 1000,
            other => panic!("{other:?}"),
        },
        other => panic!("{other:?}"),
    };
    let mut random = random::Random::new(seed);
    let mut generated = Generator::new(seed, KEYS);
    let mut history: Vec<String> = Vec::new();
    let every = number("KVORUM_EVERY", 500);
    let mut on_collections = Commands::on_collections(random::Random::new(seed), KEYS);
    let mut on_deadlines = Commands::on_deadlines(random::Random::new(seed), KEYS);
    for n in 0..commands {
        let words = match random.below(100) {
            // Mostly the database that has most keys.
            0 => vec![b"SELECT".to_vec(), [&b"0"[..], b"0", b"1", b"2"][random.below(4) as usize].to_vec()],
            1..45 => generated.command(),
            45..55 => on_deadlines.command(),
            _ => on_collections.command(),
        };
        if matches!(words[0].as_slice(), b"DBSIZE" | b"DEBUG" | b"MEMORY") || n % every == 0 {
            // Redis keeps a key that was set with a past deadline until a command looks at it; this keyspace
            // expires it at once.
            let mut look = vec![&b"EXISTS"[..]];
            look.extend(KEYS);
            assert_eq!(bare.run(&look), redis.run(&look));
        }
        if words[0].to_ascii_uppercase().starts_with(b"SORT") {
            let calm: Vec<&[u8]> = NO_ERROR_BEFORE.split(' ').map(str::as_bytes).collect();
            assert_eq!(bare.run(&calm), redis.run(&calm));
        }
        let args: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
        let (ours, theirs): (Reply, Reply) = (bare.run(&args), redis.run(&args));
        let shown: Vec<String> = words.iter().map(|word| format!("\"{}\"", word.escape_ascii())).collect();
        history.push(shown.join(" "));
        let context = || history[history.len().saturating_sub(30)..].join("\n");
        if let (b"RANDOMKEY", Reply::Bulk(key)) = (args[0], &ours) {
            assert_eq!(redis.run(&[b"EXISTS", key]), Reply::Int(1), "after\n{}", context());
        }
        if let (b"DUMP", Reply::Bulk(payload), Reply::Bulk(other)) = (args[0], &ours, &theirs) {
            generated.remember(payload);
            on_deadlines.remember(payload);
            on_deadlines.remember(other);
        }
        let (ours, theirs) = comparable(&words, ours, theirs);
        let shown = || [ours.render(), theirs.render()].join("\nRedis: ");
        if ours != theirs {
            let value = args.get(1).map_or_else(String::new, |key| bare.run(&[b"DUMP", key]).render());
            panic!("seed {seed}, after\n{}\nours: {}\nthe value: {value}", context(), shown());
        }
        if n % every == 0 {
            for db in ["0", "1", "2", "15"] {
                for command in [
                    &[&b"SELECT"[..], db.as_bytes()][..],
                    &[&b"EXISTS"[..], b"a", b"b", b"c", b"d", b"", b"{tag}e"],
                ] {
                    assert_eq!(bare.run(command), redis.run(command));
                }
            }
            for db in ["0", "1", "2", "15"] {
                compare_keys(&mut bare, &mut redis, db, &context());
            }
            let digest: &[&[u8]] = &[b"DEBUG", b"DIGEST"];
            assert_eq!(bare.run(digest), redis.run(digest), "seed {seed}, after\n{}", context());
            let back: &[&[u8]] = &[b"SELECT", b"0"];
            assert_eq!(bare.run(back), redis.run(back));
        }
    }
}
