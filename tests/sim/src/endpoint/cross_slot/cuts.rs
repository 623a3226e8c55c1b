//! Follows the newest state of each shard. Together, these states are a cut that a backup could have.

use super::requests::{ACCOUNTS, balance_key};
use crate::nemesis::Nemesis;
use kvorum_cluster::{EpochId, ShardId, ShardMachine};
use kvorum_keyspace::{lookup, slot_of};
use kvorum_resp::{Protocol, RespSink};
use std::collections::BTreeMap;

#[derive(Default)]
pub(crate) struct Cuts {
    is_enabled: bool,
    shards: BTreeMap<ShardId, ShardState>,
    /// The number of cuts whose total was checked, and of those with a transaction on its way.
    consistent: u64,
    torn: u64,
}

#[derive(Debug)]
struct ShardState {
    /// Those of the accounts that it owns.
    balances: Vec<i64>,
    lock: Option<(EpochId, u64)>,
    outbox: Vec<(ShardId, (EpochId, u64))>,
}

impl Cuts {
    pub(super) fn enable(&mut self) {
        self.is_enabled = true;
    }

    /// Takes each state of each shard once, in the order of its log.
    pub(crate) fn observe(&mut self, shard: ShardId, machine: &ShardMachine) -> Result<(), String> {
        if !self.is_enabled {
            return Ok(());
        }
        let epochs = machine.epochs();
        let state = ShardState {
            balances: balances(machine),
            lock: epochs.lock().map(|lock| (lock.epoch, lock.id)),
            outbox: epochs.outbox().iter().map(|it| (it.shard, (it.epoch, it.lock))).collect(),
        };
        self.shards.insert(shard, state);
        let balances = || self.shards.values().flat_map(|shard| &shard.balances);
        if self.is_torn() {
            self.torn += 1;
        } else if balances().count() == ACCOUNTS {
            if balances().sum::<i64>() != 0 {
                return Err(format!("a consistent cut has the total: after {shard:?}: {:?}", self.shards));
            }
            self.consistent += 1;
        }
        Ok(())
    }

    /// Whether an outbox names a lock that is still held.
    pub(super) fn is_torn(&self) -> bool {
        let mut deliveries = self.shards.values().flat_map(|shard| &shard.outbox);
        deliveries.any(|(shard, lock)| self.shards.get(shard).is_some_and(|it| it.lock == Some(*lock)))
    }

    pub(super) fn locks(&self) -> usize {
        self.shards.values().filter(|shard| shard.lock.is_some()).count()
    }

    pub(super) fn invariant_nothing_is_left(&self, nemesis: &Nemesis) -> Result<(), String> {
        let topology = nemesis.topology().ok_or("nobody has a topology")?;
        let mut shards = self.shards.iter().filter(|(id, _)| topology.shard(**id).is_some());
        match shards.find(|(_, shard)| shard.lock.is_some() || !shard.outbox.is_empty()) {
            Some(shard) => Err(format!("no lock or outbox is left: {shard:?}")),
            None => Ok(()),
        }
    }

    pub(super) fn summary(&self) -> Result<String, String> {
        if self.consistent == 0 || self.torn == 0 {
            return Err("the run is meaningful: no transaction has changed two shards".to_owned());
        }
        Ok(format!("{} consistent cuts", self.consistent))
    }
}

fn balances(machine: &ShardMachine) -> Vec<i64> {
    let get = lookup(b"get").expect("GET is a command");
    let keys = (0..ACCOUNTS).map(balance_key).filter(|key| machine.owns(slot_of(key.as_bytes())));
    keys.map(|key| {
        let mut reply = RespSink::new(Protocol::Resp2);
        let terms = kvorum_cluster::ReadTerms {
            is_stale: true,
            touches: false,
            is_counted: false,
            ..machine.terms(machine.clock_ms())
        };
        let _ = machine.read_on(terms, 0, get, &[b"GET", key.as_bytes()], &mut reply);
        let text = String::from_utf8_lossy(reply.bytes()).into_owned();
        text.lines().nth(1).and_then(|digits| digits.parse().ok()).unwrap_or(0)
    })
    .collect()
}
