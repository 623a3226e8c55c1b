//! The active level in the two state machines, and data of later versions.

use crate::support::{after, create, pack, recovered};
use kvorum_cluster::{
    ADAPTIVE_HOLD, CROSS_SLOT, Configure, Create, EntryBuilder, EntryError, FEATURE_LEVEL, Header,
    MetaCommand, MetaError, MetaMachine, MetaRefusal, Mode, MoveEnd, ServerId, ShardId, ShardMachine,
    Transfer, Unobserved, VERSION,
};
use kvorum_keyspace::command::transaction::Transaction;
use kvorum_keyspace::{argv, lookup};

fn meta(level: u16) -> MetaMachine {
    let mut meta = MetaMachine::new();
    meta.apply(0, &MetaCommand::Create(Create { level, ..create(3, 1, Mode::Standalone) }).encode()).unwrap();
    meta
}

fn entry(feature_level: u16) -> EntryBuilder {
    EntryBuilder::new(Header {
        feature_level,
        clock_ms: 1,
        seed: 1,
        out_of_memory: false,
        budget: Default::default(),
    })
}

fn configuration() -> Configure {
    let topology = meta(1).topology().unwrap();
    Configure::of(&topology, &topology.shards[0])
}

fn shard() -> ShardMachine {
    let (mut shard, mut first) = (ShardMachine::new(), entry(1));
    first.configure(&configuration());
    shard.apply(0, 1, &first.finish(), &mut Unobserved).unwrap();
    shard
}

