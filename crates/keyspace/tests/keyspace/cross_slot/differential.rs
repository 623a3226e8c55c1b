//! Random requests give the same replies, notifications and data on three shards as on one keyspace.

use super::shards::{Client, Server, Shards, Words, args, eval, packed, row, words};
use crate::support::{Bare, number};
use kvorum_keyspace::command::transaction::Transaction;
use kvorum_keyspace::command::{Across, Find, data};
use kvorum_keyspace::{
    Context, Effect, Flags, KeyMisses, NullSink, Run, Sink, Supervisor, Watched, argv, records,
};
use kvorum_testkit::random::Random;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

/// `@` and a letter is mostly a key of one type, `@*` any key. `#` is a digit, and `a|b` one of the two.
const WRITES: &str = r##"SET @s v#; SET @s #; SET @s long-# PX #00; APPEND @s x#; INCR @s; SETBIT @s #0 1; RPUSH @l # # #; LPUSH @l x#;
    SADD @e # #; SADD @e m# m#; ZADD @z # m# # m#; HSET @h f# # f# #; HPEXPIRE @h #00 FIELDS 1 f#; PFADD @p # #; PEXPIRE @* #00; DEL @*;
    GEOADD @g 1#.# 4#.# m#; XADD @x * f #; XGROUP CREATE @x g 0 MKSTREAM; TS.CREATE @t LABELS a #; TS.ADD @t #0# #; JSON.SET @j $ {"a":#};
    CMS.INITBYDIM @c 8 2; CMS.INCRBY @c # #; TDIGEST.CREATE @d; TDIGEST.ADD @d # #; BF.ADD @b #; GET @s; HGETALL @h; ZSCORE @z m#; JSON.TYPE @j $;
    RPUSH list #; SADD set #|m#"##;

/// SORT has keys of its own, because across slots it does not convert a small sorted set to a `skiplist`.
const MULTI_KEY: &str = r##"MGET @s @s @*; MSET @s # @s #; MSET @s # @s # @s; MSETNX @s # @* #; MSETEX 2 @s # @s # NX|XX|KEEPTTL; MSETEX 2|+2|3 @s # @s # PX #00;
    LCS @s @s; LCS @s @s IDX; BITOP AND|OR|XOR|NOT|DIFF @s @s @s; DEL @* @*; UNLINK @* @*; EXISTS @* @* @*; TOUCH @* @*;
    RENAME @* @*; RENAME @h @h; RENAME @x @x; RENAME @t @t; RENAMENX @* @*; COPY @* @*; COPY @* @* REPLACE; SORT list|set ALPHA|DESC STORE @l;
    SORT list|set BY nosort STORE @*; LMOVE @l @l LEFT|RIGHT|x LEFT|RIGHT; RPOPLPUSH @l @l; BLMOVE @l @l left|right left|right 0|-1; BRPOPLPUSH @l @l 1|x;
    LMPOP 2|3 @l @l LEFT|RIGHT COUNT #; LMPOP 3 @l @l @l; BLMPOP 0|x 2 @l @l LEFT; BLPOP @l @l @l 0|-1; BRPOP @l @l 0; SMOVE @e @e #|m#;
    SINTER @e @e; SUNION @e @e @e; SDIFF @e @e; SINTERCARD 2 @e @e LIMIT #; SINTERSTORE @e @e @e; SUNIONSTORE @* @e @e; SDIFFSTORE @e @e @e;
    ZMPOP 2 @z @z MIN|MAX COUNT #; BZMPOP 0 2|2x @z @z MIN; BZPOPMIN @z @z 0; BZPOPMAX @z @z 0; ZRANGESTORE @z @z 0 #; ZUNION 2 @z @e WITHSCORES;
    ZINTER 2 @z @z WEIGHTS # #; ZDIFF 2 @z @z; ZINTERCARD 2 @z @z; ZUNIONSTORE @* 2 @z @z; ZINTERSTORE @z 2 @z @z AGGREGATE MAX; ZDIFFSTORE @z 2 @z @e;
    PFCOUNT @p @p; PFMERGE @p @p @p; GEOSEARCHSTORE @g @g FROMLONLAT 15 45 BYRADIUS #00 km; GEORADIUS @g 15 45 #00 km STORE|STOREDIST @z;
    GEORADIUSBYMEMBER @g m# 900 km STORE @g; XREAD COUNT # STREAMS @x @x 0|$|+ 0|x; XREAD BLOCK 0 STREAMS @x @x 0 $; XREAD STREAMS @x @x 0 0 0;
    XREADGROUP GROUP g c# COUNT # STREAMS @x @x >|0 >; XREADGROUP GROUP g c BLOCK 1 NOACK STREAMS @x @x > >|$; TS.MADD @t #0# # @t #0# #|x;
    TS.MADD @t 1 1 @t; TS.NRANGE 2 @t @t - +; TS.NREVRANGE 2 @t @t - +; JSON.MGET @j @j $.a|.a|$..; JSON.MSET @j $|$.a # @j $|$.b|$.x.y {"a":#}|{;
    CMS.MERGE @c 2 @c @c; TDIGEST.MERGE @d 2 @d @d"##;

