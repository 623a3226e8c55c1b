//! The policies and the quotas of single databases, as replicas apply them.

use crate::support::{Standalone, pack};
use kvorum_cluster::{Configure, DATABASE_MAX_MEMORY, DATABASE_POLICY, SettingValue};
use kvorum_keyspace::command::transaction::Transaction;
use kvorum_keyspace::{Evictor, argv, lookup};

const QUOTA: &str = "-OOM command not allowed when the database's used memory > 'database-maxmemory'.";

fn configure(shard: &mut Standalone, policies: &str, quotas: &str) {
    let last = shard.machine.configured().unwrap().clone();
    let settings = [(DATABASE_POLICY, policies), (DATABASE_MAX_MEMORY, quotas)]
        .map(|(name, text)| (name.to_owned(), SettingValue::Text(text.to_owned())));
    let next = Configure { version: last.version + 1, settings: settings.into(), ..last };
    shard.apply(|entry| _ = entry.configure(&next));
}

fn run(shard: &mut Standalone, db: u16, commands: &[&str]) -> Vec<String> {
    shard.apply(|entry| commands.iter().for_each(|command| _ = entry.command(db, &pack(command))))
}

/// Writes keys of about 1,500 bytes.
fn fill(shard: &mut Standalone, db: u16, prefix: &str, keys: usize, options: &str) {
    for key in 0..keys {
        run(shard, db, &[format!("SET {prefix}{key} {} {options}", "x".repeat(1000)).trim_end()]);
    }
}

fn victims(shard: &Standalone, limit: u64) -> Vec<u8> {
    Evictor::default().choose(shard.machine.keyspace(), limit, usize::MAX, true, shard.clock_ms, 1).victims
}

fn evict(shard: &mut Standalone, victims: &[u8]) {
    shard.apply(|entry| _ = entry.eviction(&[], victims));
}

fn keys<const N: usize>(shard: &Standalone) -> [usize; N] {
    std::array::from_fn(|db| shard.machine.keyspace().len(db as u16))
}

#[test]
fn a_protected_database_alone_is_rejected_at_its_quota_also_after_a_snapshot() {
    let mut shard = Standalone::new();
    configure(&mut shard, "", "1=150000");
    let replies = run(&mut shard, 1, &["SETRANGE a 99999 x", "SETRANGE b 99999 x", "SET c x"]);
    assert_eq!(replies, [":100000", ":100000", QUOTA]);
    shard.reload();
    let others = ["SET k v", "COPY k j DB 1", "MOVE k 1", "COPY k j DB 1 DB 2", "MOVE k 3"];
    assert_eq!(run(&mut shard, 0, &others), ["+OK", QUOTA, QUOTA, ":1", ":1"]);
    let own = ["INCR n", "EXPIRE a 100", "COPY a a DB 0", "DEL a", "INCR n"];
    assert_eq!(run(&mut shard, 1, &own), [QUOTA, ":1", ":1", ":1", ":1"]);
}

#[test]
fn transactions_and_scripts_meet_a_quota_as_a_whole() {
    let mut shard = Standalone::new();
    configure(&mut shard, "", "1=1000");
    let exec = |shard: &mut Standalone| {
        let mut transaction = Transaction::default();
        for (db, line) in [(0, "INCR n"), (1, "SETRANGE a 9999 x"), (1, "INCR n")] {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            transaction.push(lookup(args[0]).unwrap(), db, &args);
        }
        let mut packed = Vec::new();
        argv::pack(&mut packed, transaction.command().1.iter().copied());
        shard.apply(|entry| _ = entry.command(0, &packed)).concat()
    };
    assert!(!exec(&mut shard).contains("OOM"), "it crosses the quota halfway");
    assert!(exec(&mut shard).starts_with("-EXECABORT Transaction discarded because of: OOM"));
    let script = |db| format!("redis.call('SELECT', {db}) return redis.call('INCR', 'n')");
    assert!(shard.script(&["EVAL", &script(1), "0"])[0].starts_with(QUOTA));
    assert_eq!(shard.script(&["EVAL", &script(0), "0"]), [":2"]);
    assert_eq!(shard.script(&["EVAL", &format!("#!lua flags=allow-oom\n{}", script(1)), "0"]), [":2"]);
    let after_deleting = |key| format!("redis.call('SELECT', 1) redis.call('DEL', '{key}') {}", script(1));
    assert_eq!(shard.script(&["EVAL", &after_deleting("n"), "0"]), [QUOTA]);
    assert_eq!(
        shard.script(&["EVAL", &after_deleting("a"), "0"]),
        [":3"],
        "the first deletion was taken back"
    );
}

