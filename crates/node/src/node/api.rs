//! The methods that other crates call on a running server. Each method passes the call on to the part that does the work.

use super::Node;
use crate::admin::{BackupCut, BackupError, BackupProgress};
use crate::control::ControlError;
use crate::control::version::Build;
use crate::data_dir::layout::META_GROUP;
use crate::health::backups::BackupStatus;
use crate::health::site::{SiteRole, SiteState};
use crate::health::{metrics, redundancy};
use crate::leadership::timeline::{Peer, TimelineEvent};
use crate::leadership::transfer::TransferReason;
use crate::local::ServerIdentity;
use crate::local::config::NodeConfig;
use crate::local::error::Failure;
use crate::memory::defrag::DefragStats;
use crate::moves::{MigrationStats, Progress, ReshardPlan, ReshardRequest};
use crate::peer::archive::ArchiveTransport;
use crate::peer::console::AnswersConsole;
use crate::peer::forward::{ForwardError, ForwardedClient, RunsForwarded};
use crate::peer::link::LinkGreeting;
use crate::peer::presence::PresenceTransport;
use crate::peer::pubsub::publish::{EndpointEvent, EventSender, Propagation};
use crate::shard::Shard;
use futures::future::BoxFuture;
use kvorum_cluster::spread::{self, BlockedLeave};
use kvorum_cluster::{ReplicaId, ServerId, SettingValues, ShardId, Shortage, Topology, UserChanges, View};
use kvorum_memory::{MeasuredMemory, MemoryPool};
use kvorum_proto::admin as rpc;
use kvorum_proto::admin::change_request::Change;
use kvorum_raft::metrics::Metrics;
use kvorum_raft::{GroupId, LinkDirection, LinkStats};
use kvorum_replica::{Batch, ForwardedReplies, LeaderTransferError, Publication, UsersError};
use kvorum_tls::Stream;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{broadcast, watch};

impl Node {
    /// The topology and the leaders, as this server knows them; `None` until it belongs to a cluster.
    pub fn view(&self) -> Option<Arc<View>> {
        self.0.views.current()
    }

    /// The same, as a channel that reports changes.
    pub fn views(&self) -> watch::Receiver<Option<Arc<View>>> {
        self.0.views.subscribe()
    }

    /// Waits while the view shows a master whose server has closed its connections, and does not count as silent yet.
    pub async fn dead_leaders_replaced(&self) {
        let names_the_dead = |view: Arc<View>| {
            let mut servers = view.topology.shards.iter().map(|shard| view.master(shard).server);
            servers.any(|server| !view.silent.contains(&server) && self.0.host.has_disconnected(server.0))
        };
        let mut views = self.views();
        while self.view().is_some_and(names_the_dead) && views.changed().await.is_ok() {}
    }

    /// Calls `take` with the current topology, and with each later one before any view has it. It must not use this node.
    pub fn on_topology(&self, take: impl Fn(&Topology) + Send + 'static) {
        self.0.views.on_topology(Box::new(take));
    }

    /// This server's replica of a shard, if it has one.
    pub fn shard(&self, id: ShardId) -> Option<Shard> {
        self.0.shards.get(id)
    }

    /// All replicas on this server, as a channel that reports changes.
    pub fn shards(&self) -> watch::Receiver<BTreeMap<ShardId, Shard>> {
        self.0.shards.subscribe()
    }

    /// The shards that have a replica on this server.
    pub fn shards_here(&self) -> Vec<Shard> {
        self.0.shards.all()
    }

    /// The identity of this server.
    pub fn server(&self) -> ServerIdentity {
        self.0.local.identity()
    }

    /// The settings of this server.
    pub fn config(&self) -> &NodeConfig {
        self.0.local.config()
    }

    /// The runtime for administration.
    pub fn runtime(&self) -> &Handle {
        self.0.lifecycle.runtime()
    }

    /// The runtimes of the shard threads; empty in the simulation.
    pub fn shard_runtimes(&self) -> &[Handle] {
        &self.0.local.platform().threads.groups
    }

    /// The runtime on which the first shard will live when a cluster adopts this server.
    pub fn runtime_of_first_shard(&self) -> &Handle {
        // A new cluster numbers the groups of its shards from here on.
        let group = GroupId(META_GROUP + 1);
        self.0.local.platform().threads.of(group).unwrap_or(self.runtime())
    }