/// These use keys that they do not name.
const FINDERS: &str = "KEYS *|s*|{l}*|?1; SORT list|set BY s*|{s}*|h*->f#|nosort ALPHA GET {s}*|h*->f#|s*; \
    SORT list BY {s}* ALPHA GET s* STORE @l; SORT_RO list GET {h}*->f# LIMIT 0 #";

const TYPES: &[u8] = b"slezhpgxtjcdb";

/// Two of the four keys of each type have the same slot.
fn key(kind: u8, index: u64) -> String {
    let kind = char::from(kind);
    if index < 2 { format!("{kind}{index}") } else { format!("{{{kind}}}{index}") }
}

fn keys() -> impl Iterator<Item = String> {
    TYPES.iter().flat_map(|kind| (0..4).map(|index| key(*kind, index)))
}

fn templates(list: &str) -> Vec<&str> {
    list.split(';').map(str::trim).collect()
}

fn pick<T: Clone>(random: &mut Random, items: &[T]) -> T {
    items[random.below(items.len() as u64) as usize].clone()
}

fn command(random: &mut Random) -> Words {
    static LISTS: LazyLock<[Vec<&str>; 3]> = LazyLock::new(|| [WRITES, MULTI_KEY, FINDERS].map(templates));
    let list = &LISTS[if random.chance(2) { 2 } else { random.below(2) as usize }];
    let template = pick(random, list);
    let word = |word: &str| match pick(random, &Vec::from_iter(word.split('|'))).as_bytes() {
        [b'@', kind] => {
            let kind = if *kind == b'*' || random.chance(4) { pick(random, TYPES) } else { *kind };
            key(kind, random.below(4)).into_bytes()
        }
        word => {
            word.iter().map(|&byte| if byte == b'#' { b'1' + random.below(9) as u8 } else { byte }).collect()
        }
    };
    template.split(' ').map(word).collect()
}

fn script(random: &mut Random) -> Words {
    let mut source = format!("redis.setresp({}) local r = {{}} ", 2 + random.below(2));
    for _ in 0..=random.below(4) {
        let quoted: Vec<_> =
            command(random).iter().map(|word| format!("'{}'", word.escape_ascii())).collect();
        let function = if random.chance(80) { "pcall" } else { "call" };
        let call = format!("redis.{function}({})", quoted.join(", "));
        source +=
            &if random.chance(15) { format!("do {call} end ") } else { format!("r[#r + 1] = {{{call}}} ") };
    }
    eval(&(source + "redis.call('PUBLISH', 'channel', #r) return r"))
}

