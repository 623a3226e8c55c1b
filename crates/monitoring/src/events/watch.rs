//! Notes what changes: compares the node with how it was a moment ago, and writes the differences into the journal.

use super::journal::{Ending, Fact, Journal, Why};
use super::migrations::MigrationWatch;
use kvorum_cluster::{Feature, FeatureLevel, ReplicaId, ServerId, ShardId, Topology, View};
use kvorum_frontend::{Stall, process_start};
use kvorum_node::{Node, TransferReason};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Leaders send heartbeats, and servers announce themselves, more often than this.
const HEARTBEAT: Duration = Duration::from_millis(250);

/// The same replica may win an election after a short disturbance. It is an event only when its shard had no leader for this long.
const LONG_GAP: Duration = Duration::from_millis(500);

/// A leader that no majority followed for this long has not served its clients.
const LONG_PAUSE: Duration = Duration::from_secs(1);

/// A server that is silent for this long is missed.
const LONG_SILENCE: Duration = Duration::from_secs(2);

/// The state at the last look.
pub(crate) struct Watch {
    me: u64,
    topology: Arc<Topology>,
    leaders: BTreeMap<ShardId, Known>,
    migrations: MigrationWatch,
    disk_full: bool,
    failed: BTreeSet<ReplicaId>,
    snapshots: BTreeMap<ShardId, (u64, u64)>,
    /// Since when other servers have been silent, by the wall clock.
    silent: BTreeMap<u64, u64>,
    stall: Option<Stall>,
}

/// The last leader of a shard.
struct Known {
    term: u64,
    replica: ReplicaId,
    server: u64,
    /// When it was last heard; `None` if this server never heard it.
    led_at: Option<Instant>,
    /// When its term was over, if that is so.
    deposed_at: Option<Instant>,
}

impl Watch {
    /// Begins when this server has a cluster. Notes the start of this server.
    pub(crate) fn begin(node: &Node, view: &View, me: u64, journal: &Journal) -> Watch {
        let own = journal.notes_after(me, 0);
        let boot_id = kvorum_platform::machine::boot_id().unwrap_or_default();
        let last_boot = own.iter().rev().find_map(|note| match &note.fact {
            Fact::Started { boot_id, .. } => Some(boot_id.clone()),
            _ => None,
        });
        let after = match (own.last().map(|note| &note.fact), last_boot) {
            (_, None) => Ending::None,
            (Some(Fact::Stopping), _) => Ending::Stopped,
            (_, Some(last)) if last != boot_id => Ending::Rebooted,
            _ => Ending::Died,
        };
        let started_ms = process_start().as_millis() as u64;
        journal.note(me, started_ms, Fact::Started { after, boot_id });
        let mut watch = Watch {
            me,
            topology: Arc::clone(&view.topology),
            leaders: BTreeMap::new(),
            migrations: MigrationWatch::default(),
            disk_full: false,
            failed: BTreeSet::new(),
            snapshots: BTreeMap::new(),
            silent: BTreeMap::new(),
            stall: None,
        };
        watch.look_at_snapshots(node, None);
        watch
    }