    /// The error that stopped the log, if there was one.
    pub fn wal_failure(&self) -> Option<String> {
        self.0.wal.failure()
    }

    /// The longest time that a sync of the log took since the last call.
    pub fn longest_sync(&self) -> Duration {
        self.0.wal.longest_sync()
    }

    /// Resolves when the server cannot continue. The process should then exit, and start again after
    /// [`Failure::StartAgain`]. Acknowledged writes are safe on a majority.
    pub async fn failure(&self) -> Failure {
        self.0.lifecycle.failure().await
    }

    /// How long ago each shard was last known to have a leader, from the leaders' heartbeats and announcements. Shards that were never seen
    /// with a leader are missing.
    pub fn since_led(&self) -> BTreeMap<ShardId, Duration> {
        self.0.peers.since_led()
    }

    /// Sets the receiver of messages from other servers. Only the first call has an effect.
    pub fn on_publication(&self, subscribers: impl Fn(Publication) + Send + Sync + 'static) {
        self.0.publisher.on_publication(subscribers)
    }

    /// Sets the receiver of events from other servers, and returns the sender. The first receiver stays.
    pub fn exchange_events(&self, listeners: impl Fn(EndpointEvent) + Send + Sync + 'static) -> EventSender {
        self.0.publisher.exchange_events(listeners)
    }

    /// Sends a message to all other servers of the cluster. Must be called within a runtime.
    pub fn publish(&self, publication: &Publication) {
        self.0.publisher.publish(publication)
    }

    /// Whether publishers should wait, because the other servers have not taken their earlier messages yet.
    pub fn publishing_lags(&self) -> bool {
        self.0.publisher.publishing_lags()
    }

    /// How far the other servers have received this one's messages and events.
    pub fn propagation(&self) -> Propagation {
        self.0.publisher.propagation()
    }

    /// Number of messages that may not have reached another server, once for each server.
    pub fn lost_publications(&self) -> u64 {
        self.0.publisher.lost_publications()
    }

    /// Sets the handler for batches that other servers forward. Only the first call has an effect.
    pub fn run_forwarded(&self, host: Arc<dyn RunsForwarded>) {
        self.0.forwarder.run_forwarded(host)
    }

    /// Has the leader of a shard run a batch for one database.
    ///
    /// # Errors
    /// See [`ForwardError`].
    #[expect(clippy::result_large_err, reason = "the error returns the batch")]
    pub async fn forward(
        &self,
        shard: ShardId,
        database: u16,
        client: ForwardedClient,
        batch: Batch,
    ) -> Result<ForwardedReplies, ForwardError> {
        self.0.forwarder.forward(shard, database, client, batch).await
    }

    /// Opens a connection on which a server sends the reply to a SYNC with these options.
    ///
    /// # Errors
    /// When that server cannot be reached, or does not lead.
    pub async fn open_export(
        &self,
        topology: &Topology,
        server: ServerId,
        options: u32,
    ) -> io::Result<Stream> {
        self.0.relays.open_export(topology, server, options).await
    }

    /// Sets what takes such connections from other servers. It writes [`RELAY_TAKEN`](crate::RELAY_TAKEN), or drops the stream. Only the first call has an effect.
    pub fn on_export(&self, take: impl Fn(Stream, u32) + Send + Sync + 'static) {
        let _ = self.0.relays.export_handler.set(Box::new(take));
    }

    /// The transport between the endpoints of the servers.
    pub fn presence(&self) -> &Arc<PresenceTransport> {
        &self.0.presence
    }

    /// Opens a link to a replica on another server.
    ///
    /// # Errors
    /// When that server cannot be reached, or has no such replica.
    pub async fn open_link(&self, server: ServerId, greeting: LinkGreeting) -> io::Result<Stream> {
        let view = self.view().ok_or(io::ErrorKind::NotConnected)?;
        self.0.relays.open_link(&view.topology, server, greeting).await
    }

    /// Like [`Node::on_export`], for links.
    pub fn on_link(&self, handler: impl Fn(Stream, LinkGreeting) + Send + Sync + 'static) {
        let _ = self.0.relays.link_handler.set(Box::new(handler));
    }

    /// The state of scheduled backups and of the log archive, which their tasks keep current.
    pub fn backup_status(&self) -> &watch::Sender<BackupStatus> {
        &self.0.backup_status
    }

