//! The clients of a port while slots move: redirects wait for the new owner, and subscribers of sharded channels are told to follow.

use crate::client::pubsub::Kind;
use crate::client::pubsub::outbox_limit;
use crate::port::Port;
use crate::stats::clock;
use kvorum_cluster::{ShardId, SlotSet, Topology};
use kvorum_keyspace::{Sink, Slot, slot_of};
use kvorum_node::{Node, Shard};
use kvorum_resp::RespSink;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// After this time, a client that waits for the owner of a slot gets a definite error.
const OWNER_TIMEOUT: Duration = Duration::from_secs(5);
/// A replica that gets slots changes no view, so it is looked at this often.
const OWNER_INTERVAL: Duration = Duration::from_millis(10);
/// CLUSTER SETSLOT MIGRATING counts for this long.
const WISH_TIME: Duration = Duration::from_secs(10);

/// The state of a port about moves.
#[derive(Default, Debug)]
pub(crate) struct PortMoves {
    /// The slots that the shard had in the last topology.
    owned: Mutex<SlotSet>,
    /// Slots that a tool is about to move, and since when.
    wishes: Mutex<BTreeMap<Slot, Instant>>,
    /// Asks the port's task to close its listening socket, and to keep serving its connections.
    pub(crate) close_listener: Notify,
    /// The answer of that task.
    pub(crate) listener_closed: Notify,
}

impl PortMoves {
    /// Notes that a tool is about to move a slot away, or is done.
    pub(crate) fn set_migrating(&self, slot: Slot, is_migrating: bool) {
        match is_migrating {
            true => self.wishes.lock().insert(slot, clock::now()),
            false => self.wishes.lock().remove(&slot),
        };
    }

    pub(crate) fn is_migrating(&self, slot: Slot) -> bool {
        self.wishes.lock().get(&slot).is_some_and(|since| clock::since(*since) < WISH_TIME)
    }
}

impl Port {
    /// Ends the subscriptions to the sharded channels of slots that the shard has lost, as Redis does. Clients then subscribe at the new owner.
    /// A port without a replica has no shard.
    pub(crate) fn follow_slots(&self, topology: &Topology, shard: Option<ShardId>) {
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

/// Waits until this server can name the leader that has these slots, which a replica has refused. So a client gets one MOVED, and none in vain.
pub(crate) async fn await_owners(node: &Node, shard: &Shard, slots: Vec<Slot>) {
    let mut views = node.views();
    let waiting = async {
        for slot in slots {
            loop {
                let Some(view) = views.borrow_and_update().clone() else { return };
                let owner = view.topology.shard_of_slot(slot);
                if owner.is_none_or(|owner| {
                    view.leader(owner).is_some() && (owner.id != shard.id() || shard.owns(slot))
                }) {
                    break;
                }
                let _ = tokio::time::timeout(OWNER_INTERVAL, views.changed()).await;
            }
        }
    };
    let _ = tokio::time::timeout(OWNER_TIMEOUT, waiting).await;
}
