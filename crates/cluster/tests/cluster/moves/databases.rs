//! Pinned databases in the logs of two shards: who serves them, what stays inside, and how they are enabled.

use super::*;
use kvorum_keyspace::home_slot;

/// A pinned database of shard 1.
const OTHER_DB: u16 = 1;

fn not_home(db: u16) -> String {
    format!("-NotOwner({:?})", home_slot(db).unwrap())
}

fn enable(shard: &mut Shard) {
    let configure =
        Configure { version: 9, databases: DATABASES, ..shard.machine.configured().unwrap().clone() };
    shard.apply(|entry| _ = entry.configure(&configure));
}

#[test]
fn only_the_owner_of_the_home_slot_serves_a_database_whatever_the_keys() {
    let (mut source, mut target) = pair();
    assert_eq!(source.run_in(MOVING_DB, &["MSET {a}n 1 {b}n 2 {c}n 3"]), ["+OK"]);
    assert_eq!(
        target.run_in(MOVING_DB, &["SET {a}n 1", "FLUSHDB"]),
        [not_home(MOVING_DB), not_home(MOVING_DB)]
    );
    let home = home_slot(MOVING_DB).unwrap();
    let keyspace = source.machine.keyspace();
    assert_eq!(keyspace.totals_of([home].into_iter()), keyspace.totals_of_database(MOVING_DB));
    assert_eq!((keyspace.totals_of_database(MOVING_DB).keys, source.machine.uses().of(home)), (3, 1));

    source.run_in(STAYING_DB, &["SET {b}n 7"]);
    Attempt::open(1, &mut source, &mut target).finish(&mut source, &mut target);
    assert_eq!(source.run_in(MOVING_DB, &["INCR {c}n"]), [not_home(MOVING_DB)]);
    assert_eq!(target.run_in(MOVING_DB, &["INCR {c}n"]), [":4"]);
    assert_eq!(source.run_in(STAYING_DB, &["INCR {b}n"]), [":8"]);
    assert_eq!([source.machine.keyspace().len(MOVING_DB), target.machine.keyspace().len(STAYING_DB)], [0, 0]);
}

#[test]
fn a_script_has_the_whole_database_and_no_other() {
    let (mut source, _) = pair();
    source.run_in(MOVING_DB, &["RPUSH list x y", "MSET weight_x 2 weight_y 1"]);
    let stays = "is not allowed in cluster mode: a command, script or transaction stays in one database";
    for (call, wanted) in [
        ("'sort', 'list', 'by', 'weight_*'", "*2$y$x".to_owned()),
        ("'keys', 'l*'", "*1$list".to_owned()),
        ("'select', 4", "+OK".to_owned()),
        ("'copy', 'list', 'copy', 'db', 4", ":1".to_owned()),
        ("'select', 3", format!("-ERR SELECT of another database in a script {stays}")),
        ("'select', 0", format!("-ERR SELECT of another database in a script {stays}")),
        ("'flushall'", format!("-ERR FLUSHALL in a script {stays}")),
        ("'move', 'list', 3", format!("-ERR MOVE {stays}")),
        ("'swapdb', 3, 4", format!("-ERR SWAPDB {stays}")),
        ("'copy', 'list', 'copy', 'db', 0", format!("-ERR COPY to another database {stays}")),
        ("'flushdb'", "+OK".to_owned()),
    ] {
        let reply = source.run_lua_in(MOVING_DB, &["eval", &format!("return redis.pcall({call})"), "0"]);
        assert_eq!(reply, wanted, "{call}");
    }
    assert_eq!([0, MOVING_DB].map(|db| source.machine.keyspace().len(db)), [2, 0]);
}

#[test]
fn a_transaction_cannot_write_to_a_database_that_the_shard_may_not_own() {
    let (mut source, _) = pair();
    for db in [0, MOVING_DB] {
        let mut transaction = Transaction::default();
        transaction.push(lookup(b"set").unwrap(), OTHER_DB, &[b"SET", b"{b}n", b"1"]);
        let packed = pack(&transaction.command().1);
        assert_eq!(source.apply(|entry| _ = entry.command(db, &packed)), ["-ERR syntax error"]);
    }
}

