//! The clients of a port while slots move: subscribers of sharded channels are told to follow.

use crate::client::pubsub::{Kind, outbox_limit};
use crate::port::Port;
use crate::stats::clock;
use kvorum_cluster::{ShardId, SlotSet, Topology};
use kvorum_keyspace::{Sink, Slot, slot_of};
use kvorum_resp::RespSink;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// CLUSTER SETSLOT MIGRATING counts for this long.
const MIGRATING_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of a port about moves.
#[derive(Default, Debug)]
pub struct PortMoves {
    /// The slots that the shard had in the last topology.
    owned: Mutex<SlotSet>,
    /// Slots that a tool is about to move, and since when.
    migrating: Mutex<BTreeMap<Slot, Instant>>,
    /// Asks the port's task to close its listening socket, and to keep serving its connections.
    pub close_listener: Notify,
    /// The answer of that task.
    pub listener_closed: Notify,
}

impl PortMoves {
    /// Notes that a tool is about to move a slot away, or is done.
    pub fn set_migrating(&self, slot: Slot, is_migrating: bool) {
        match is_migrating {
            true => self.migrating.lock().insert(slot, clock::now()),
            false => self.migrating.lock().remove(&slot),
        };
    }

    pub fn is_migrating(&self, slot: Slot) -> bool {
        self.migrating.lock().get(&slot).is_some_and(|since| clock::since(*since) < MIGRATING_TIMEOUT)
    }
}

impl Port {
    /// Ends the subscriptions to the sharded channels of slots that the shard has lost, as Redis does. Clients then subscribe at the new owner.
    /// A port without a replica has no shard.
    pub fn follow_slots(&self, topology: &Topology, shard: Option<ShardId>) {
        let now =
            shard.and_then(|id| topology.shard(id)).map(|shard| shard.slots.clone()).unwrap_or_default();
        if std::mem::replace(&mut *self.moves.owned.lock(), now.clone()) == now
            || self.server.channels.count(Kind::Sharded) == 0
        {
            return;
        }
        for client in self.clients.all().iter().filter(|client| client.subscriptions(Kind::Sharded) > 0) {
            for name in
                client.subscription_names(Kind::Sharded).iter().filter(|name| !now.contains(slot_of(name)))
            {
                self.server.channels.unsubscribe(Kind::Sharded, name, client);
                let mut out = RespSink::new(client.protocol());
                out.push(3);
                out.bulk(b"sunsubscribe");
                out.bulk(name);
                out.count(client.subscriptions(Kind::Sharded));
                client.send(out.bytes(), outbox_limit(&self.settings));
            }
        }
    }
}