#[test]
fn a_cache_evicts_its_own_keys_for_its_quota() {
    let mut shard = Standalone::new();
    configure(&mut shard, "0=allkeys-lru,1=allkeys-lru,2=volatile-random", "1=30000,2=30000");
    fill(&mut shard, 0, "entry", 100, "");
    fill(&mut shard, 1, "entry", 100, "");
    fill(&mut shard, 2, "lasting", 15, "");
    fill(&mut shard, 2, "entry", 100, "EX 100");
    assert_eq!(keys(&shard), [100, 100, 115], "evictable keys cause no rejection");
    let chosen = victims(&shard, u64::MAX);
    evict(&mut shard, &chosen);
    let usage = shard.machine.keyspace().database_usage();
    assert!(usage[1..].iter().all(|it| (28_000..=30_000).contains(&it.bytes)), "{usage:?}");
    assert_eq!([usage[0].evicted_keys, usage[1].evicted_keys], [0, 100 - usage[1].keys]);
    fill(&mut shard, 2, "lasting", 40, "");
    assert_eq!(run(&mut shard, 2, &["SET entry v EX 100"]), [QUOTA], "its keys without a TTL fill the quota");
}

#[test]
fn a_full_shard_evicts_by_each_policy_in_proportion_and_spares_protected_keys() {
    let mut shard = Standalone::new();
    configure(&mut shard, "0=allkeys-lfu,2=volatile-ttl", "");
    fill(&mut shard, 0, "entry", 600, "");
    fill(&mut shard, 1, "session", 100, "EX 100");
    fill(&mut shard, 2, "entry", 200, "EX 100");
    fill(&mut shard, 2, "lasting", 50, "");
    for _ in 0..8 {
        let limit = shard.machine.keyspace().used_memory() - 70_000;
        let seed = shard.machine.applied().unwrap();
        let choice = Evictor::default().choose(shard.machine.keyspace(), limit, 500, true, 0, seed);
        evict(&mut shard, &choice.victims);
    }
    let [first, sessions, second] = keys(&shard);
    assert!(
        (230..370).contains(&first) && (120..180).contains(&second) && sessions == 100,
        "{first} {second}"
    );

    let protected = shard.machine.keyspace().used_memory() - shard.machine.keyspace().evictable_bytes();
    // Samples may miss the last few keys, which the next choice finds.
    for _ in 0..2 {
        let chosen = victims(&shard, 0);
        evict(&mut shard, &chosen);
    }
    assert_eq!(keys(&shard), [0, 100, 50]);
    assert_eq!(shard.machine.keyspace().used_memory(), protected);
}

#[test]
fn victims_stay_if_their_database_is_protected_before_their_entry_is_applied() {
    let mut shard = Standalone::new();
    configure(&mut shard, "0=allkeys-lru,1=allkeys-lru,2=allkeys-lru", "");
    for db in 0..3 {
        fill(&mut shard, db, "lasting", 5, "");
        fill(&mut shard, db, "entry", 5, "EX 100");
    }
    let chosen = victims(&shard, 0);
    configure(&mut shard, "0=allkeys-lru,2=volatile-lru", "");
    evict(&mut shard, &chosen);
    assert_eq!(keys(&shard), [0, 10, 5]);
}

#[test]
fn a_policy_stays_with_its_number_when_databases_are_swapped() {
    let mut shard = Standalone::new();
    configure(&mut shard, "0=allkeys-lru", "");
    fill(&mut shard, 0, "entry", 5, "");
    fill(&mut shard, 1, "session", 7, "");
    run(&mut shard, 0, &["SWAPDB 0 1"]);
    let chosen = victims(&shard, 0);
    evict(&mut shard, &chosen);
    assert_eq!(keys(&shard), [0, 5]);
}