#[test]
fn the_level_of_the_topology_rises_when_all_servers_are_named_and_never_falls() {
    let raise = |level, servers: &[u64]| {
        MetaCommand::RaiseLevel { level, servers: servers.iter().copied().map(ServerId).collect() }.encode()
    };
    let mut meta = meta(1);
    assert!(
        !String::from_utf8(meta.snapshot()).unwrap().contains("level"),
        "Kvorum 0.1 refuses unknown fields"
    );
    assert_eq!(meta.apply(1, &raise(2, &[1, 3])), Err(MetaRefusal::LevelNotReported(ServerId(2)).into()));
    assert!(raise(2, &[1, 2, 3]).starts_with(br#"{"format":2,"level":2,"#));
    meta.apply(2, &raise(2, &[1, 2, 3])).unwrap();
    meta.apply(3, &raise(1, &[1, 2, 3])).unwrap();
    assert!(meta.snapshot().starts_with(br#"{"format":2,"level":2,"#));
    assert_eq!(MetaMachine::restore(&meta.snapshot()).unwrap().topology().unwrap().level, 2);
}

#[test]
fn the_adaptive_hold_and_cross_slot_are_on_in_a_new_cluster_and_off_after_an_upgrade_to_level_4() {
    let raise = MetaCommand::RaiseLevel { level: 4, servers: [1, 2, 3].map(ServerId).into() };
    let released = meta(3).topology().unwrap();
    for name in [ADAPTIVE_HOLD, CROSS_SLOT] {
        assert_eq!(meta(4).topology().unwrap().setting(name), 1);
        assert_eq!(released.setting(name), 0);
        assert_eq!(after(&released, &raise).setting(name), 0);
    }
    assert_eq!(raise.applied_to(&meta(4).topology().unwrap()), Ok(None));
}

#[test]
fn level_5_enables_what_a_new_cluster_has_and_then_keeps_a_choice() {
    let raise = |level| MetaCommand::RaiseLevel { level, servers: [1, 2, 3].map(ServerId).into() };
    let mut sharded = MetaMachine::new();
    sharded
        .apply(0, &MetaCommand::Create(Create { level: 3, ..create(3, 1, Mode::Cluster) }).encode())
        .unwrap();
    let released = sharded.topology().unwrap();
    let at_level_4 = after(&released, &raise(4));
    for new in [after(&released, &raise(5)), after(&at_level_4, &raise(5)), recovered(&at_level_4).unwrap()] {
        assert_eq!([new.setting(ADAPTIVE_HOLD), new.setting(CROSS_SLOT)], [1, 1]);
        assert!(new.has_pinned_databases() && !at_level_4.has_pinned_databases());
    }
    for (level, mode, kept) in [(4, 0, 1), (4, 2, 2), (5, 0, 0), (5, 1, 1), (5, 2, 2)] {
        let choose = MetaCommand::Set { settings: [(CROSS_SLOT.to_owned(), mode.into())].into() };
        let source = after(&meta(level).topology().unwrap(), &choose);
        assert_eq!(recovered(&source).unwrap().setting(CROSS_SLOT), kept, "{mode} at level {level}");
    }
}

#[test]
fn the_level_does_not_rise_during_a_slot_migration() {
    let mut meta = MetaMachine::new();
    meta.apply(0, &MetaCommand::Create(Create { level: 2, ..create(3, 2, Mode::Cluster) }).encode()).unwrap();
    let transfers = vec![Transfer { slots: "0".parse().unwrap(), source: ShardId(0), target: ShardId(1) }];
    let migrate = MetaCommand::MoveSlots { transfers, bandwidth: 0, may_evict: false, leaving: None };
    let migrating = after(&meta.topology().unwrap(), &migrate);
    let raise = |level| MetaCommand::RaiseLevel { level, servers: [1, 2, 3].map(ServerId).into() };
    assert_eq!(raise(3).applied_to(&migrating), Err(MetaRefusal::MigrationInProgress));
    assert_eq!(raise(2).applied_to(&migrating), Ok(None), "as in Kvorum 0.2");
    let idle = after(&migrating, &MetaCommand::EndMove { id: 1, end: MoveEnd::Finished });
    assert_eq!(after(&idle, &raise(3)).level, 3);
}

#[test]
fn the_meta_machine_stops_at_an_entry_of_a_later_version() {
    let fault = |entry: &str| match meta(FEATURE_LEVEL).apply(1, entry.as_bytes()) {
        Err(MetaError::Fault(fault)) => fault.to_string(),
        other => panic!("{other:?}"),
    };
    assert_eq!(
        fault(r#"{"format":3,"level":7,"order":{}}"#),
        format!("the meta entry needs Kvorum 0.7 or later (level 7); this is Kvorum {VERSION}")
    );
    for (name, value) in [("colour", 1), ("maxmemory", -1)] {
        assert_eq!(
            fault(&format!(r#"{{"format":1,"command":{{"set":{{"settings":{{"{name}":{value}}}}}}}}}"#)),
            format!("the setting {name} = {value} needs a version after Kvorum {VERSION}")
        );
    }
    let later = MetaMachine::restore(br#"{"format":2,"level":7}"#).unwrap_err();
    assert!(later.to_string().starts_with("the snapshot needs Kvorum 0.7 or later"), "{later}");
}

#[test]
fn a_shard_keeps_the_highest_level_of_its_entries_also_through_a_snapshot() {
    let mut shard = shard();
    assert_eq!((shard.level(), shard.snapshot().dump()[4]), (1, 1));
    shard.apply(1, 1, &entry(2).finish(), &mut Unobserved).unwrap();
    shard.apply(2, 2, &entry(1).finish(), &mut Unobserved).unwrap();
    let restored = ShardMachine::restore(&mut shard.snapshot().dump().as_slice()).unwrap();
    assert_eq!((shard.level(), restored.level(), shard.frozen().level()), (2, 2, 2));
}

#[test]
fn a_shard_stops_at_an_unknown_setting() {
    let mut later = entry(FEATURE_LEVEL);
    later.configure(&Configure {
        version: 2,
        settings: [("colour".to_owned(), 1.into())].into(),
        ..configuration()
    });
    let error = shard().apply(1, 1, &later.finish(), &mut Unobserved).unwrap_err();
    assert_eq!(error.to_string(), format!("the setting colour = 1 needs a version after Kvorum {VERSION}"));
}

#[test]
fn a_shard_stops_at_an_unknown_command_inside_a_transaction() {
    let (mut transaction, set) = (Transaction::default(), lookup(b"set").unwrap());
    transaction.push(set, 0, &[b"SET", b"a", b"1"]);
    transaction.push(set, 0, &[b"SETLATER", b"b", b"2"]);
    let (mut packed, mut later, mut shard) = (Vec::new(), entry(1), shard());
    argv::pack(&mut packed, transaction.command().1.into_iter());
    later.command(0, &packed).command(0, &pack("SET c 3"));
    let stopped = shard.apply(1, 1, &later.finish(), &mut Unobserved);
    assert_eq!(
        (stopped, shard.keyspace().len(0)),
        (Err(EntryError::UnknownCommand("SETLATER".to_owned())), 0)
    );
}