#[test]
fn compaction_rules_and_sort_across_slots_are_redone_on_the_target() {
    let (mut source, mut target) = pair();
    let rule = ["TS.CREATE raw", "TS.CREATE sums", "TS.CREATERULE raw sums AGGREGATION sum 10"];
    assert_eq!(source.run_in(MOVING_DB, &rule), ["+OK"; 3]);
    source.run_in(MOVING_DB, &["TS.ADD raw 1 5", "RPUSH list x y", "MSET weight_x 2 weight_y 1"]);
    let mut attempt = Attempt::open(1, &mut source, &mut target);
    attempt.catch_up(&mut source, &mut target);
    source.run_in(MOVING_DB, &["TS.ADD raw 2 6", "TS.ADD raw 11 1", "SORT list BY weight_* STORE sorted"]);
    let before = source.copy();
    attempt.finish(&mut source, &mut target);
    assert_same(&target.machine, &before, &moving(), "after the migration");
    target.run_in(MOVING_DB, &["TS.ADD raw 21 1"]);
    assert_eq!(target.run_in(MOVING_DB, &["TS.DEL sums 0 100", "LPOP sorted"]), [":2", "$y"]);
}

#[test]
fn blocked_clients_leave_with_their_database_and_not_with_their_keys() {
    let (mut source, mut target) = pair();
    source.run_in(MOVING_DB, &["BLPOP {c}list 0"]);
    source.run_in(STAYING_DB, &["BLPOP {b}list 0"]);
    let mut attempt = Attempt::open(1, &mut source, &mut target);
    attempt.finish(&mut source, &mut target);
    assert_eq!(source.run_in(STAYING_DB, &["RPUSH {b}list x"]), [":1", "*2", "${b}list", "$x"]);
    Attempt::open(2, &mut target, &mut source).finish(&mut target, &mut source);
    assert_eq!(source.run_in(MOVING_DB, &["RPUSH {c}list x"]), [":1"]);
}

#[test]
fn flushing_another_database_of_the_target_does_not_stop_a_migration() {
    let (mut source, mut target) = pair();
    source.run_in(MOVING_DB, &["SET n 1"]);
    let mut attempt = Attempt::open(1, &mut source, &mut target);
    for _ in 0..2 {
        attempt.catch_up(&mut source, &mut target);
        assert_eq!(target.run_in(OTHER_DB, &["SET n 1", "FLUSHDB"]), ["+OK"; 2]);
        source.run_in(STAYING_DB, &["SET n 1", "FLUSHDB"]);
    }
    attempt.finish(&mut source, &mut target);
    assert_eq!(target.run_in(MOVING_DB, &["INCR n"]), [":2"]);
}

#[test]
fn a_flush_of_slots_covers_the_databases_that_are_pinned_to_them() {
    let (mut source, _) = pair();
    source.run_in(MOVING_DB, &["SET {c}n 1"]);
    source.run_in(STAYING_DB, &["SET {b}n 1"]);
    assert_eq!(source.run(&["flushall-slots 3000-7299 FLUSHALL"]), ["+OK"]);
    assert_eq!([0, MOVING_DB, STAYING_DB].map(|db| source.machine.keyspace().len(db)), [1, 0, 1]);
}

/// A transaction that watches a key of the moving database from now on.
fn watching(shard: &Shard, key: &str) -> Vec<u8> {
    let (keyspace, mut transaction) = (shard.machine.keyspace(), Transaction::default());
    let seen = if keyspace.has_record(MOVING_DB, key.as_bytes()) { Seen::Present } else { Seen::Absent };
    transaction.watch(&Watched { db: MOVING_DB, key: key.into(), seen: seen(keyspace.sequence()) });
    transaction.push(lookup(b"set").unwrap(), MOVING_DB, &[b"SET", b"x", b"mine"]);
    pack(&transaction.command().1)
}

