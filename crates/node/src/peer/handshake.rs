//! Exchanges greetings with other servers, and keeps servers apart that cannot work together. A greeting names the
//! server's version (see `control/version.rs`), and lists the last starts of its data directory, which shows whether the
//! directory is an old copy (see `data_dir/running.rs`).

use crate::control::version::{Build, Builds, IncompatibleVersion, level_from, upgrade_notice};
use crate::data_dir::running::Running;
use crate::local::LocalServer;
use crate::local::lifecycle::Lifecycle;
use crate::local::views::Views;
use crate::peer::foreign::ForeignClusters;
use bytes::Bytes;
use kvorum_cluster::{BASE_LEVEL, ServerId};
use kvorum_proto::admin as rpc;
use kvorum_raft::{Handshake, Host, MeetError};
use prost::Message;
use std::sync::{Arc, Weak};
use tracing::warn;

/// Greets other servers and checks their greetings.
pub(crate) struct Greetings {
    local: Arc<LocalServer>,
    lifecycle: Arc<Lifecycle>,
    running: Arc<Running>,
    views: Arc<Views>,
    foreign: Arc<ForeignClusters>,
    builds: Builds,
}

impl Greetings {
    pub(crate) fn new(
        local: Arc<LocalServer>,
        lifecycle: Arc<Lifecycle>,
        running: Arc<Running>,
        views: Arc<Views>,
        foreign: Arc<ForeignClusters>,
    ) -> Greetings {
        Greetings { local, lifecycle, running, views, foreign, builds: Builds::default() }
    }

    /// The build of a server, if it is this one or has greeted this one.
    pub(crate) fn build_of(&self, server: ServerId) -> Option<Build> {
        if self.local.identity().server_id == Some(server) {
            Some(self.local.config().build.clone())
        } else {
            self.builds.of(server)
        }
    }

    /// Says that an upgrade is under way or waits to be finished, if that is so.
    pub(crate) fn upgrade_notice(&self) -> Option<String> {
        upgrade_notice(&self.views.current()?.topology, |server| self.build_of(server))
    }

    /// The active level of the cluster, as far as this server knows it.
    pub(crate) fn active_level(&self) -> u16 {
        self.views.level().max(self.local.level())
    }

    /// Checks that this server can work with the one that sent this greeting.
    pub(crate) fn check_version(
        &self,
        server: ServerId,
        greeting: &rpc::Greeting,
    ) -> Result<(), Box<IncompatibleVersion>> {
        let build = Build::reported(greeting.build.clone());
        let own = &self.local.config().build;
        let level = self.active_level().max(level_from(greeting.active_level));
        // A server that has not learned its level yet reports the lowest one.
        let active = (level > BASE_LEVEL || self.views.current().is_some()).then_some(level);
        let me = self.local.identity().server_id.unwrap_or(ServerId(0));
        let fit = build.fits(&format!("server {server}"), active, own);
        let fit = fit.and_then(|()| own.fits(&format!("server {me}"), active, &build));
        if self.builds.learn(server, build)
            && let Err(why) = &fit
        {
            warn!(%why, "rejected a peer with an incompatible version");
        }
        fit
    }

    /// Starts to exchange greetings on the connections of `host`.
    pub(crate) fn register(self: &Arc<Self>, host: &Host) {
        host.set_handshake(Arc::new(WeakGreetings(Arc::downgrade(self))));
    }
}

/// The reference is weak, because [`Greetings`] holds the host, and a cycle would keep the log of a stopped server open.
struct WeakGreetings(Weak<Greetings>);

impl Handshake for WeakGreetings {
    fn greeting(&self) -> Bytes {
        let Some(greetings) = self.0.upgrade().filter(|greetings| greetings.local.cluster_id().is_some())
        else {
            return Bytes::new();
        };
        let (build, active_level) =
            (Some((&greetings.local.config().build).into()), greetings.active_level().into());
        rpc::Greeting { build, active_level, ..greetings.running.greeting() }.encode_to_vec().into()
    }

    fn meet(&self, server: u64, greeting: &Bytes) -> Result<(), MeetError> {
        let greetings = self.0.upgrade().ok_or_else(|| MeetError::Failed("stopped".to_owned()))?;
        let greeting =
            rpc::Greeting::decode(&greeting[..]).map_err(|error| MeetError::Failed(error.to_string()))?;
        greetings
            .check_version(ServerId(server), &greeting)
            .map_err(|error| MeetError::Incompatible(error.to_string()))?;
        greetings.running.meet(server, greeting)
    }

    fn contacted_by(&self, cluster: &str) {
        if let Some(greetings) = self.0.upgrade() {
            greetings.foreign.record_contact(cluster);
        }
    }

    fn on_data_loss(&self, forgot: &str) {
        let Some(greetings) = self.0.upgrade() else { return };
        if let Err(why) = greetings.lifecycle.distrust(forgot) {
            warn!(forgot, %why, "a peer reports that this server has lost acknowledged data");
        }
    }
}
