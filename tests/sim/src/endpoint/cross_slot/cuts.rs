//! Follows the newest state of each shard. Together, these states are a cut that a backup could have.

use super::requests::{ACCOUNTS, balance_key};
use crate::nemesis::Nemesis;
use kvorum_cluster::{EpochCut, ShardId, ShardMachine};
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
    epochs: EpochCut,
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
        let state = ShardState { balances: balances(machine), epochs: EpochCut::of(shard, machine) };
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

    /// Whether a backup would reject this cut.
    pub(super) fn is_torn(&self) -> bool {
        EpochCut::has_effects_in_transit(self.shards.values().map(|shard| &shard.epochs))
    }

    pub(super) fn locks(&self) -> usize {
        self.shards.values().filter(|shard| shard.epochs.has_lock()).count()
    }

    pub(super) fn invariant_nothing_is_left(&self, nemesis: &Nemesis) -> Result<(), String> {
        let topology = nemesis.topology().ok_or("nobody has a topology")?;
        let mut shards = self.shards.iter().filter(|(id, _)| topology.shard(**id).is_some());
        match shards.find(|(_, shard)| shard.epochs != EpochCut::default()) {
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
