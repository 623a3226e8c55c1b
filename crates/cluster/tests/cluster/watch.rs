//! WATCH of a key that does not exist.

use crate::support::Standalone;
use kvorum_keyspace::{Seen, Watched, command::transaction::Transaction};

/// Whether a transaction that watches the absent key `k` runs after these commands and a snapshot.
fn runs_after(commands: &[String]) -> bool {
    let mut shard = Standalone::new();
    shard.run(&["SET k v", "DEL k", "SET other v"]);
    let mut transaction = Transaction::default();
    let seen = Seen::Absent(shard.machine.keyspace().sequence());
    transaction.watch(&Watched { db: 0, key: b"k".to_vec(), seen });
    shard.run(commands);
    shard.reload();
    shard.exec(transaction, &["SET k mine"]) == ["*1", "+OK"]
}

#[test]
fn a_key_that_came_and_went_stops_the_transaction() {
    for (commands, runs) in [
        ("SET a v,DEL a,DEL other,DEL k", true),
        ("SET k v", false),
        ("SET k v,DEL k", false),
        ("RPUSH k v,LPOP k", false),
        ("SET k v,RENAME k a", false),
        ("SET k v,MOVE k 1", false),
        ("SET k v,FLUSHALL", false),
        ("SET k v,PEXPIREAT k 1", false),
        ("SET k v,SWAPDB 0 1", false),
    ] {
        assert_eq!(
            runs_after(&commands.split(',').map(str::to_owned).collect::<Vec<_>>()),
            runs,
            "{commands}"
        );
    }
}

#[test]
fn a_guard_stops_the_transaction_when_too_many_keys_of_its_slot_came_and_went() {
    let churn = |keys| {
        (0..keys).flat_map(|n| [format!("SET {{k}}{n} v"), format!("DEL {{k}}{n}")]).collect::<Vec<_>>()
    };
    assert!(runs_after(&churn(4096)));
    assert!(!runs_after(&churn(4097)));
}