/// A request for the shards and the same one for the single keyspace. Their change sequences differ.
fn request(random: &mut Random, watches: &[[Watched; 2]]) -> [Words; 2] {
    let plain = match random.below(10) {
        0..4 => command(random),
        4 | 5 => script(random),
        _ => Words::new(),
    };
    if !plain.is_empty() {
        return [plain.clone(), plain];
    }
    let mut both = [Transaction::default(), Transaction::default()];
    for _ in 0..random.below(5).saturating_sub(2) {
        let watched = pick(random, watches);
        both[0].watch(&watched[0]);
        both[1].watch(&watched[1]);
    }
    for _ in 0..random.below(6) {
        let kind = random.below(20);
        let words = if kind == 0 { script(random) } else { command(random) };
        for transaction in &mut both {
            match kind {
                1 => transaction.push_reply(b"+PONG\r\n"),
                2 => transaction.push_hello(b"+hello\r\n", true),
                3 => transaction.publish(b"channel", b"message", false),
                _ => transaction.push(row(&args(&words)), 0, &args(&words)),
            }
        }
    }
    both.each_ref().map(packed)
}

/// Runs a request as a leader does: one with Lua in a trial, whose effects are then applied.
pub(super) fn run_on_one(one: &mut Bare, words: &Words) -> Client {
    let args = args(words);
    let command = row(&args);
    let mut client = Client::default();
    let misses = KeyMisses::default();
    let supervisor = command.runs_lua(&args).then(|| Supervisor::new(Server::default()));
    let context = Context { supervisor: supervisor.as_ref(), misses: Some(&misses), ..Context::default() };
    let (keyspace, now_ms) = (&mut one.keyspace, one.now_ms);
    let outcome = match command.run {
        Run::Read(run) => run(&keyspace.reader(0, now_ms, now_ms).within(context), &args, &mut client),
        Run::Write(run) if supervisor.is_some() => {
            let mut fork = keyspace.fork();
            fork.begin_trial(now_ms);
            let outcome = run(&mut fork.writer(0, now_ms, 0).within(context), &args, &mut client);
            for record in records(&fork.take_records(<[u8]>::to_vec)) {
                let argv = record.unwrap().argv;
                let Run::Write(run) = row(&argv).run else { unreachable!() };
                let _ = run(&mut keyspace.writer(0, now_ms, 0), &argv, &mut NullSink);
            }
            outcome
        }
        Run::Write(run) => run(&mut keyspace.writer(0, now_ms, 0).within(context), &args, &mut client),
        _ => unreachable!(),
    };
    if let Err(error) = outcome {
        client.error(error.text());
    }
    misses.report(&mut client);
    client
}

fn events_by_key(effects: impl IntoIterator<Item = Effect>) -> BTreeMap<String, Vec<&'static str>> {
    let mut events = BTreeMap::<_, Vec<_>>::new();
    for effect in effects {
        events.entry(effect.key.escape_ascii().to_string()).or_default().push(effect.event);
    }
    events
}

fn shown(requests: &[Words]) -> String {
    let part = |word: &Vec<u8>| match word.get(2..).and_then(|mut rest| argv::unpack(&mut rest).ok()) {
        Some(args) if word[0] == 0 => format!("[{}]", args.join(&b' ').escape_ascii()),
        _ => word.escape_ascii().to_string(),
    };
    requests.iter().map(|words| Vec::from_iter(words.iter().map(part)).join(" ") + "\n").collect()
}

/// What a client has got. The rendered reply does not tell the two kinds of null apart.
fn seen(mut client: Client, request: &Words) -> impl PartialEq + std::fmt::Debug + use<> {
    let may_hide_error = request.iter().any(|word| String::from_utf8_lossy(word).contains("do redis.pcall"));
    // Across slots, the statistics count a `pcall` whose result is ignored as successful.
    if may_hide_error {
        client.notes.iter_mut().for_each(|note| *note = note.replace(" true", " false"));
    }
    let reply = client.reply.into_reply();
    let null_arrays = format!("{reply:?}").matches("NullArray").count();
    let reply = reply.render();
    // One keyspace stops at the first key that makes a command fail, while the shards also look at the others.
    if may_hide_error || reply.contains("(error)") {
        client.missed.clear();
    }
    client.missed.sort();
    let missed = Vec::from_iter(client.missed.iter().map(|key| key.escape_ascii().to_string()));
    (reply, null_arrays, client.notes, missed, client.is_resp3)
}