/// Each command runs before the copy, during it, on the target, or after the database has come back.
#[test]
fn a_watch_holds_wherever_its_database_migrates() {
    let changes: [(&str, &[&str], bool); 7] = [
        ("absent", &["SET other 1", "DEL other"], true),
        ("absent", &["SET absent 1", "PING"], false),
        ("absent", &["SET absent 1", "DEL absent"], false),
        ("absent", &["SET absent 1", "FLUSHDB"], false),
        ("n", &["INCR n", "PING"], false),
        ("n", &["DEL n", "PING"], false),
        ("n", &["DEL n", "SET n 1"], false),
    ];
    let times = [[0, 0], [0, 1], [0, 2], [1, 1], [1, 2], [2, 2], [0, 3], [2, 3]];
    for ((key, commands, runs), at) in changes.into_iter().flat_map(|change| times.map(|at| (change, at))) {
        let (mut home, mut away) = pair();
        home.run_in(MOVING_DB, &["SET absent 1", "DEL absent"]);
        // The sequences of the other shard are below the one that WATCH sees.
        home.run_in(MOVING_DB, &["INCR n"; 100]);
        let transaction = watching(&home, key);
        let change = |shard: &mut Shard, now: usize| {
            let due = commands.iter().zip(at).filter(|(command, at)| *at == now && **command != "PING");
            shard.run_in(MOVING_DB, &Vec::from_iter(due.map(|(command, _)| *command)));
        };
        change(&mut home, 0);
        let mut attempt = Attempt::open(1, &mut home, &mut away);
        attempt.catch_up(&mut home, &mut away);
        change(&mut home, 1);
        attempt.catch_up(&mut home, &mut away);
        away.reload_follower();
        home.step(attempt.release(), b"");
        away.step(attempt.activate(&home), b"");
        change(&mut away, 2);
        let mut owner = away;
        if at[1] == 3 {
            Attempt::open(2, &mut owner, &mut home).finish(&mut owner, &mut home);
            owner = home;
            change(&mut owner, 3);
        }
        let reply = owner.apply(|entry| _ = entry.command(MOVING_DB, &transaction));
        assert_eq!(reply[0], if runs { "*1" } else { "_" }, "{commands:?} at {at:?}");
    }
}

#[test]
fn databases_can_be_enabled_at_any_place_of_a_log() {
    let [mut source, mut target] = [0, 1].map(|number| Shard::with_databases(number, FEATURE_LEVEL, 1));
    source.run(&["SET {b}n 1"]);
    assert_eq!(source.run_in(MOVING_DB, &["SET n 1"]), [not_home(MOVING_DB)]);
    let mut fork = source.machine.fork();
    let args: [&[u8]; 3] = [b"eval", b"return 1", b"0"];
    let script = (lookup(b"eval").unwrap(), MOVING_DB, &args[..]);
    let outcome =
        fork.trial(source.header, |work| work()).script(script, &halting(2000, Halt::Time), &mut Unobserved);
    assert_eq!(outcome, Err(kvorum_cluster::Refusal::NotOwner(home_slot(MOVING_DB).unwrap())));

    let mut attempt = Attempt::open(1, &mut source, &mut target);
    attempt.catch_up(&mut source, &mut target);
    for shard in [&mut source, &mut target] {
        enable(shard);
        shard.reload_follower();
    }
    assert_eq!(source.run_in(MOVING_DB, &["SET n 1"]), ["+OK"]);
    attempt.finish(&mut source, &mut target);
    assert_eq!(target.run_in(MOVING_DB, &["INCR n"]), [":2"]);
    target.reload_follower();
}

#[test]
fn databases_stop_a_shard_below_level_4() {
    let mut shard = Shard::at_level(0, 3);
    let configure =
        Configure { version: 9, databases: DATABASES, ..shard.machine.configured().unwrap().clone() };
    let mut entry = EntryBuilder::new(shard.header);
    entry.configure(&configure);
    let outcome = shard.machine.apply(1, 1, &entry.finish(), &mut Unobserved);
    assert_eq!(outcome, Err(EntryError::Reconfigured { version: 9 }));
}