    /// Looks at servers and leaders. To be called whenever the view changes, and several times a second.
    pub(crate) fn look(&mut self, node: &Node, view: &View, now_ms: u64, journal: &Journal) {
        if view.topology.version != self.topology.version {
            self.look_at_members(node, view, now_ms, journal);
            self.migrations.compare(&self.topology, &view.topology, now_ms);
            self.topology = Arc::clone(&view.topology);
            self.leaders.retain(|shard, _| !view.topology.has_removed(*shard));
            self.snapshots.retain(|shard, _| !view.topology.has_removed(*shard));
        }
        if let Some(batch) = self.migrations.take_ended(&view.topology, now_ms) {
            journal.note(self.me, now_ms, Fact::Migrated(batch));
        }
        self.look_for_silence(node, now_ms, journal);
        let (now, led) = (Instant::now(), node.since_led());
        for shard in &view.topology.shards {
            let Some(leader) = view.leaders.leader(shard.id) else {
                if let Some(known) = self.leaders.get_mut(&shard.id) {
                    known.deposed_at.get_or_insert(now);
                }
                continue;
            };
            let led_at = led.get(&shard.id).and_then(|ago| now.checked_sub(*ago));
            let server = view.topology.server_of(leader.replica).map_or(0, |server| server.id.0);
            match self.leaders.get_mut(&shard.id) {
                Some(known) if known.term == leader.term => {
                    let pause =
                        led_at.zip(known.led_at).map(|(now, before)| now.saturating_duration_since(before));
                    if let Some(pause) = pause.filter(|pause| server == self.me && *pause >= LONG_PAUSE) {
                        let gap_ms = pause.as_millis() as u64;
                        journal.note(self.me, now_ms, Fact::Paused { shard: shard.id.0, gap_ms });
                    }
                    known.led_at = known.led_at.max(led_at);
                    known.deposed_at = None;
                    continue;
                }
                Some(known) => {
                    let gap = known.gap(now);
                    if known.replica != leader.replica || gap.is_some_and(|gap| gap >= LONG_GAP) {
                        let from = known.server;
                        journal.note(
                            self.me,
                            now_ms,
                            Fact::Leader {
                                shard: shard.id.0,
                                term: leader.term,
                                from,
                                to: server,
                                gap_ms: gap.map(|gap| gap.as_millis() as u64),
                                why: (known.replica != leader.replica)
                                    .then(|| self.why(node, shard.id, from))
                                    .flatten(),
                            },
                        );
                    }
                }
                None => {}
            }
            let known =
                Known { term: leader.term, replica: leader.replica, server, led_at, deposed_at: None };
            self.leaders.insert(shard.id, known);
        }
    }

    /// Notes the last stall of this server, if it is new.
    pub(crate) fn look_at_stall(&mut self, last: Option<Stall>, now_ms: u64, journal: &Journal) {
        if std::mem::replace(&mut self.stall, last) != last
            && self.topology.level.supports(Feature::LinkHeartbeats)
            && let Some(Stall { cause, duration, .. }) = last
        {
            journal.note(self.me, now_ms, Fact::Stalled { cause, gap_ms: duration.as_millis() as u64 });
        }
    }

    /// Why the leader on server `from` does not lead any more.
    fn why(&self, node: &Node, shard: ShardId, from: u64) -> Option<Why> {
        if from == self.me {
            return node.transfer_reason(shard).map(|reason| match reason {
                TransferReason::Balance => Why::Balance,
                TransferReason::Request => Why::Request,
                TransferReason::Shutdown => Why::Shutdown,
                TransferReason::DiskFull => Why::DiskFull,
                TransferReason::Leaves => Why::Leaves,
            });
        }
        let heard = node
            .peers()
            .get(&ServerId(from))
            .filter(|peer| !peer.has_disconnected)
            .and_then(|peer| peer.heard);
        heard.is_none_or(|heard| heard > HEARTBEAT).then_some(Why::Lost)
    }

    fn look_at_members(&self, node: &Node, view: &View, now_ms: u64, journal: &Journal) {
        let (old, new) = (&*self.topology, &*view.topology);
        let note = |at_ms, fact| journal.note(self.me, at_ms, fact);
        for server in new.servers.values() {
            let id = server.id.0;
            match old.server(server.id) {
                None => note(now_ms, Fact::Joined { server: id }),
                Some(before) if before.up && !server.up => {
                    let heard = node.peers().get(&server.id).and_then(|peer| peer.heard).unwrap_or_default();
                    let at_ms = now_ms.saturating_sub(heard.as_millis() as u64);
                    note(at_ms, Fact::Down { server: id, version: new.version });
                }
                Some(before) if !before.up && server.up => {
                    note(now_ms, Fact::Up { server: id, version: new.version });
                }
                Some(_) => {}
            }
        }
        for server in old.servers.keys().filter(|id| new.server(**id).is_none()) {
            note(now_ms, Fact::Left { server: server.0 });
        }
        for (shard, replica) in new.all_replicas().filter(|(_, replica)| old.replica(replica.id).is_none()) {
            let (shard, replica, server) = (shard.id.0, replica.id.0, replica.server.0);
            note(now_ms, Fact::Placed { shard, replica, server });
        }
        for (shard, replica) in old.all_replicas().filter(|(_, replica)| new.replica(replica.id).is_none()) {
            let (shard, replica, server) = (shard.id.0, replica.id.0, replica.server.0);
            note(now_ms, Fact::Dropped { shard, replica, server });
        }
    }