pub(super) fn state(shard: &mut Bare, key: &str) -> [String; 3] {
    ["DUMP", "OBJECT ENCODING", "PEXPIRETIME"].map(|name| shard.line(&format!("{name} {key}")))
}

fn compare(seed: u64, mut shards: Shards) {
    let mut random = Random::new(seed);
    let mut one = Bare::new();
    one.keyspace.keep_effects(true);
    let mut watches = Vec::new();
    for epoch in 0..150 {
        // A key that is only read across slots stays until active expiration, so the events may differ without it.
        let expires_actively = random.chance(80);
        let step_ms = random.below(40);
        for shard in shards.shards.iter_mut().chain([&mut one]) {
            shard.now_ms += step_ms;
            shard.keyspace.expire_due(shard.now_ms, if expires_actively { usize::MAX } else { 0 });
            shard.keyspace.take_effects();
        }
        let key = key(pick(&mut random, TYPES), random.below(4));
        let on_one = run_on_one(&mut one, &words(&format!("WATCH {key}"))).watched.remove(0);
        watches.push([shards.watch(key.as_bytes()), on_one]);
        let recent = &watches[watches.len().saturating_sub(6)..];
        let (requests, on_one): (Vec<_>, Vec<_>) =
            (0..=random.below(6)).map(|_| request(&mut random, recent).into()).unzip();
        let place = || format!("seed {seed}, epoch {epoch}:\n{}", shown(&requests));

        let clients = shards.epoch(&requests, random.next());
        assert_eq!(clients.len(), requests.len(), "{}", place());
        for (index, (client, words)) in clients.into_iter().zip(&on_one).enumerate() {
            assert_eq!(
                seen(client, words),
                seen(run_on_one(&mut one, words), words),
                "request {index} of {}",
                place()
            );
        }
        if expires_actively {
            let events = events_by_key(shards.shards.iter_mut().flat_map(|it| it.keyspace.take_effects()));
            assert_eq!(events, events_by_key(one.keyspace.take_effects()), "{}", place());
        }
        for key in keys().filter(|_| epoch % 10 == 9) {
            assert_eq!(
                state(shards.shard_of(key.as_bytes()), &key),
                state(&mut one, &key),
                "{key}, {}",
                place()
            );
        }
    }
}

#[test]
fn three_shards_behave_like_one_keyspace() {
    for seed in 0..number("SEEDS", 8) {
        compare(seed, Shards::new());
    }
}

#[test]
fn long_requests_with_an_overlay_of_one_slot_behave_like_one_keyspace() {
    for seed in 0..number("SEEDS", 8) {
        let mut shards = Shards::new();
        shards.is_long = true;
        shards.has_tiny_cache = true;
        compare(seed, shards);
    }
}

#[test]
fn every_command_with_several_keys_has_a_strategy_and_a_template() {
    let tested: BTreeSet<String> =
        templates(MULTI_KEY).iter().map(|line| line.split(' ').next().unwrap().to_lowercase()).collect();
    for row in data().rows() {
        let specs = row.keys.iter().filter(|spec| spec.find != Find::Unknown);
        let counts = specs.map(|spec| if matches!(spec.find, Find::Range { last: 0, .. }) { 1 } else { 2 });
        let has_several = counts.sum::<usize>() + usize::from(row.key_in_options.is_some()) > 1;
        // Endpoints split WATCH, and the keys of a script are only its arguments.
        let is_exempt = row.flags.has(Flags::WATCHES) || row.flags.has(Flags::RUNS_SCRIPT);
        assert_eq!(row.across != Across::OneKey, has_several && !is_exempt, "{}", row.name);
        let runs = !matches!(row.across, Across::OneKey | Across::Never);
        assert_eq!(tested.contains(row.name), runs, "{}", row.name);
    }
}