    /// Its state in a pair of sites.
    pub fn site_state(&self) -> SiteState {
        let identity = self.server().server_hex;
        let view = self.view();
        let status = self.0.backup_status.borrow();
        let role = match view {
            Some(view) => SiteRole::Member(view.topology.demotion()),
            None if status.standby.is_some() => SiteRole::Standby(&identity),
            None => SiteRole::Empty,
        };
        SiteState::of(role, &status.site)
    }

    /// Whether a standby has replaced its cluster, so that clients should leave.
    pub fn is_replaced(&self) -> bool {
        self.0.backup_status.borrow().site.replaced_by.is_some()
    }

    /// The backups that are being taken through this server.
    pub fn running_backups(&self) -> Vec<BackupProgress> {
        self.0.backups.running()
    }

    /// Connects the log archivers of the cluster.
    pub fn archive_transport(&self) -> &ArchiveTransport {
        &self.0.archive
    }

    /// Finds a consistent cut through the logs of all shards, like that of a backup, and copies no data.
    ///
    /// # Errors
    /// See [`BackupError`]. Another attempt may succeed.
    pub fn mark_logs(&self) -> BoxFuture<'_, Result<BackupCut, BackupError>> {
        Box::pin(self.0.backups.mark())
    }

    /// Sets what answers the console's questions of other servers. Only the first call has an effect.
    pub fn answer_console(&self, host: Arc<dyn AnswersConsole>) {
        self.0.console.answer_console(host)
    }

    /// Asks the console of another server.
    ///
    /// # Errors
    /// When it does not answer in time.
    pub async fn ask_console(
        &self,
        server: ServerId,
        question: String,
        timeout: Duration,
    ) -> Result<String, ControlError> {
        self.0.console.ask_console(server, question, timeout).await
    }

    /// Whether this server may create a cluster by itself: it has none, waits for none, and none has a member at
    /// its address. A server that seems new first listens for its former cluster, for up to two seconds.
    pub async fn may_found_cluster(&self) -> bool {
        let is_new = || {
            self.0.local.cluster_id().is_none()
                && self.0.lifecycle.former_place().is_none()
                && self.claimed_by().is_none()
        };
        if is_new() {
            self.0.foreign.listen().await;
        }
        is_new()
    }

    /// The cluster, other than its own, that expects a member at this server's address.
    pub fn claimed_by(&self) -> Option<String> {
        self.0.foreign.claimed_by()
    }

    /// Whether a member runs without its data, and waits to rejoin.
    pub fn is_emptied(&self, server: ServerId) -> bool {
        self.0.foreign.is_emptied(server)
    }

    /// The other cluster that answers at the address of a member of this one.
    pub fn foreign_cluster_at(&self, server: ServerId) -> Option<String> {
        self.0.foreign.occupant(server)
    }

    /// The build of a server, if it is this one or has greeted this one.
    pub fn build_of(&self, server: ServerId) -> Option<Build> {
        self.0.greetings.build_of(server)
    }

    /// Says that an upgrade is under way or waits to be finished, if that is so.
    pub fn upgrade_notice(&self) -> Option<String> {
        self.0.greetings.upgrade_notice()
    }

    /// Transfers the leadership of a shard to replica `to`. Without `to`, it goes to the follower that lags least among
    /// those that were heard lately. Any server accepts this call. Returns the new leader.
    ///
    /// # Errors
    /// See [`LeaderTransferError`].
    pub fn transfer(
        &self,
        shard: ShardId,
        to: Option<ReplicaId>,
    ) -> BoxFuture<'_, Result<ReplicaId, LeaderTransferError>> {
        self.0.transfers.transfer(shard, to)
    }

    /// Transfers all leaderships of this server to other servers that can take them. Returns after a bounded time.
    pub fn transfer_leadership(&self) -> BoxFuture<'_, ()> {
        self.0.transfers.transfer_leadership()
    }

    /// Whether this server is transferring the leadership of the shard.
    pub fn is_transferring(&self, shard: ShardId) -> bool {
        self.0.transfers.is_transferring(shard)
    }

    /// Why this server transferred the leadership of a shard, if it did so within the last seconds.
    pub fn transfer_reason(&self, shard: ShardId) -> Option<TransferReason> {
        self.0.transfers.transfer_reason(shard)
    }

    /// The last events of the failover timeline, the oldest first.
    pub fn timeline(&self) -> Vec<Arc<TimelineEvent>> {
        self.0.failovers.timeline()
    }

    /// The same as [`timeline`](Node::timeline), as a list in JSON.
    pub fn timeline_json(&self) -> String {
        self.0.failovers.timeline_json()
    }

    /// How long the current leader of a shard has led it, as far as this server observed.
    pub fn led_for(&self, shard: ShardId) -> Duration {
        self.0.failovers.led_for(shard)
    }

    /// Events of the failover timeline as they happen.
    pub fn timeline_feed(&self) -> broadcast::Receiver<Arc<TimelineEvent>> {
        self.0.failovers.timeline_feed()
    }

    /// Publishes an action of a client to the listeners of the feed only. The timeline does not keep it, because
    /// frequent actions of clients must not displace events about leaders.
    pub fn notify_listeners(&self, shard: ShardId, master: String, event: &str, payload: String) {
        self.0.failovers.notify_listeners(shard, master, event, payload)
    }

    /// Number of events that [`timeline_feed`](Node::timeline_feed) has carried since the start.
    pub fn events_told(&self) -> u64 {
        self.0.failovers.events_told()
    }

    /// Sets the port at which this server answers Sentinel's commands, and announces it to the other servers; 0 for none.
    pub fn announce_sentinel(&self, port: u16) {
        self.0.failovers.announce_sentinel(port)
    }

    /// All servers of the topology, this one included.
    pub fn peers(&self) -> BTreeMap<ServerId, Peer> {
        self.0.failovers.peers()
    }

    /// How far the wall clock of each reachable server is ahead of their median, in milliseconds.
    pub fn clock_skews_ms(&self) -> BTreeMap<ServerId, i64> {
        self.0.clocks.skews_ms()
    }

    /// Free space on this server's disk, if it is measured.
    pub fn disk_free_bytes(&self) -> Option<u64> {
        self.0.placement.disk_free_bytes()
    }

    /// Whether this server's disk is full, so that its data must not grow.
    pub fn is_disk_full(&self) -> bool {
        self.0.resources.is_disk_full()
    }

    /// Tells the node whether hardly any memory is left for this process.
    pub fn set_memory_short(&self, is_short: bool) {
        self.0.resources.set_memory_short(is_short)
    }

    /// Whether hardly any memory is left for this process, as it was told last.
    pub fn is_memory_short(&self) -> bool {
        self.0.resources.is_memory_short()
    }

    /// What defragmentation has done.
    pub fn defrag_stats(&self) -> DefragStats {
        self.0.local.defragmenter().map(|defragmenter| defragmenter.stats()).unwrap_or_default()
    }

    /// Starts to defragment all replicas and to release free memory. The future waits for the end. `None` without
    /// a [heap](crate::NodeConfig::heap).
    pub fn purge_memory(&self) -> Option<impl Future<Output = ()> + use<>> {
        self.0.local.defragmenter().map(|defragmenter| defragmenter.purge())
    }

    /// The memory of this server beside its data.
    pub fn memory_pool(&self) -> &MemoryPool {
        self.0.local.memory_pool()
    }

    /// Sets the limit for the data of this server.
    pub fn set_data_memory(&self, limit: u64) {
        self.0.budgets.set_data_memory(limit)
    }

    /// Tells the node how much data the process can really hold.
    pub fn set_measured_memory(&self, measured: MeasuredMemory) {
        self.0.budgets.set_measured(measured)
    }

    /// Bytes that the log holds in memory.
    pub fn log_memory_bytes(&self) -> u64 {
        self.0.wal.memory_bytes()
    }

    /// Whether a server has another topology than this one under the same version.
    pub fn has_other_topology(&self, server: ServerId) -> bool {
        self.0.divergence.has_other_topology(server)
    }

    /// Why this server is not ready; empty when it is ready. Its member of the meta group, and each of its replicas
    /// whose shard has slots, has caught up and counts for the majority of its group.
    pub fn unready(&self) -> Vec<String> {
        self.0.readiness.unready()
    }

    /// The groups that lack voters. The cluster has its wanted redundancy while all servers run, are ready and
    /// report no shortage.
    pub fn shortages(&self) -> Vec<Shortage> {
        self.view()
            .map_or_else(Vec::new, |view| redundancy::shortages(&view, &self.0.shards, &self.0.placement))
    }

    /// The replicas of leaving servers that no other server can take.
    pub fn blocked_leaves(&self) -> Vec<BlockedLeave> {
        self.view()
            .map_or_else(Vec::new, |view| spread::blocked_leaves(&view.topology, &self.0.placement.fits()))
    }

    /// Whether another server has said that the cluster has removed this one.
    pub fn is_removed(&self) -> bool {
        self.0.local.is_removed()
    }

    /// Whether the topology has other addresses or another zone for this server than its settings have.
    pub fn is_unrecorded(&self) -> bool {
        self.0.addresses.is_unrecorded()
    }

    /// Whether this server leads the meta group, and has applied all entries of its predecessors.
    pub fn leads_meta_group(&self) -> bool {
        self.0.shards.meta_group().is_some_and(|group| group.status().borrow().ready)
    }

    /// The servers that vote in the meta group.
    pub fn meta_voters(&self) -> Vec<ServerId> {
        self.0.shards.meta_voters().into_iter().collect()
    }

    /// Reports the current values of all metrics. The label `shard` is the shard's number, or `meta` for the meta group.
    pub fn metrics(&self, out: &mut dyn Metrics) {
        metrics::report(&self.0.wal, &self.0.views, &self.0.shards, &self.0.publisher, out);
        if let Some(view) = self.view().filter(|_| !self.is_removed()) {
            redundancy::report(&view, &self.shortages(), out);
        }
    }

    /// Asks the leader of the meta group to change the servers of the cluster, or the placement of replicas. Waits for an election.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub fn change(&self, change: Change) -> BoxFuture<'_, Result<rpc::ChangeReply, ControlError>> {
        self.0.changes.change_when_led(change)
    }

    /// Plans a change of shards or slots and, unless it is a dry run, begins it. Dropping the future does not stop that.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub fn reshard(&self, request: ReshardRequest) -> BoxFuture<'_, Result<ReshardPlan, ControlError>> {
        Box::pin(self.0.moves.reshard(request))
    }

    /// The progress of the slot migrations from the shards that this server leads, by migration ID.
    pub fn migration_progress(&self) -> BTreeMap<u64, Progress> {
        let led = self.0.shards.led();
        led.into_iter().filter_map(|shard| self.0.moves.progress_of(&shard).ok()).flatten().collect()
    }

    /// Cancels the moves of slots from a source, or all of them. One whose source has released the slots still finishes.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub fn cancel_moves(&self, source: Option<ShardId>) -> BoxFuture<'_, Result<(), ControlError>> {
        Box::pin(self.0.moves.cancel(source))
    }

    /// Cancels the slot migrations with these IDs.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub fn cancel_listed_moves(&self, ids: BTreeSet<u64>) -> BoxFuture<'_, Result<(), ControlError>> {
        Box::pin(self.0.moves.cancel_listed(ids))
    }

    /// What this server has observed of the slot migrations in a topology, by ID.
    pub fn migration_stats(&self, topology: &Topology) -> BTreeMap<u64, MigrationStats> {
        let mut history = self.0.moves.history.lock();
        history.observe(topology, || self.0.local.wall_ms());
        history.stats.clone()
    }

    /// The open Raft connections, by server ID and direction.
    pub fn peer_links(&self) -> BTreeMap<(u64, LinkDirection), LinkStats> {
        self.0.host.links()
    }

    /// The number of other servers that report a server as unreachable.
    pub fn failure_reports(&self, server: ServerId) -> usize {
        self.0.peers.failure_reports(server)
    }

    /// Waits until this server has every change of users that was acknowledged before this call.
    ///
    /// # Errors
    /// [`UsersError::NoLeader`] when the meta group does not answer in time.
    pub fn refresh_users(&self) -> BoxFuture<'_, Result<(), UsersError>> {
        Box::pin(self.0.changes.refresh_users())
    }

    /// Changes users: all of them, or none. Returns when all servers that are up have the change.
    ///
    /// # Errors
    /// See [`UsersError`].
    pub fn change_users(&self, changes: UserChanges) -> BoxFuture<'static, Result<(), UsersError>> {
        let meta = Arc::clone(&self.0.changes);
        Box::pin(async move { meta.change_users(&changes).await })
    }

    /// Changes settings of the whole cluster (see [`kvorum_cluster::SETTINGS`]): all of them, or none. Returns when this server and its replicas have them.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub async fn change_settings(&self, settings: SettingValues) -> Result<(), ControlError> {
        self.0.changes.change_settings(settings).await
    }
}
