//! Raises the active level of a cluster, and keeps servers apart that cannot work together. See `docs/upgrade.md`.
//!
//! Contract: the level is raised only to one that every server of the topology has just reported. A server that goes
//! back between its report and the entry stops at that entry, and the others refuse it until it is upgraded again.

use crate::node::Node;
use crate::peer::rpc::{Answer, Call};
use crate::peer::versions::{Build, level_from, upgrade_notice};
use kvorum_cluster::{BASE_LEVEL, MetaCommand, Server, ServerId, Topology, VersionOf};
use kvorum_proto::admin as rpc;
use std::time::Duration;
use tracing::{info, warn};

/// Time-out for the version of a server.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Pause after the identity could not be written.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

impl Node {
    /// The build of a server, if it is this one or has greeted this one.
    pub fn build_of(&self, server: ServerId) -> Option<Build> {
        if self.server().server_id == Some(server) {
            Some(self.config().build.clone())
        } else {
            self.0.builds.of(server)
        }
    }

    /// Says that an upgrade is under way or waits to be finished, if that is so.
    pub fn upgrade_notice(&self) -> Option<String> {
        upgrade_notice(&self.view()?.topology, |server| self.build_of(server))
    }

    /// Checks that this server can work with the one that sent this greeting. The first release sends none.
    pub(crate) fn check_version(
        &self,
        server: ServerId,
        greeting: Option<&rpc::Greeting>,
    ) -> Result<(), String> {
        let build =
            greeting.map_or_else(Build::first_release, |greeting| Build::reported(greeting.build.clone()));
        let theirs = greeting.map_or(BASE_LEVEL, |greeting| level_from(greeting.active_level));
        let (own, active) = (&self.config().build, self.active_level().max(theirs));
        let me = self.server().server_id.unwrap_or(ServerId(0));
        let fit = build.fits(&format!("server {server}"), active, own);
        let fit = fit.and_then(|()| own.fits(&format!("server {me}"), active, &build));
        if self.0.builds.learn(server, build)
            && let Err(why) = &fit
        {
            warn!(why, "a server is refused");
        }
        fit
    }

    /// On the leader of the meta group: raises the active level to the highest one that all servers know.
    pub(crate) async fn finish_upgrade(&self, topology: &Topology) -> Result<(), String> {
        let asking = topology.servers.values().map(|server| self.present_build(topology, server));
        let builds = futures::future::try_join_all(asking).await?;
        let (Some((server, oldest)), Some((_, newest))) = (
            builds.iter().min_by_key(|(_, build)| build.level),
            builds.iter().max_by_key(|(_, build)| build.level),
        ) else {
            return Ok(());
        };
        if oldest.level <= topology.level && newest.level > topology.level {
            return Err(format!(
                "server {server} runs version {oldest}: start it with {} first",
                VersionOf(newest.level)
            ));
        }
        let (level, servers) = (oldest.level, topology.servers.keys().copied().collect());
        self.change_topology(topology, &MetaCommand::RaiseLevel { level, servers }).await?;
        match self.view() {
            Some(view) if view.topology.level >= level => Ok(()),
            _ => Err("a server has joined meanwhile; ask again".to_owned()),
        }
    }

    /// Asks a server for the build that it runs now. One that is down may come back with an older program.
    async fn present_build(&self, topology: &Topology, server: &Server) -> Result<(ServerId, Build), String> {
        let id = server.id;
        if self.server().server_id == Some(id) {
            return Ok((id, self.config().build.clone()));
        }
        let describe = Call::Describe(rpc::DescribeRequest {});
        match self.peer_rpc().call(id, &server.peer_addr(), describe, DESCRIBE_TIMEOUT).await {
            Ok(Answer::Describe(found))
                if found.cluster_id == topology.cluster_id && found.server_id == id.0 =>
            {
                Ok((id, Build::reported(found.build)))
            }
            _ => Err(format!(
                "server {id} does not report its version: start it, or remove it with `kvorum cluster remove --id {id}`"
            )),
        }
    }

    /// Writes each new active level into the identity, so that an older program refuses the directory at its start.
    pub(crate) async fn record_levels(self) {
        let mut views = self.views();
        loop {
            let level = views.borrow_and_update().as_ref().map_or(BASE_LEVEL, |view| view.topology.level);
            match self.record_level(level) {
                Ok(true) => info!(level, "the data directory has the cluster's level"),
                Ok(false) => {}
                Err(error) => {
                    warn!(%error, level, "the cluster's level cannot be recorded");
                    tokio::time::sleep(RETRY_PAUSE).await;
                    continue;
                }
            }
            if views.changed().await.is_err() {
                return;
            }
        }
    }
}
