//! Cluster-wide metrics, which every server reports: problems, replica counts and slot migrations.

use super::kind::ProblemKind;
use super::problems::{Level, Problem};
use kvorum_cluster::{MoveEnd, Stage, Topology};
use kvorum_node::{Metrics, Node, Shard};

const LEVELS: [(Level, &str); 3] = [(Level::Bad, "bad"), (Level::Risk, "risk"), (Level::Advice, "advice")];

pub(crate) fn report(node: &Node, problems: &[Problem], out: &mut dyn Metrics) {
    // Every series raises an alert, and a standby that follows needs none.
    for &(kind, kind_name) in ProblemKind::ALL.iter().filter(|(kind, _)| *kind != ProblemKind::Standby) {
        for (level, level_name) in LEVELS {
            let count = problems.iter().filter(|it| it.kind == kind && it.level == level).count();
            let help = "Problems that `kvorum cluster status` reports on this server.";
            out.gauge("kvorum_problems", help, &[("kind", kind_name), ("level", level_name)], count as f64);
        }
    }
    if let Some(standby) = &node.backup_status().borrow().standby {
        let now_ms = kvorum_frontend::wall_time().as_millis() as u64;
        let help = "Age of the last mark that this standby has verified, or the time since its start if there is none.";
        out.gauge("kvorum_standby_lag_seconds", help, &[], standby.lag_ms(now_ms) as f64 / 1000.0);
    }
    if let Some(view) = node.view().filter(|_| !node.is_removed()) {
        members(&view.topology, out);
        migrations(node, &view.topology, out);
    }
}

fn members(topology: &Topology, out: &mut dyn Metrics) {
    out.gauge("kvorum_cluster_servers", "Servers in the topology.", &[], topology.servers.len() as f64);
    let state_of = |stage| match stage {
        Stage::Founder | Stage::Member => "member",
        Stage::Joining | Stage::Incoming => "joining",
        Stage::Outgoing => "leaving",
    };
    for shard in &topology.shards {
        let id = shard.id.to_string();
        let label = ("shard", id.as_str());
        out.gauge(
            "kvorum_shard_slots",
            "Hash slots that the shard owns.",
            &[label],
            shard.slots.len() as f64,
        );
        for state in ["member", "joining", "leaving"] {
            let count = shard.replicas.iter().filter(|replica| state_of(replica.stage) == state).count();
            let help = "Replicas in the topology, including those that are down.";
            out.gauge("kvorum_replicas", help, &[label, ("state", state)], count as f64);
        }
    }
}

fn migrations(node: &Node, topology: &Topology, out: &mut dyn Metrics) {
    let moves = &topology.moves;
    let running = moves.running().count();
    for (state, count) in [("running", running), ("queued", moves.queue.len() - running)] {
        out.gauge("kvorum_slot_migrations", "Unfinished slot migrations.", &[("state", state)], count as f64);
    }
    let slots: usize = moves.queue.iter().map(|it| it.transfer.slots.len()).sum();
    out.gauge("kvorum_slot_migration_pending_slots", "Slots in unfinished migrations.", &[], slots as f64);
    let bytes: u64 = node.shards_here().iter().map(Shard::staged_bytes).sum();
    let help = "Data that running migrations have transferred to this server.";
    out.gauge("kvorum_slot_migration_received_bytes", help, &[], bytes as f64);
    let has_failed = moves.ended.last().is_some_and(|it| matches!(it.end, MoveEnd::Failed(_)));
    let help = "1 if the last slot migration failed and was rolled back.";
    out.gauge("kvorum_slot_migration_failed", help, &[], f64::from(has_failed));
}