    /// Looks at the disk, the replicas and the snapshots of this server. To be called every few seconds.
    pub(crate) fn look_inside(&mut self, node: &Node, now_ms: u64, journal: &Journal) {
        let disk_full = node.is_disk_full();
        if disk_full != self.disk_full {
            self.disk_full = disk_full;
            journal.note(self.me, now_ms, Fact::Disk { full: disk_full });
        }
        for replica in node.describe().replicas {
            if let Some(reason) = replica.failed
                && self.failed.insert(ReplicaId(replica.replica))
            {
                journal.note(self.me, now_ms, Fact::Failed { shard: replica.shard, reason });
            }
        }
        self.look_at_snapshots(node, Some((now_ms, journal)));
    }

    fn look_for_silence(&mut self, node: &Node, now_ms: u64, journal: &Journal) {
        for (id, peer) in node.peers() {
            let Some(heard) = peer.heard else { continue };
            let heard_ms = now_ms.saturating_sub(heard.as_millis() as u64);
            if heard >= LONG_SILENCE {
                self.silent.entry(id.0).or_insert(heard_ms);
            } else if let Some(since_ms) = self.silent.remove(&id.0) {
                let gap_ms = heard_ms.saturating_sub(since_ms);
                journal.note(self.me, heard_ms, Fact::Missed { server: id.0, gap_ms });
            }
        }
    }

    fn look_at_snapshots(&mut self, node: &Node, notes: Option<(u64, &Journal)>) {
        for shard in node.shards_here() {
            let stats = shard.snapshot_stats();
            let before = self.snapshots.insert(shard.id(), (stats.built, stats.received_bytes));
            let (Some((now_ms, journal)), Some((built, received))) = (notes, before) else { continue };
            let shard = shard.id().0;
            if stats.built > built {
                journal.note(self.me, now_ms, Fact::Snapshot { shard, bytes: stats.bytes });
            }
            if stats.received_bytes > received && built == stats.built {
                journal.note(
                    self.me,
                    now_ms,
                    Fact::Received { shard, bytes: stats.received_bytes - received },
                );
            }
        }
    }
}

impl Known {
    /// How long the shard had no leader when the next one was seen at `now`.
    fn gap(&self, now: Instant) -> Option<Duration> {
        let led_at = self.led_at?;
        let deposed_at = self.deposed_at.unwrap_or(now);
        // Until its next heartbeat is due, a leader that is gone looks like one that is there.
        let gone_at =
            if deposed_at.saturating_duration_since(led_at) > HEARTBEAT { led_at } else { deposed_at };
        Some(now.saturating_duration_since(gone_at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_begins_with_the_last_heartbeat_or_with_the_transfer() {
        let began = Instant::now();
        let at = |ms| began + Duration::from_millis(ms);
        let known = |led_at, deposed_at: Option<u64>| Known {
            term: 1,
            replica: ReplicaId(1),
            server: 1,
            led_at: Some(at(led_at)),
            deposed_at: deposed_at.map(at),
        };
        let gap = |led_at, deposed_at, seen_at| known(led_at, deposed_at).gap(at(seen_at));
        let millis = |ms| Some(Duration::from_millis(ms));
        assert_eq!(gap(1_000, Some(1_080), 1_100), millis(20), "transferred");
        assert_eq!(gap(1_000, Some(1_500), 1_600), millis(600), "lost");
        assert_eq!(gap(1_000, None, 1_600), millis(600), "lost, and seen late");
        assert_eq!(gap(1_000, None, 1_050), millis(0));
        assert_eq!(Known { led_at: None, ..known(1_000, None) }.gap(at(9_000)), None, "never heard");
    }
}
